"""A rank that has itself traced in several situations, without Ray. Prints each case's error, or null.

The cases run in one process, one after the other, so each case also shows that the earlier cases have left no trace.
"""

import contextlib
import gzip
import itertools
import json
import multiprocessing
import os
import random
import resource
import signal
import subprocess
import sys
import threading
import time
import traceback

import psutil
import torch
from torch._dynamo.utils import counters
from torch.profiler import profile, record_function, schedule

import raylaunch
from raylaunch._context import Context, _enter_context
from raylaunch._internal.core.node.processes import find_descendants
from raylaunch._internal.core.protocol.exit_record import ExitRecord
from raylaunch._internal.core.protocol.rank_link import control_page_path
from raylaunch._internal.core.rank.rank_setup import publish_progress
from raylaunch._internal.core.system.procfs import own_process
from raylaunch._internal.plugins.profile import rank
from raylaunch._internal.plugins.profile.node import NodeProfiler

STEPS = 4
record = ExitRecord(sys.argv[1])
publish_progress(record.path, [rank.hooks()])
weight = torch.nn.Parameter(torch.ones(1))
optimizer = torch.optim.SGD([weight], lr=0.1)


@record_function("a decorated step")
def step():
    weight.sum().backward()
    optimizer.step()


def is_recording():
    return torch.autograd.profiler._is_profiler_enabled


def request(steps=STEPS):
    node = NodeProfiler({0: own_process()})
    node.request({0: 0}, steps)
    return contextlib.closing(node)


def train_until_result(node, step=step):
    while (progress := node.poll()[0]).times is None and not progress.reply.error:
        step()
    return progress


def train_until_recording(node):
    while not is_recording():
        assert not node.poll()[0].reply.error
        step()


def case_a_step_with_two_optimizers_counts_once():
    second = torch.optim.SGD([weight], lr=0.1)
    with request() as node:
        assert len(train_until_result(node, lambda: (step(), second.step())).times) == STEPS
        events = json.loads(gzip.decompress(node.compressed_trace(0)))["traceEvents"]
    assert len([event for event in events if event.get("name") == "a decorated step"]) in (STEPS, 1 + STEPS)
    assert not [event for event in events if event.get("name") == "aten::sum"]
    assert not is_recording()
    assert set(os.listdir(sys.argv[1])) == {
        record.path.with_suffix(suffix).name for suffix in (".txt", ".steps", ".sock")
    }


def case_the_weights_stay_identical_and_nothing_recompiles():
    forward = torch.compile(lambda x, w: torch.nn.functional.dropout(x * w).sin().sum(), backend="aot_eager")

    def compiled_step():
        forward(torch.rand(8) + random.random(), weight).backward()
        optimizer.step()
        optimizer.zero_grad()
        weights.append(weight.item())

    def reset():
        torch.manual_seed(0)
        random.seed(0)
        weight.data.fill_(1)
        optimizer.zero_grad()
        return []

    weights = []
    compiled_step()
    compiled_frames = dict(counters["frames"])
    traced = weights = reset()
    with request() as node:
        assert train_until_result(node, compiled_step).times
    weights = reset()
    for _ in traced:
        compiled_step()
    assert weights == traced
    assert counters["frames"] == compiled_frames


def case_a_profiler_of_the_program_is_left_alone():
    for options in ({}, {"schedule": schedule(wait=0, warmup=1, active=1)}):
        with profile(**options) as own, request() as node:
            assert "profiler" in train_until_result(node).reply.error
            own.step()
            step()
        assert "aten::sum" in [event.name for event in own.events()]


def profile_a_sum(names):
    with profile() as own:
        torch.ones(1).sum()
    names += [event.name for event in own.events()]


def case_a_profiler_that_starts_during_the_trace_takes_over():
    for in_thread in (False, True):
        names = []
        with request(steps=10**9) as node:
            train_until_recording(node)
            if in_thread:
                thread = threading.Thread(target=profile_a_sum, args=(names,))
                thread.start()
                thread.join()
            else:
                profile_a_sum(names)
            assert "profiler" in node.poll()[0].reply.error
        assert "aten::sum" in names
        assert not is_recording()


def grows():
    """Return whether annotations use up memory."""
    before = psutil.Process().memory_info().rss
    annotate(100_000)
    return psutil.Process().memory_info().rss - before > 10**7


def annotate(count):
    for _ in range(count):
        with record_function("a stand-in for a kernel"):
            pass


def case_a_trace_with_many_events_ends_early_and_leaves_no_memory():
    def busy_step():
        annotate(20_000)
        step()
        sizes.append(psutil.Process().memory_info().rss)  # The reader of the trace later runs in this process too.

    for _ in range(2):  # The first trace's freed memory must not hide the growth of the second trace.
        sizes = []
        with request(steps=100) as node:
            assert 2 <= len(train_until_result(node, busy_step).times) <= 12
        assert sizes[-1] - sizes[0] < 10**8


def case_tensors_of_uneven_sizes_do_not_end_a_trace():
    sizes = itertools.cycle([10**6, 10**7, 2 * 10**7, 3 * 10**7])
    kept = {}

    def uneven_step():
        kept["logits"] = torch.ones(next(sizes))
        step()

    with request(steps=10) as node:
        assert len(train_until_result(node, uneven_step).times) == 10


def case_a_deep_model_adds_no_events():
    layer = torch.nn.TransformerEncoderLayer(d_model=8, nhead=2, dim_feedforward=8)
    model = torch.nn.TransformerEncoder(layer, num_layers=32, enable_nested_tensor=False)

    def accumulating_step():
        for _ in range(8):
            model(torch.ones(4, 1, 8)).sum().backward()
        optimizer.step()

    accumulating_step()
    with request() as node:
        assert len(train_until_result(node, accumulating_step).times) == STEPS
        assert len(gzip.decompress(node.compressed_trace(0))) < 10**5


def case_a_cancelled_trace_takes_no_more_memory_and_ends_with_the_next_step():
    with request() as node:
        train_until_recording(node)
        assert grows()
    assert not grows()
    step()
    assert not is_recording()


def case_a_range_that_outlasts_a_trace_does_not_write_to_freed_memory():
    """Each tensor may have got the memory of the trace's events."""
    for _ in range(2):
        with request() as first:
            train_until_recording(first)
            with record_function("an epoch"):
                assert train_until_result(first).times
                first.close()
                tensors = [torch.zeros(size, dtype=torch.uint8) for size in range(1000, 200_000, 1000)]
                with request() as second:
                    assert "record_function" in train_until_result(second).reply.error
                own = profile()
                own.start()
            own.stop()
        assert not any(tensor.any() for tensor in tensors)


def case_an_inference_after_the_training_is_traced():
    context = Context(_control_page=control_page_path(record.path))
    _enter_context(context)
    with raylaunch.State({"optimizer": optimizer}) as state:
        for _ in state.steps(3):
            step()
    for first_step in (state.step + 1, 0):  # The inference continues State's count, or has its own count.
        with request() as node:
            for number in range(first_step, first_step + 100):
                context.progress(number)
                if times := node.poll()[0].times:
                    break
                time.sleep(0.05)
        assert len(times or []) == STEPS


def case_reported_micro_batches_are_no_steps():
    context = Context(_control_page=control_page_path(record.path))
    numbers = itertools.count()

    def accumulating_step():
        for _ in range(3):
            context.progress(next(numbers))
        step()

    accumulating_step()
    with request() as node:
        before = node.poll()[0].step
        accumulating_step()
        assert node.poll()[0].step == before + 1


def case_a_second_command_is_refused():
    with request() as first, request() as second:
        assert "another" in second.poll()[0].reply.error
        assert train_until_result(first).times


def case_the_command_is_not_among_the_processes_that_die_with_the_rank():
    program = f"""
from raylaunch._internal.core.protocol.commands import Process
from raylaunch._internal.plugins.profile.node import NodeProfiler
node = NodeProfiler({{0: {own_process()!r}}})
node.request({{0: 0}}, {STEPS})
input(node.poll()[0].reply.error + "\\n")
node.close()
"""
    with subprocess.Popen([sys.executable, "-c", program], stdin=subprocess.PIPE, stdout=subprocess.PIPE) as command:
        error = command.stdout.readline().strip()
        descendants = find_descendants("token", sys.argv[1])
        command.communicate(b"\n")
    assert not error
    assert command.returncode == 0
    assert command.pid not in [process.pid for process, _ in descendants]


def case_a_full_disk_costs_only_the_trace():
    signal.signal(signal.SIGXFSZ, signal.SIG_IGN)
    limits = resource.getrlimit(resource.RLIMIT_FSIZE)
    resource.setrlimit(resource.RLIMIT_FSIZE, (1000, limits[1]))
    with request() as node:
        error = train_until_result(node).reply.error
    resource.setrlimit(resource.RLIMIT_FSIZE, limits)
    assert "disk" in error
    assert len(os.listdir(sys.argv[1])) == 3


def case_a_forked_worker_records_nothing():
    with request() as node:
        train_until_recording(node)
        child = multiprocessing.get_context("fork").Process(target=lambda: sys.exit(grows()))
        child.start()
        child.join()
        assert child.exitcode == 0
        assert train_until_result(node).times


if __name__ == "__main__":
    errors = {}
    for name in sys.argv[2:]:
        try:
            step()  # A decorator's range counts as open until its function is called again.
            errors[name] = globals()[name]()
        except Exception:
            errors[name] = traceback.format_exc()
    print(json.dumps(errors))
    # The program ends in the middle of a trace.
    last_node = request().thing
    train_until_recording(last_node)
