"""Computes from the ranks' traces where the time of a step goes, and which ranks the others wait for.

A collective ends when its last rank has arrived. So the other ranks wait for the rank that waits least in collectives.
All functions are pure, and all times are in seconds.
"""

from __future__ import annotations

import itertools
import statistics
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass
from typing import Any, NamedTuple

from raylaunch._internal.plugins.profile.messages import MIN_STEPS, STEP_MARKER

#: A rank stands out if it waits less than most ranks by this share of a step. The value is chosen.
SLOW_RANK_SHARE = 0.1
#: A rank waits for its loader if it spends this share of the time there. The value is chosen.
SLOW_LOADER_SHARE = 0.2
#: The beginning of the name with which torch's `DataLoader` records the fetch of a batch (torch 2.13).
_LOADER_EVENT = "enumerate(DataLoader)"
_MICROSECOND = 1e-6


class MissingKernelsError(Exception):
    """A trace has collectives of NCCL, but no kernels, so the time in these collectives is unknown."""


class StepTimes(NamedTuple):
    """The duration of a step on one rank, and the parts of it."""

    total: float
    collectives: float
    loader: float


@dataclass(frozen=True, kw_only=True)
class RankProfile:
    """The mean step of one rank. `raylaunch profile --json` prints these fields."""

    rank: int
    step_seconds: float
    collective_seconds: float
    loader_seconds: float
    #: How much longer most ranks wait in collectives, or 0 if this rank doesn't stand out.
    awaited_seconds: float
    #: Whether the loader is slow, even without its longest wait.
    waits_for_loader: bool


def measure_steps(trace: Mapping[str, Any]) -> list[StepTimes]:
    """Return the times of each step between two markers of a trace in Chrome's format.

    Raises `MissingKernelsError`.
    """
    events = [event for event in trace["traceEvents"] if event.get("ph") == "X"]
    # On a GPU, the profiler repeats each annotation on the device's timeline.
    on_host = [event for event in events if event.get("cat") != "gpu_user_annotation"]
    markers = [event for event in on_host if event["name"] == STEP_MARKER]
    boundaries = sorted(marker["ts"] for marker in markers)
    # Other threads load batches or send State's mirrors in the background, so the step doesn't wait for these events.
    # But gloo runs all collectives, except for transfers between two ranks, in threads of its own.
    training_threads = {marker["tid"] for marker in markers}
    on_host = [
        event
        for event in on_host
        if event["tid"] in training_threads or not event["name"].startswith((_LOADER_EVENT, "gloo:send", "gloo:recv"))
    ]
    loads = [event for event in on_host if event["name"].startswith(_LOADER_EVENT)]

    # With NCCL, the host only queues a collective, and the kernel waits for the other ranks.
    kernels = [event for event in events if event.get("cat") == "kernel"]
    if not kernels and any(event["name"].startswith("nccl:") for event in on_host):
        raise MissingKernelsError(
            "the profiler has recorded no kernel of the GPU. It needs NVIDIA's CUPTI, which a lack of privileges or"
            " another profiler can block. `raylaunch logs` may show the reason"
        )
    nccl_kernels = [event for event in kernels if event["name"].startswith("nccl")]
    collectives = nccl_kernels or [event for event in on_host if event["name"].startswith("gloo:")]
    return [
        StepTimes(
            total=(end - start) * _MICROSECOND,
            collectives=_covered_time(collectives, start=start, end=end),
            loader=_covered_time(loads, start=start, end=end),
        )
        for start, end in itertools.pairwise(boundaries)
    ]


def _covered_time(events: Iterable[Mapping[str, Any]], *, start: float, end: float) -> float:
    """Return for how long at least one of the events is running between two timestamps."""
    covered = 0.0
    for begins, ends in sorted((event["ts"], min(end, event["ts"] + event["dur"])) for event in events):
        if ends > max(start, begins):
            covered += ends - max(start, begins)
            start = ends
    return covered * _MICROSECOND


def compare_ranks(steps_by_rank: Mapping[int, Sequence[StepTimes]]) -> list[RankProfile]:
    """Return the profile of each rank, given the times of the same steps on all ranks."""
    same_steps = zip(*steps_by_rank.values(), strict=True)
    usual_waits = [statistics.median_high(times.collectives for times in step) for step in same_steps]
    profiles = []
    for rank, steps in sorted(steps_by_rank.items()):
        usual_seconds = statistics.median(times.total for times in steps)
        delays = sorted(usual - times.collectives for usual, times in zip(usual_waits, steps, strict=True))
        # With batches of uneven sizes, each rank is the last in some steps. A slow rank is late in most steps.
        stands_out = len(steps) >= MIN_STEPS and delays[len(delays) // 4] > SLOW_RANK_SHARE * usual_seconds
        # A loader with several workers delivers its batches in bursts, which a median would hide. Only the longest
        # wait is left out, because it may be the beginning of an epoch.
        loads = sorted(times.loader for times in steps)
        profile = RankProfile(
            rank=rank,
            step_seconds=statistics.mean(times.total for times in steps),
            collective_seconds=statistics.mean(times.collectives for times in steps),
            loader_seconds=statistics.mean(loads),
            awaited_seconds=statistics.median(delays) if stands_out else 0.0,
            waits_for_loader=statistics.mean(loads[:-1] or loads) >= SLOW_LOADER_SHARE * usual_seconds,
        )
        profiles.append(profile)
    return profiles


def choose_extremes(profiles: Sequence[RankProfile], count: int) -> list[RankProfile]:
    """Return at most `count` ranks: those that stand out or wait least in collectives, and those that wait most."""
    ordered = sorted(
        profiles, key=lambda rank: (-rank.awaited_seconds, not rank.waits_for_loader, rank.collective_seconds)
    )
    if len(ordered) > count:
        ordered = ordered[: count // 2] + ordered[-(count // 2) :]
    return sorted(ordered, key=lambda rank: rank.rank)
