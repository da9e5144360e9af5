"""Simulates the time that a training run loses to saves and failures: `python -m benchmarks.lost_time`.

The simulation compares fixed intervals with the real functions of `raylaunch.state._saving.pacing`. All durations are
assumptions, in seconds. README.md in this folder explains the assumptions, and has the results.
"""

from __future__ import annotations

import argparse
import bisect
import functools
import math
import random
from collections.abc import Iterator
from dataclasses import dataclass, replace
from pathlib import Path

from raylaunch.state._saving.pacing import (
    SAVE_INTERVAL_SECONDS,
    fallback_interval,
    pause_after_mirror,
    snapshot_interval,
)

#: The default of State's `overhead`.
OVERHEAD = 0.03
HOUR = 3600
DAY = 24 * HOUR
TRAINING_SECONDS = 2 * DAY
STEP_SECONDS = 5
SET_UP_SECONDS = 60
#: The mean times between failures, with their names and their colors in the plot.
FAILURES = {HOUR: ("hour", "#d55e00"), DAY: ("day", "#0072b2"), 100 * DAY: ("100 days", "#009e73")}
#: Each result averages enough training runs to include about this many failures.
FAILURE_COUNT = 1000
FIXED_INTERVALS = (20, 35, 60, 120, 300, 600, 1200, 2100, HOUR, 2 * HOUR, 4 * HOUR)
#: The sizes in the plot, in pixels.
PANEL_WIDTH = 250
PANEL_HEIGHT = 260
PANEL_DISTANCE = 315


@dataclass(frozen=True, kw_only=True)
class Workload:
    title: str
    #: Whether the saves have the pace of snapshots, and not the pace of the frameworks' fallback.
    takes_snapshots: bool
    #: How long a save blocks training.
    save_seconds: float
    #: How much later the save is complete. The next save can't begin earlier.
    background_seconds: float = 0
    #: The part of the background work that uses the network. A pause follows, unless the interval is fixed.
    mirror_seconds: float = 0
    #: Whether State's checkpoints are written too. Each blocks training for a snapshot, which may then come early.
    #: During the pause after a mirror, that snapshot has no mirror, and the simulation counts only its cost.
    has_checkpoints: bool = False
    #: The time for the set-up and for loading, after a failure.
    restart_seconds: float


def ways_to_save(
    model: str, *, copy: float, check: float, mirror: float, restore: float, storage: float
) -> tuple[Workload, ...]:
    """Return a model's workloads with snapshots, with only background checkpoints, and with blocking checkpoints.

    A background checkpoint blocks for the same copy as a snapshot, and has the same pace. The time `storage` applies to
    both writing and reading a checkpoint.
    """
    snapshots = Workload(
        title=f"{model}, snapshots",
        takes_snapshots=True,
        has_checkpoints=True,
        save_seconds=copy,
        background_seconds=check + mirror,
        mirror_seconds=mirror,
        restart_seconds=SET_UP_SECONDS + restore,
    )
    background = replace(
        snapshots,
        title=f"{model}, background checkpoints",
        has_checkpoints=False,
        background_seconds=storage,
        mirror_seconds=0,
        restart_seconds=SET_UP_SECONDS + storage,
    )
    blocking = Workload(
        title=f"{model}, fallback",
        takes_snapshots=False,
        save_seconds=storage,
        restart_seconds=SET_UP_SECONDS + storage,
    )
    return snapshots, background, blocking


MODELS = {
    "8B": ways_to_save("8B", copy=0.42, check=3, mirror=16, restore=19, storage=48),
    "8B, slow storage": ways_to_save("8B", copy=0.42, check=3, mirror=16, restore=19, storage=480),
    "8B, slow network": ways_to_save("8B", copy=0.42, check=3, mirror=38, restore=41, storage=48),
    "70B": ways_to_save("70B", copy=0.37, check=0.8, mirror=4.4, restore=6, storage=84),
}
#: The workloads whose pace is compared with fixed intervals.
WORKLOADS = (MODELS["8B"][0], MODELS["8B"][-1], MODELS["70B"][-1])


def plan_saves(workload: Workload, fixed_interval: float | None) -> tuple[list[float], list[float]]:
    """Return a generation's age and training time after each save, if no failure occurs. Both begin with 0."""
    ages = [0.0]
    trained = [0.0]
    checkpoint_at: float = SAVE_INTERVAL_SECONDS
    shortest_interval = workload.background_seconds
    if fixed_interval is None:
        shortest_interval += pause_after_mirror(workload.mirror_seconds)
    while trained[-1] < TRAINING_SECONDS:
        age = ages[-1]
        if fixed_interval is not None:
            interval = fixed_interval
        elif workload.takes_snapshots:
            interval = snapshot_interval(workload.save_seconds, age=age, overhead=OVERHEAD)
        else:
            interval = fallback_interval(workload.save_seconds if age else None, age=age)
        blocked_seconds = workload.save_seconds
        if workload.has_checkpoints and age + max(interval, shortest_interval) >= checkpoint_at:
            until_checkpoint = max(checkpoint_at - age, workload.background_seconds)
            checkpoint_at = age + until_checkpoint + SAVE_INTERVAL_SECONDS
            if until_checkpoint < shortest_interval:
                blocked_seconds += workload.save_seconds
                interval = min(until_checkpoint + interval, checkpoint_at - age)
            else:
                interval = until_checkpoint
        steps = math.ceil(max(interval, shortest_interval) / STEP_SECONDS)
        ages.append(age + steps * STEP_SECONDS + blocked_seconds)
        trained.append(trained[-1] + steps * STEP_SECONDS)
    return ages, trained


@functools.cache
def lost_share(workload: Workload, time_between_failures: float, fixed_interval: float | None = None) -> float:
    """Return the share of the elapsed time that goes to saves, restarts and repeated steps."""
    ages, trained = plan_saves(workload, fixed_interval)
    generator = random.Random(0)
    trainings = math.ceil(FAILURE_COUNT * time_between_failures / TRAINING_SECONDS)
    elapsed = 0.0
    for _ in range(trainings):
        remaining: float = TRAINING_SECONDS
        while True:
            saves = bisect.bisect_left(trained, remaining) - 1
            age_at_end = remaining + ages[saves] - trained[saves]
            age_at_failure = generator.expovariate(1 / time_between_failures)
            if age_at_failure >= age_at_end:
                elapsed += age_at_end
                break
            complete_saves = bisect.bisect(ages, age_at_failure - workload.background_seconds, lo=1) - 1
            remaining -= trained[complete_saves]
            elapsed += age_at_failure + workload.restart_seconds
    return 1 - trainings * TRAINING_SECONDS / elapsed


def table() -> Iterator[str]:
    yield "| Simulated loss | A failure every | Paced | Every 20 s | Every 10 min | The best interval in the plot |"
    yield "|---|---|---|---|---|---|"
    for workload in WORKLOADS:
        for seconds, (name, _) in FAILURES.items():
            fixed = {interval: lost_share(workload, seconds, interval) for interval in FIXED_INTERVALS}
            shares = (lost_share(workload, seconds), fixed[20], fixed[600], min(fixed.values()))
            cells = " | ".join(f"{100 * share:.2f} %" for share in shares)
            yield f"| {workload.title} | {name} | {cells} |"


def comparison() -> Iterator[str]:
    yield "| Simulated loss | A failure every | Snapshots | Background checkpoints alone | Blocking checkpoints |"
    yield "|---|---|---|---|---|"
    for model, workloads in MODELS.items():
        for seconds, (name, _) in FAILURES.items():
            cells = " | ".join(f"{100 * lost_share(workload, seconds):.2f} %" for workload in workloads)
            yield f"| {model} | {name} | {cells} |"


def x_of(interval: float) -> float:
    shortest, *_, longest = FIXED_INTERVALS
    return round(PANEL_WIDTH * math.log(interval / shortest, longest / shortest), 1)


def y_of(share: float) -> float:
    return round(PANEL_HEIGHT * math.log(share, 0.0002), 1)


def panel(workload: Workload) -> Iterator[str]:
    center = PANEL_WIDTH / 2
    yield f'<text x="{center}" y="-12">{workload.title}: a save blocks for {workload.save_seconds:g} s</text>'
    yield f'<text x="{center}" y="{PANEL_HEIGHT + 38}">fixed interval between saves</text>'
    for share in (0.001, 0.01, 0.1, 1):
        yield f'<path d="M0 {y_of(share)} h{PANEL_WIDTH}" stroke="#ddd"/>'
        yield f'<text x="-6" y="{y_of(share) + 4:g}" text-anchor="end">{100 * share:g} %</text>'
    for interval, label in {20: "20 s", 120: "2 min", 600: "10 min", HOUR: "1 h", 4 * HOUR: "4 h"}.items():
        yield f'<path d="M{x_of(interval)} 0 v{PANEL_HEIGHT}" stroke="#ddd"/>'
        yield f'<text x="{x_of(interval)}" y="{PANEL_HEIGHT + 17}">{label}</text>'
    for seconds, (_, color) in FAILURES.items():
        style = f'fill="none" stroke="{color}" stroke-width="2"'
        points = [f"{x_of(interval)},{y_of(lost_share(workload, seconds, interval))}" for interval in FIXED_INTERVALS]
        yield f'<polyline points="{" ".join(points)}" {style}/>'
        yield f'<path d="M0 {y_of(lost_share(workload, seconds))} h{PANEL_WIDTH}" stroke-dasharray="6 4" {style}/>'


def plot() -> Iterator[str]:
    """Yield the lines of an SVG image with logarithmic axes."""
    yield '<svg xmlns="http://www.w3.org/2000/svg" viewBox="0 0 970 420" font-family="sans-serif" font-size="13">'
    yield '<rect width="970" height="420" fill="white"/>'
    yield '<text x="15" y="26" font-size="17">Simulation: the share of time that a training run of 48 h loses</text>'
    yield '<path d="M15 52 h26" stroke="black" stroke-width="2" stroke-dasharray="6 4"/>'
    yield '<text x="48" y="56">paced by raylaunch</text>'
    yield '<path d="M200 52 h26" stroke="black" stroke-width="2"/>'
    yield '<text x="233" y="56">fixed interval</text>'
    for index, (name, color) in enumerate(FAILURES.values()):
        yield f'<circle cx="{420 + 175 * index}" cy="52" r="5" fill="{color}"/>'
        yield f'<text x="{432 + 175 * index}" y="56">a failure every {name}</text>'
    for index, workload in enumerate(WORKLOADS):
        yield f'<g transform="translate({60 + PANEL_DISTANCE * index} 108)" text-anchor="middle">'
        yield from panel(workload)
        yield "</g>"
    yield "</svg>"


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--plot", type=Path, help="the SVG file to write, such as benchmarks/lost-time.svg")
    options = parser.parse_args()
    print(*table(), "", *comparison(), sep="\n")
    if options.plot:
        options.plot.write_text("\n".join(plot()) + "\n")


if __name__ == "__main__":
    main()
