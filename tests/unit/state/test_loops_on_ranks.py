"""The ordinary training loops on several real ranks: kills, other world sizes, planned changes, and `break`."""

from __future__ import annotations

import collections
import contextlib
import random
import signal
import subprocess
import sys
import threading
import time
from types import SimpleNamespace

import pytest
import torch
import torch.distributed as dist

import raylaunch
from raylaunch._internal.core.rank.current import step_loop
from raylaunch.state._run import messages, peers
from tests.helpers.forked_ranks import become_a_rank
from tests.helpers.recipes import recipe, run_recipe
from tests.helpers.trainings import die
from tests.unit.state.loops import epochs_with_accumulation_and_early_stopping, epochs_with_evaluation
from tests.unit.state.observations import error_of


def dies_at(number):
    points = iter(range(10**9))  # Python 3.14 can't pickle `itertools.count`.
    return lambda _: die() if next(points) == number and dist.get_rank() == 1 else None


@pytest.mark.nightly
@pytest.mark.parametrize(
    "loop", [epochs_with_evaluation, epochs_with_accumulation_and_early_stopping], ids=lambda loop: loop.__name__
)
def test_kills_in_steps_evaluations_and_the_export_change_no_bit(cluster, loop):
    expected = cluster.run("ab", loop, lambda _: None, agents=False)
    assert isinstance(expected[0], tuple), expected
    for number in (3, 4, 2, 5):
        cluster.run("ab", loop, dies_at(number), overhead="every_step")
    cluster.run("ab", loop, lambda state: die() if state is None else None, overhead="every_step")
    assert cluster.run("ab", loop, lambda _: None, overhead="every_step") == expected
    assert "the restart skips a loop that is already complete" in cluster.messages[-1]


def announce_a_planned_change():
    """Do what the agent does before a drain. The ranks see the notice at the next boundary but one."""
    page = step_loop(raylaunch.get_context()._control_page).page
    page.leaves = 1
    page.notice = 1


def test_no_sample_is_repeated_or_skipped_by_planned_changes_to_other_sizes(cluster):
    def read(*, leaves):
        become_a_rank()
        seen = []
        with contextlib.suppress(raylaunch.PlannedExit), raylaunch.State({}) as state:
            loader = state.loader(range(25), global_batch_size=8, micro_batch_size=2)
            for epoch in state.epochs(2):
                for _, batch in loader:
                    seen += [(epoch, sample) for sample in batch.tolist()]
                    if leaves:
                        announce_a_planned_change()
        return seen

    generations = [cluster.run(ranks, read, leaves=ranks != "b") for ranks in ("aa", "aab", "b")]
    assert all(samples for generation in generations for samples in generation)
    seen = [sample for generation in generations for samples in generation for sample in samples]
    assert len(set(seen)) == len(seen) == 2 * 24


def steps_of_a_loader(arguments, *, is_endless=False, has_group=False):
    """Return the samples of each batch, by step."""
    group = dist.new_subgroups(1)[0] if has_group else None
    steps = collections.defaultdict(list)
    with raylaunch.State({}) as state:
        loader = state.loader(range(30), 14, seed=0, group=group, **arguments)
        if is_endless:
            batches = loader.endless()
            for step in state.steps(5):
                steps[step] = [next(batches).tolist() for _ in range(loader.batches_per_step)]
        else:
            for _ in state.epochs(2):
                for _, batch in loader:
                    steps[state.step].append(batch.tolist())
    return list(steps.values())


def test_a_step_has_the_same_samples_in_any_micro_batches(cluster):
    def read():
        sampler = {"sampler": torch.utils.data.RandomSampler(range(30))}
        for arguments, options in [({}, {}), ({}, {"is_endless": True}), (sampler, {}), ({}, {"has_group": True})]:
            torch.manual_seed(0)
            whole_steps = steps_of_a_loader(arguments, **options)
            for limit in (1, 2, 4, 100):
                torch.manual_seed(0)
                steps = steps_of_a_loader({**arguments, "micro_batch_size": limit}, **options)
                yield limit, options.get("has_group", False), whole_steps, steps

    by_rank = cluster.run("aab", lambda: list(read()), agents=False)
    for results in zip(*by_rank, strict=True):
        limit, has_group, _, _ = results[0]
        results = results[:1] if has_group else results
        for number in range(len(results[0][2])):
            expected = [sample for _, _, whole_steps, _ in results for sample in whole_steps[number][0]]
            batches = [batch for _, _, _, steps in results for batch in steps[number]]
            assert len({len(steps[number]) for _, _, _, steps in results}) == 1
            assert all(1 <= len(batch) <= limit for batch in batches)
            assert {sample for batch in batches for sample in batch} == set(expected)
            assert sum(map(len, batches)) == (15 if limit == 1 and not has_group else 14)


def test_the_recipe_for_accumulation_gives_the_same_weights_after_a_shrink(cluster, tmp_path):
    def train(path, *, epochs, micro_batch_size=8):
        torch.manual_seed(0)
        model = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(1, 1))
        training = SimpleNamespace(entries={"model": model, "optimizer": torch.optim.SGD(model.parameters(), lr=0.1)})
        training.step = None

        def compute_loss(model, batch):
            if len(batch) > 256:
                raise torch.OutOfMemoryError("the batch doesn't fit")
            return (model(batch.float().sin().view(-1, 1)) - 1).square().mean()

        code = recipe("Accumulate gradients").replace("~/checkpoints/accumulated", str(path))
        code = code.replace("(90)", f"({epochs})")
        code = code.replace("micro_batch_size=8", f"micro_batch_size={micro_batch_size}")
        try:
            run_recipe(code, training, contextlib=contextlib, compute_loss=compute_loss)
        except torch.OutOfMemoryError as error:
            return str(error)
        return [parameter.item() for parameter in model.parameters()]

    expected, _ = cluster.run("ab", train, tmp_path / "undisturbed", epochs=2, micro_batch_size=None, agents=False)
    cluster.run("ab", train, tmp_path / "run", epochs=1, agents=False)
    (message,) = cluster.run("a", train, tmp_path / "run", epochs=2, micro_batch_size=None, agents=False)
    assert "micro_batch_size" in message
    (weights,) = cluster.run("a", train, tmp_path / "run", epochs=2, agents=False)
    assert weights == pytest.approx(expected, abs=1e-5)


def test_a_planned_exit_saves_first_skips_the_export_and_cannot_be_swallowed(cluster, tmp_path):
    def swallows():
        become_a_rank()
        states = []

        def point(state):
            assert state is not None, "the export has run"
            states.append(state)
            if state.step == 1:
                announce_a_planned_change()

        with pytest.raises(SystemExit) as raised:
            epochs_with_evaluation(point, path=tmp_path / "run")
        for call in (states[0].save, states[0].close, lambda: states[0]["evaluations"], lambda: states[0].steps(1)):
            with pytest.raises(raylaunch.PlannedExit):
                call()
        return raised.value.code, states[0].step

    def resumes():
        steps = []
        result = epochs_with_evaluation(lambda state: steps.append(state and state.step), path=tmp_path / "run")
        return steps[0], result

    assert cluster.run("aa", swallows) == [(0, 3)] * 2
    expected = cluster.run("aa", epochs_with_evaluation, lambda _: None, agents=False)
    assert cluster.run("aa", resumes, agents=False) == [(3, result) for result in expected]


def test_the_ranks_of_a_tensor_parallel_group_get_the_same_batches(cluster):
    def read():
        from torch.distributed.device_mesh import init_device_mesh

        mesh = init_device_mesh("cpu", (2, 2), mesh_dim_names=("dp", "tp"))
        with raylaunch.State({}) as state:
            loader = state.loader(range(8), global_batch_size=4, group=mesh["dp"].get_group())
            return [sample for _ in state.epochs(1) for _, batch in loader for sample in batch.tolist()]

    first, second, third, fourth = cluster.run("aaaa", read, agents=False)
    assert (first, third) == (second, fourth)
    assert sorted(first + third) == list(range(8))


def test_generators_that_were_seeded_alike_stay_alike_at_another_size(cluster):
    def draws(total):
        random.seed(0)
        torch.manual_seed(dist.get_rank())
        with raylaunch.State({}, ignore_warnings=["total"]) as state:
            return [(random.random(), torch.rand(1).item()) for _ in state.steps(total)]

    ((before,),) = cluster.run("a", draws, 1)
    (first,), (second,) = cluster.run("aa", draws, 2)
    assert before[0] != first[0] == second[0]
    assert len({before[1], first[1], second[1]}) == 3


def test_the_other_ranks_wait_for_an_export_between_the_break_and_close(cluster, tmp_path):
    def exports():
        state = raylaunch.State({}, path=tmp_path / "run")
        for _ in state.steps(5):
            break
        dist.barrier()
        if dist.get_rank() == 0:
            time.sleep(3)  # The export takes longer than the timeout.
        state.close(timeout=2)
        return True

    assert cluster.run("aa", exports, agents=False) == [True, True]


KEPT_ITERATORS = """
import sys, torch, torch.distributed as dist, raylaunch

def steps_in_a_block():
    with raylaunch.State({"weights": torch.zeros(9)}) as state:
        yield from state.steps(9)

def begin_loops():
    state = raylaunch.State({"weights": torch.zeros(9)})
    loaders = [state.loader(range(8), global_batch_size=2) for _ in range(3)]
    loops = [raylaunch.State({}).steps(9), steps_in_a_block(), state.epochs(2), *loaders[:2], loaders[2].endless()]
    iterators = [iter(loop) for loop in loops]
    for iterator in iterators:
        next(iterator)
    return iterators

def train():
    kept_by_the_traceback = begin_loops()
    dist.barrier()
    raise ValueError("a bad batch")

dist.init_process_group("gloo", init_method=sys.argv[1], rank=int(sys.argv[2]), world_size=2)
kept_by_the_module = begin_loops()
train()
"""


@pytest.mark.nightly
def test_iterators_that_live_until_the_interpreter_shuts_down_end_quietly(tmp_path):
    command = [sys.executable, "-c", KEPT_ITERATORS, (tmp_path / "store").as_uri()]
    ranks = [subprocess.Popen([*command, rank], stderr=subprocess.PIPE, text=True) for rank in "01"]
    outputs = [rank.communicate()[1] for rank in ranks]
    assert [rank.returncode for rank in ranks] == [1, 1], outputs
    assert all(output.endswith("a bad batch\n") for output in outputs), outputs


def test_a_seed_that_differs_between_the_ranks_is_refused(cluster):
    outcomes = cluster.run("aa", lambda: raylaunch.State({}).loader(range(8), 2, seed=dist.get_rank()), agents=False)
    assert "seed" in error_of(outcomes)


@pytest.mark.parametrize("other_rank", ["goes on", "breaks later"])
def test_a_rank_that_breaks_alone_gets_an_error(cluster, tmp_path, other_rank):
    def breaks():
        state = raylaunch.State({}, path=tmp_path / "run")
        for step in state.steps(5):
            if (dist.get_rank(), step) == (1, 0):
                break
            if other_rank == "breaks later":  # It has then passed as many boundaries, but has made one step more.
                torch.optim.SGD([torch.zeros(1)]).step()
                break
        state.close(timeout=1 if other_rank == "goes on" else 100)

    def reports_only_state_errors():
        try:
            breaks()
        except raylaunch.StateError:
            raise
        except RuntimeError:
            # Rank 1's timeout closes rank 0's connection too. If rank 0 exited, rank 1 could be killed too early.
            signal.pause()

    assert "together" in error_of(cluster.run("aa", reports_only_state_errors, agents=False))
    assert list(tmp_path.glob("run/step-*")) == []


@pytest.mark.parametrize("timeout", [None, float("inf")])
def test_a_save_without_a_time_limit_writes_its_checkpoint(cluster, tmp_path, timeout):
    def train():
        state = raylaunch.State({"weight": torch.ones(1)}, path=tmp_path / "run")
        state.save(timeout=timeout)
        for _ in state.steps(5):
            torch.optim.SGD([torch.zeros(1)]).step()
            break
        state.close(timeout=timeout)
        return raylaunch.State.peek(tmp_path / "run").step

    assert cluster.run("aa", train, agents=False) == [1, 1]


def test_close_destroys_the_groups_of_the_state(cluster, tmp_path):
    def groups_after_close():
        with raylaunch.State({}, path=tmp_path / "run") as state:
            for _ in state.steps(2):
                break
        return dist.get_pg_count(), len(dist.distributed_c10d._world.pg_map)

    assert cluster.run("aa", groups_after_close, agents=False) == [(4, 1)] * 2


@pytest.mark.parametrize("place", ["before", "first step", "last step", "after", "peek"])
def test_a_call_on_rank_0_alone_saves_or_is_named(cluster, tmp_path, place):
    path = tmp_path / "run"

    def train():
        own_place = place if dist.get_rank() == 0 else None
        if own_place == "peek":
            raylaunch.State.peek(path)
        with raylaunch.State({"weight": torch.ones(1)}, path=path) as state:
            if own_place == "before":
                state.save(timeout=0.5)
            for step in state.steps(3):
                dist.barrier()
                if (own_place, step) in (("first step", 0), ("last step", 2)):
                    state.save(timeout=1000)
            if own_place == "after":
                state.save(timeout=1000)

    def train_without_collateral_errors():
        try:
            train()
        except RuntimeError:
            if dist.get_rank() == 0:
                raise

    outcome, _ = cluster.run("aa", train_without_collateral_errors)

    if place == "last step":
        assert outcome is None
        assert raylaunch.State.peek(path).step == 3
    else:
        assert isinstance(outcome, raylaunch.StateError)
        assert ("State.peek()" if place == "peek" else "state.save()") in str(outcome)


@pytest.mark.nightly
@pytest.mark.parametrize(("ends_by", "steps"), [("break", 0), ("break", 4), ("total", 4)])
def test_a_join_around_the_loop_names_the_wait(cluster, ends_by, steps):
    def train():
        become_a_rank()
        model = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(1, 1))
        state = raylaunch.State({"model": model}, overhead="every_step")
        is_short = dist.get_rank() == 0
        messages.LONG_WAIT_SECONDS = peers.LONG_WAIT_SECONDS = 1.0

        def warn_and_end_the_hang(self, text, *, topic):
            self.warn(text)
            die()

        messages.Messages.warn_once_per_run = warn_and_end_the_hang
        with model.join():
            for step in state.steps(steps if is_short and ends_by == "total" else 9):
                if is_short and step == steps:
                    break
                model(torch.ones(1)).backward()
                model.zero_grad()

    cluster.run("ab", train)
    assert any("is waiting" in message for message in cluster.messages)


@pytest.mark.matrix
def test_a_join_inside_a_step_resumes_exactly(cluster):
    def train(after_step):
        torch.manual_seed(0)
        model = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(1, 1))
        optimizer = torch.optim.Adam(model.parameters())
        peers.LONG_WAIT_SECONDS = 0.001  # A wait that has been announced must still deliver its result.
        with raylaunch.State({"model": model}, per_rank={"optimizer": optimizer}, overhead="every_step") as state:
            for _ in state.steps(5):
                with model.join():
                    for batch in torch.ones(2 + dist.get_rank(), 1):
                        model(batch).square().backward()
                        optimizer.step()
                        optimizer.zero_grad()
                time.sleep(0.05 * dist.get_rank())
                after_step(state)
        return model.module.weight.item()

    expected = cluster.run("ab", train, lambda _: None, agents=False)
    assert isinstance(expected[0], float), expected
    cluster.run("ab", train, dies_at(3))
    assert cluster.run("ab", train, lambda _: None) == expected


@pytest.mark.parametrize("uses_with", [True, pytest.param(False, marks=pytest.mark.nightly)])
def test_a_program_can_join_all_threads_between_epochs_and_after_the_loop(cluster, tmp_path, uses_with):
    def train():
        earlier_threads = set(threading.enumerate())
        endless = set()

        def join_all():
            for thread in set(threading.enumerate()) - earlier_threads - endless:
                thread.join(20)
                if thread.is_alive():
                    endless.add(thread)

        state = raylaunch.State(
            {"weight": torch.zeros(3)}, path=tmp_path / "run", overhead="every_step", save_interval_seconds=0
        )
        with state if uses_with else contextlib.nullcontext():
            loader = state.loader(range(4), 2)
            for _ in state.epochs(2):
                list(loader)
                if dist.get_rank() == 0:  # The threads' collectives must not depend on a join in the other rank.
                    join_all()
                dist.barrier()
            join_all()
        return state.step, [thread.name for thread in endless]

    assert cluster.run("ab", train) == [(4, []), (4, [])]
