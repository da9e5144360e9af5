"""Computes the figures of one experiment from its events. A figure whose events are missing is left out."""

from __future__ import annotations

import itertools
import statistics
from collections import defaultdict
from collections.abc import Iterator

from benchmarks.gpu.events import NO_COPY, SET_UP, SNAPSHOT, Event, named, of_generation, steps_of
from benchmarks.gpu.records import Record
from benchmarks.peers import OURS

#: The loop without State runs at a constant speed, so it needs only this share of the minute.
PLAIN_SHARE = 1 / 3
#: The names of figures, each with one sample. A name may occur several times.
Samples = Iterator[tuple[str, float]]


def figures_of(record: Record) -> dict[str, list[float]]:
    events = record.events
    if named(events, "snapshots ended"):  # Training without snapshots would flatter State.
        return {}
    seconds = record.settings.minute_seconds * (1 if record.launcher == OURS else PLAIN_SHARE)
    samples = itertools.chain(
        launch(events),
        recovery(events),
        minute(steps_of(events, generation=0), seconds=seconds, name="first minute"),
        minute(steps_of(events, generation=1), seconds=seconds, name="later minute"),
        peak_memory(events),
        copies(events),
    )
    figures = defaultdict(list)
    for name, value in samples:
        figures[name].append(value)
    return dict(figures)


def first_times(events: list[Event]) -> dict[str, float]:
    return {event["name"]: event["at"] for event in reversed(events)}


def launch(events: list[Event]) -> Samples:
    times = first_times(named(events, "called") + of_generation(events, 0))
    if "step" in times:
        yield "launch", times["step"] - times["called"]
        yield "model to step", times["step"] - times["model"]


def recovery(events: list[Event]) -> Samples:
    """Yield the time from the kill to the next finished step, and its phases."""
    steps = steps_of(events, generation=1)
    has_resumed = bool(steps) and steps[0]["step"] > 0
    if has_resumed and named(events, "exit"):
        times = first_times(named(events, "killed") + named(events, "exit") + of_generation(events, 1))
        yield "recovery", times["step"] - times["killed"]
        for previous, phase in itertools.pairwise(("killed", "exit", *SET_UP)):
            yield phase, times[phase] - times[previous]


def minute(steps: list[Event], *, seconds: float, name: str) -> Samples:
    """Yield the figures of the time after the first step. The step that crosses the end of that time counts in full."""
    window = first_seconds(steps, seconds)
    if not window:
        return
    durations = [later["at"] - earlier["at"] for earlier, later in itertools.pairwise(window)]
    yield f"{name}: wait", max(durations) - statistics.median(durations)
    yield f"{name}: throughput", throughput(window)
    second_half = window[len(first_seconds(steps, seconds / 2)) - 1 :]
    if len(second_half) > 1:
        yield f"{name}: throughput of the second half", throughput(second_half)


def first_seconds(steps: list[Event], seconds: float) -> list[Event]:
    """Return the steps up to the first one that ended this long after the first step, or none if there is none."""
    for index, step in enumerate(steps):
        if step["at"] - steps[0]["at"] >= seconds:
            return steps[: index + 1]
    return []


def throughput(steps: list[Event]) -> float:
    """Return the thousands of tokens per second between the ends of the first and the last step."""
    tokens = sum(step["tokens"] for step in steps[1:])
    return float(tokens / 1000 / (steps[-1]["at"] - steps[0]["at"]))


def peak_memory(events: list[Event]) -> Samples:
    for kind in ("allocated", "reserved"):
        peaks = [event[f"{kind}_bytes"] for event in events if f"{kind}_bytes" in event]
        if peaks:
            yield kind, max(peaks) / 1e9


def copies(events: list[Event]) -> Samples:
    """Yield the time that each block has lost, against as many steps without a copy."""
    durations: dict[tuple[str, int], list[float]] = defaultdict(list)
    blocks_with_saves = set()
    for earlier, later in itertools.pairwise(steps_of(events, generation=0)):
        if "block" in later:
            durations[later["kind"], later["block"]].append(later["at"] - earlier["at"])
            if later["saves"] > earlier["saves"]:
                blocks_with_saves.add(later["block"])

    plain_steps = [seconds for (kind, _), block in durations.items() if kind == NO_COPY for seconds in block]
    if not plain_steps:
        return
    for (kind, number), block in durations.items():
        if kind != SNAPSHOT or number in blocks_with_saves:
            yield kind, sum(block) - len(block) * statistics.median(plain_steps)
