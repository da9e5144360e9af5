"""What `raylaunch profile` concludes from traces. The traces are made by hand, and their times are in milliseconds."""

from __future__ import annotations

import random

import pytest

from raylaunch._internal.cli.profile import conclude
from raylaunch._internal.plugins.profile.analysis import (
    MissingKernelsError,
    StepTimes,
    choose_extremes,
    compare_ranks,
    measure_steps,
)
from raylaunch._internal.plugins.profile.messages import STEP_MARKER

LOADER = "enumerate(DataLoader)#_MultiProcessingDataLoaderIter.__next__"


def event(name, start, end, category="user_annotation", thread=1):
    return {"ph": "X", "tid": thread, "cat": category, "name": name, "ts": 1000 * start, "dur": 1000 * (end - start)}


def measure(*events):
    markers = [event(STEP_MARKER, time, time) for time in (100, 200, 300)]
    trace = {"traceEvents": [{"ph": "M", "name": "process_name"}, *markers, *events]}
    return [tuple(round(1000 * seconds) for seconds in step) for step in measure_steps(trace)]


def test_overlapping_collectives_count_once_and_each_step_gets_its_own_part():
    events = [("gloo:all_reduce", 50, 110), ("gloo:all_reduce", 150, 180), ("gloo:recv", 160, 170)]
    events += [("gloo:broadcast", 190, 205), (LOADER, 210, 240), ("aten::mm", 100, 300)]
    assert measure(*(event(*arguments) for arguments in events)) == [(100, 50, 0), (100, 5, 30)]


def test_the_step_does_not_wait_for_another_threads_transfers_and_batches():
    events = [event(name, 100, 200, thread=2) for name in ("gloo:recv", LOADER)]
    assert measure(*events, event("gloo:all_reduce", 150, 160, thread=3))[0] == (100, 10, 0)


def test_on_gpus_only_the_kernels_of_nccl_count():
    events = [
        event("ncclDevKernel_AllReduce_Sum_f32_RING_LL(ncclDevKernelArgsStorage<4096ul>)", 150, 190, "kernel"),
        event("ncclKernel_AllGather_RING_LL_Sum_int8_t", 210, 220, "kernel"),
        event("ampere_sgemm_128x64_nn", 100, 300, "kernel"),
        event("nccl:all_reduce", 110, 111),
        event("nccl:all_reduce", 110, 190, "gpu_user_annotation"),
        event(STEP_MARKER, 195, 195, "gpu_user_annotation"),
        event("gloo:all_reduce", 100, 300),  # a vote of `between_steps`
    ]
    assert measure(*events) == [(100, 40, 0), (100, 10, 0)]


def test_a_trace_without_kernels_is_not_taken_for_a_run_that_never_waits():
    with pytest.raises(MissingKernelsError):
        measure(event("nccl:all_reduce", 110, 111))


def train(*, world_size=4, work=lambda _rank, _step: 0, loader=lambda _rank, _step: 0):
    """Return the profiles of ranks that load a batch, work for 100 ms and `work`, and then wait for each other."""
    steps = {rank: [] for rank in range(world_size)}
    for step in range(10):
        arrivals = {rank: loader(rank, step) + 100 + work(rank, step) for rank in steps}
        end = max(arrivals.values()) + 5
        for rank, arrival in arrivals.items():
            steps[rank].append(StepTimes(end / 1000, (end - arrival) / 1000, loader(rank, step) / 1000))
    return compare_ranks(steps)


def awaited(profiles):
    return {profile.rank: round(1000 * profile.awaited_seconds) for profile in profiles if profile.awaited_seconds}


def conclusion(profiles):
    return conclude(profiles, {profile.rank: f"gpu-{profile.rank // 2}" for profile in profiles})


@pytest.mark.parametrize(
    ("world_size", "delays"), [(4, {2: 30}), (2, {0: 30}), (4, {2: 30, 3: 30}), (4, {0: 30, 3: 60}), (1, {}), (4, {})]
)
def test_the_slow_ranks_are_found(world_size, delays):
    profiles = train(world_size=world_size, work=lambda rank, _: delays.get(rank, 0))
    assert awaited(profiles) == delays
    assert ("wait about" in conclusion(profiles)) == bool(delays)
    assert "its loader" not in conclusion(profiles)


def test_one_save_and_one_new_epoch_accuse_nobody():
    profiles = train(work=lambda rank, step: 5000 * ((rank, step) == (0, 3)), loader=lambda _, step: 900 * (step == 7))
    assert awaited(profiles) == {}
    assert not any(profile.waits_for_loader for profile in profiles)


@pytest.mark.parametrize(
    ("world_size", "work", "step_milliseconds", "largest_share"),
    [
        (2, lambda rank, step: 500 * (step % 5 == 2 * rank), 305, 34),
        (4, lambda rank, step: 1500 * ((rank, step) == (0, 9)), 255, 61),
        (3, lambda rank, _: 100 * (rank > 0), 205, 51),
    ],
    ids=["ranks take turns", "rank 0 logs", "most ranks are slow"],
)
def test_waiting_is_shown_even_if_no_rank_stands_out(world_size, work, step_milliseconds, largest_share):
    profiles = train(world_size=world_size, work=work, loader=lambda *_: 1e-6)
    assert awaited(profiles) == {}
    assert {round(1000 * profile.step_seconds) for profile in profiles} == {step_milliseconds}
    assert f"{largest_share} %" in conclusion(profiles)


def test_a_trace_that_has_ended_after_one_step_accuses_nobody():
    assert awaited(compare_ranks({0: [StepTimes(1, 0.5, 0)], 1: [StepTimes(1, 0, 0)]})) == {}


def test_only_a_loader_that_was_seen_can_be_called_fast():
    assert conclusion(train(loader=lambda *_: 1)).startswith("Nothing")
    assert "No DataLoader" in conclusion(train())
    assert "single step" in conclusion(train(loader=lambda _, step: 900 * (step == 7)))


def test_batches_of_uneven_sizes_rarely_accuse_a_rank():
    generator = random.Random(0)
    trials = [awaited(train(work=lambda *_: generator.uniform(0, 60))) for _ in range(200)]
    assert sum(map(bool, trials)) <= 10


@pytest.mark.parametrize(
    ("loader", "words"),
    [
        (lambda rank, _: 60 * (rank == 2), ["60 ms", "rank 2 on gpu-1", "its loader"]),
        (lambda *_: 60, ["All ranks", "loaders", "60 ms"]),
        (lambda rank, step: 400 * (rank == 2 and step % 4 == 0), ["loader", "rank 2 on gpu-1"]),
    ],
    ids=["one rank", "all ranks", "in bursts"],
)
def test_a_slow_loader_is_named(loader, words):
    text = conclusion(train(loader=loader))
    assert all(word in text for word in words), text


def test_the_extremes_of_many_ranks_include_the_slow_ranks():
    profiles = train(world_size=512, work=lambda rank, _: {77: 30, 300: 50, 400: -20}.get(rank, 0))
    ranks = [profile.rank for profile in choose_extremes(profiles, 8)]
    assert len(ranks) == 8
    assert {77, 300, 400} <= set(ranks)
