"""A few samples tell other data from the same data, and loading them leaves no trace in the training."""

from __future__ import annotations

import asyncio
import contextlib
import dataclasses
import importlib
import multiprocessing
import os
import platform
import random
import re
import socket
import sqlite3
import subprocess
import sys
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import numpy as np
import pytest
import torch
from torch.utils.data import Dataset, Subset

import raylaunch
from raylaunch import StateError
from raylaunch.state._checks.experiment import data, samples, sandbox, system_calls

pytestmark = pytest.mark.slow

ROWS = torch.randn(32, 4, generator=torch.Generator().manual_seed(0))


class Computed(Dataset):
    def __init__(self, load, **attributes):
        vars(self).update(attributes, load=load)

    def __len__(self):
        return len(ROWS)

    def __getitem__(self, index):
        return self.load(index)


@dataclasses.dataclass
class Row:
    label: int


def job(path, dataset, *, pauses=False, entries=None, **options):
    """Return the samples that a job has trained on. `dataset` may be a function of the State."""
    samples = []
    with contextlib.suppress(raylaunch.PlannedExit), raylaunch.State(entries or {}, path=path, **options) as state:
        dataset = dataset(state) if callable(dataset) else dataset
        loader = state.loader(dataset, 8, shuffle=False, collate_fn=list)
        for _ in state.epochs(1):
            for _, batch in loader:
                samples += batch
                if entries:
                    state["level"] += 1
                if pauses:
                    state.pause()
    return samples


FORMS = {
    "tensor": lambda number: ROWS[number % 32].bfloat16(),
    "label": lambda number: (torch.zeros(3), number),
    "dict": lambda number: {"ids": [7, number, 9], "mask": [1, 1, 1]},
    "dataclass": Row,
    "text": lambda number: f"text {chr(40 + 2 * number)}",
    "large array": lambda number: np.full((500, 500), number, np.uint8),
}


@pytest.mark.parametrize("pauses", [True, False])
@pytest.mark.parametrize("form", FORMS.values(), ids=FORMS)
def test_other_samples_are_refused_with_both_values(tmp_path, form, pauses):
    job(tmp_path, Computed(form), pauses=pauses)
    with pytest.raises(StateError, match=r'of sample \d+ is \[.*\] in the program, but was \[.*\["data"\]'):
        job(tmp_path, Computed(lambda index: form(31 - index)))
    assert len(job(tmp_path, Computed(form))) == 24 * pauses


def own_generator(number):
    generator = np.random.default_rng(number)
    return Computed(lambda index: ROWS[index] + generator.normal())


def cached_noise(_number):
    cache = {}
    return Computed(lambda index: cache.setdefault(index, ROWS[index] + random.SystemRandom().random()))


SAME_DATA = {
    "options": lambda number: Computed(ROWS.__getitem__, options=[*range(40), number]),
    "rounding": lambda number: Computed(lambda index: ROWS[index] * (1 + 1e-4 * number)),
    "directory": lambda number: Computed(lambda index: (ROWS[index], f"/scratch/{number}/{index}.png")),
    "time": lambda _: Computed(lambda index: (ROWS[index], time.time_ns() % 1000)),
    "augmentation": lambda _: Computed(lambda index: ROWS[index] + torch.randn(4) + np.random.rand()),  # noqa: NPY002
    "own generator": own_generator,
    "cached noise": cached_noise,
    "drawn seed for torch": lambda number: Computed(
        lambda index: ROWS[index] + 0.3 * torch.randn(4, generator=torch.Generator().manual_seed(99 * number + index))
    ),
    "drawn seed for NumPy": lambda number: Computed(
        lambda index: (ROWS[index], np.random.default_rng([number, index]).normal(size=4))
    ),
}


@pytest.mark.parametrize("create", SAME_DATA.values(), ids=SAME_DATA)
def test_what_differs_between_the_jobs_of_one_experiment_is_accepted(tmp_path, create):
    job(tmp_path, create(1), pauses=True)
    assert len(job(tmp_path, create(2))) == 24
    assert job(tmp_path, create(3)) == []


def test_a_data_set_from_a_restored_number_continues_but_other_data_gets_no_finished_result(tmp_path):
    def scaled(rows):
        return lambda state: Computed((rows * state["level"]).__getitem__)

    job(tmp_path, scaled(ROWS), pauses=True, entries={"level": 1})
    assert len(job(tmp_path, scaled(ROWS), entries={"level": 1})) == 24
    assert job(tmp_path, scaled(ROWS), entries={"level": 1}) == []
    with pytest.raises(StateError, match="other data"):
        job(tmp_path, scaled(ROWS.flip(0)), entries={"level": 1})


def test_a_later_stage_continues_although_the_skipped_stage_has_not_changed_the_data_set(tmp_path):
    def stages(*, pauses):
        dataset = Computed(lambda index: ROWS[(index + dataset.shift) % 32], shift=0)
        dataset.shift += len(job(tmp_path / "first", dataset)) // 2
        return job(tmp_path / "second", Subset(dataset, range(16)), pauses=pauses)

    assert [len(stages(pauses=True)), len(stages(pauses=False))] == [8, 8]


def test_a_data_set_that_takes_a_lock_is_still_compared(tmp_path):
    lock = multiprocessing.Lock()

    def load(index):
        with lock:
            return index

    job(tmp_path, Computed(load))
    with pytest.raises(StateError, match="other data"):
        job(tmp_path, Computed(lambda index: -load(index)))


@pytest.mark.nightly
@pytest.mark.parametrize(("order", "is_refused"), [("list", True), ("sorted", False)])
def test_ranks_whose_sets_have_other_orders_are_refused(tmp_path, order, is_refused):
    program = f"""
import raylaunch, torch.distributed as dist
from raylaunch.state._checks.experiment import data
data.SAMPLE_SECONDS = 30
dist.init_process_group("gloo")
raylaunch.State({{}}).loader([int(name) for name in {order}({{str(number) for number in range(200)}})], 8)
"""
    command = [sys.executable, "-m", "torch.distributed.run", "--standalone", "--local-addr=127.0.0.1"]
    command += ["--nproc-per-node=2", "--no-python", sys.executable, "-c", program]
    environment = os.environ | {"PYTHONHASHSEED": "random"}
    result = subprocess.run(command, env=environment, cwd=tmp_path, capture_output=True, text=True, check=False)
    assert (result.returncode, "sorted(set(ids))" in result.stderr) == (is_refused, is_refused), result.stderr


def test_the_extra_samples_leave_no_trace(tmp_path):
    (tmp_path / "bytes").write_bytes(bytes(range(64)))
    counter = torch.zeros(1).share_memory_()
    lock = multiprocessing.Lock()
    sender, receiver = socket.socketpair()

    def count():
        with lock:
            counter.add_(1)

    def append():
        with (tmp_path / "log").open("a") as log:
            log.write("x")

    with sender, receiver, (tmp_path / "bytes").open("rb", buffering=0) as file:
        assert job(tmp_path / "read", Computed(lambda _: file.read(1)[0])) == [*range(32)]
        for effect in (count, append, lambda: sender.send(b"x")):
            job(tmp_path / f"state of {effect.__name__}", Computed(lambda _, effect=effect: effect()))
        assert (counter.item(), (tmp_path / "log").read_text(), receiver.recv(99)) == (32, "x" * 32, b"x" * 32)


@pytest.mark.parametrize("fault", [lambda: time.sleep(600), os.abort, lambda: 1 / 0], ids=["hang", "crash", "error"])
def test_samples_that_fail_in_the_fork_are_not_compared(tmp_path, monkeypatch, capfd, fault):
    monkeypatch.setattr(data, "SAMPLE_SECONDS", 0.1)
    rank = os.getpid()
    job(tmp_path, Computed(lambda index: index), pauses=True)
    assert len(job(tmp_path, Computed(lambda index: -index if os.getpid() == rank else fault()))) == 24
    assert "Error" not in capfd.readouterr().err


def test_a_data_set_that_only_reads_is_compared(tmp_path, monkeypatch):
    (tmp_path / "lazily_imported.py").write_text("SIGN = 1")
    monkeypatch.syspath_prepend(tmp_path)
    monkeypatch.delitem(sys.modules, "lazily_imported", raising=False)
    np.save(tmp_path / "rows.npy", ROWS)

    def load(index):
        os.makedirs(tmp_path, exist_ok=True)
        tmp_path.mkdir(parents=True, exist_ok=True)
        with ThreadPoolExecutor() as pool:
            rows = pool.submit(np.load, tmp_path / "rows.npy", mmap_mode="r").result()
        (index,) = database.execute("select ? from rows", [index]).fetchone()
        return asyncio.run(asyncio.to_thread(rows.item, index)) * importlib.import_module("lazily_imported").SIGN

    with contextlib.closing(sqlite3.connect(tmp_path / "rows.db")) as database:
        database.executescript("create table rows (id); insert into rows values (1)")
        job(tmp_path / "state", Computed(load))
        with pytest.raises(StateError, match="other data"):
            job(tmp_path / "state", Computed(lambda index: -load(index)))


def test_no_fork_starts_if_nothing_is_compared(tmp_path, monkeypatch):
    monkeypatch.setattr(os, "fork", lambda: pytest.fail("a fork has started"))
    assert len(job(None, Computed(int))) == 32
    assert len(job(tmp_path / "ignored", Computed(int), ignore_warnings=["data"])) == 32
    monkeypatch.setattr(platform, "machine", lambda: "ppc64le")
    assert len(job(tmp_path / "other processor", Computed(int))) == 32


def test_a_stage_without_forks_still_puts_the_samples_of_the_next_stage_in_doubt(tmp_path):
    def stages(*, pauses):
        dataset = Computed(lambda index: ROWS[(index + dataset.shift) % 32], shift=0)
        dataset.shift += len(job(tmp_path / "first", dataset, ignore_warnings=["data"])) // 2
        return job(tmp_path / "second", dataset, pauses=pauses)

    assert [len(stages(pauses=True)), len(stages(pauses=False))] == [8, 24]


def test_a_fork_loads_nothing_if_the_kernel_refuses_its_filter(tmp_path, monkeypatch):
    def append(index):
        with (tmp_path / "log").open("a") as log:
            return log.write("x")

    monkeypatch.setattr(sandbox, "build_filter", lambda **_: b"")
    job(tmp_path / "state", Computed(append))
    assert (tmp_path / "log").read_text() == "x" * 32


@pytest.mark.parametrize(("column", "header"), [(1, "x86_64-linux-gnu/asm/unistd_64.h"), (2, "asm-generic/unistd.h")])
def test_the_numbers_of_the_system_calls_are_those_of_the_kernel(column, header):
    if not (path := Path("/usr/include", header)).exists():
        pytest.skip("the kernel's headers aren't installed")
    numbers = dict(re.findall(r"#define __NR(?:3264)?_(\w+)\s+(\d+)", path.read_text()))
    numbers.setdefault("newfstatat", numbers.get("fstatat"))
    calls = re.findall(r"(\w+):(\d+):(\d*)", Path(system_calls.__file__).read_text())
    assert len(calls) > 100
    assert [call for call in calls if call[column] != numbers.get(call[0], "")] == []


@pytest.mark.filterwarnings("ignore:Sparse")
@pytest.mark.parametrize("shape", [(3, 4), (17, 241), (4097, 2), (90, 300), (0, 4)])
def test_a_sparse_sample_has_the_fingerprint_of_the_dense_one(shape):
    weights = np.random.default_rng(0).normal(size=(4, 4096))
    numbers = torch.randn(shape).relu()
    for dense in (numbers, numbers.bfloat16(), numbers.long(), numbers.bool()):
        for sparse in (dense.to_sparse(), dense.to_sparse(1), dense.to_sparse_csr()):
            assert samples._fingerprint(sparse, weights) == samples._fingerprint(dense, weights)


@pytest.mark.filterwarnings("ignore:Sparse")
def test_a_sparse_sample_of_terabytes_is_compared(tmp_path):
    def graph(index):
        return torch.sparse_coo_tensor([[0], [0]], [float(index)], (10**6, 10**6))

    job(tmp_path, Computed(graph))
    with pytest.raises(StateError, match="other data"):
        job(tmp_path, Computed(lambda index: graph(-index)))


def test_samples_are_compared_while_a_file_of_an_ended_process_is_open(tmp_path):
    job(tmp_path, Computed(lambda index: index))
    with (
        subprocess.Popen(["cat"], stdin=subprocess.PIPE) as process,
        open(f"/proc/{process.pid}/stat", "rb", 0) as file,
    ):
        file.read(1)
        process.communicate()
        with pytest.raises(StateError, match="other data"):
            job(tmp_path, Computed(lambda index: -index))


def test_the_fork_does_not_collect_the_garbage_of_the_rank():
    program = """
import gc, weakref
from raylaunch.state._checks.experiment.sandbox import start_fork
class Garbage: ...
gc.disable()
garbage = Garbage()
garbage.cycle, reference = garbage, weakref.ref(garbage)
del garbage
assert start_fork(lambda: [(gc.collect(), reference() is not None)]).recv()[1]
"""
    subprocess.run([sys.executable, "-c", program], check=True)  # Once Ray is imported, every fork is protected.


def test_a_fork_that_hangs_before_its_first_statement_is_killed(monkeypatch):
    def fork_and_hang(fork=os.fork):
        pid = fork()
        if pid == 0:  # A handler of `os.register_at_fork` would hang here, but it can't be removed after the test.
            time.sleep(60)
            os._exit(0)
        return pid

    monkeypatch.setattr(sandbox, "_LIFETIME", 0.1)
    monkeypatch.setattr(os, "fork", fork_and_hang)
    with sandbox.start_fork(list) as connection:
        assert connection.poll(30), "the fork still holds its descriptors"


@pytest.mark.parametrize(
    ("options", "size"),
    [
        ({"hyperparameter_policy": "saved"}, 8),
        ({"hyperparameter_policy": "program"}, 4),
        ({"ignore_warnings": ["data"]}, 4),
    ],
)
def test_another_global_batch_needs_a_choice(tmp_path, options, size):
    def first_batch(**options):
        with raylaunch.State({}, path=tmp_path, **options) as state:
            batches = state.loader(range(32), 4, shuffle=False).endless()
            return next(next(batches).tolist() for _ in state.steps(9))

    with contextlib.suppress(raylaunch.PlannedExit), raylaunch.State({}, path=tmp_path) as state:
        batches = state.loader(range(32), 8, shuffle=False).endless()
        for _ in state.steps(9):
            next(batches)
            state.pause()
    with pytest.raises(StateError, match="global_batch_size is 4 in the program, but was 8"):
        first_batch()
    assert first_batch(**options) == [*range(8, 8 + size)]


def test_a_requeued_job_keeps_the_saved_rate_but_is_refused_for_other_data(tmp_path, monkeypatch, caplog):
    def run(rate, rows):
        optimizer = torch.optim.SGD([torch.zeros(1)], lr=rate)
        with contextlib.suppress(raylaunch.PlannedExit):
            with raylaunch.State({"optimizer": optimizer}, path=tmp_path) as state:
                batches = state.loader(rows, 8).endless()
                for _ in state.steps(9):
                    next(batches)
                    state.pause()
        return optimizer.param_groups[0]["lr"]

    run(0.1, ROWS.tolist())
    monkeypatch.setenv("SLURM_RESTART_COUNT", "1")
    assert run(0.2, ROWS.tolist()) == 0.1
    assert "lr is 0.2 in the program, but was 0.1" in caplog.text
    with pytest.raises(StateError, match="other data"):
        run(0.2, ROWS.flip(0).tolist())
