"""The experiment behind the project's README: a launch, some undisturbed training, and one kill.

One experiment yields all the figures of a program, because launching the program takes most of the time.
"""

from __future__ import annotations

import contextlib
import json
import time
from collections.abc import Iterator
from dataclasses import dataclass
from functools import partial
from pathlib import Path

import psutil

from benchmarks.experiment import Experiment, Failed, Note, kill

RANKS = 2
#: The time limit of each wait, in seconds.
WAIT_SECONDS = 300.0
#: Steps are timed for at least this many seconds.
WINDOW_SECONDS = 4.0
#: State takes a snapshot after each of its first steps, until it has allocated both buffers and has timed a copy.
WARM_UP_STEPS = 3
#: The moments of the kills in successive rounds, as fractions of the interval between two saves.
MOMENTS = (0.5, 0.1, 0.9, 0.3, 0.7)
QUANTITIES = ("launch", "step", "memory", "spare", "restored", "repeated", "next")


@dataclass(frozen=True)
class Program:
    """A script of `programs/`.

    Attributes:
        uses_state: Whether the script uses State under raylaunch. Otherwise, it always saves its own checkpoints.
        reports_snapshots: Whether the script writes `saving.json` for snapshots, as all scripts do for checkpoints.
    """

    title: str
    script: str
    arguments: tuple[str, ...] = ()
    uses_state: bool = True
    reports_snapshots: bool = False


PROGRAMS = {
    "readme-ddp": Program("Plain DDP", script="ddp", arguments=("--record_steps",), uses_state=False),
    "readme-trainer": Program("Transformers' Trainer", script="transformers_state"),
    "readme-1gb": Program("FSDP2, 1 GB of state", script="fsdp2_state", reports_snapshots=True),
}


def measure(experiment: Experiment, program: Program, *, number: int, is_ours: bool) -> Iterator[tuple[str, float]]:
    """Yield the `QUANTITIES` of the round `number` with their values, in seconds, bytes or steps."""
    group = experiment.wait_for_group("the start of training", RANKS, WAIT_SECONDS)
    yield "launch", max(note.at for note in group) - experiment.read("called")

    if is_ours:
        experiment.wait_for("the spares", partial(_warm_spares, experiment), WAIT_SECONDS)
    hides_saves = is_ours and program.uses_state and not program.reports_snapshots
    boundaries = _watch_steps(experiment) if hides_saves else _watch_saves(experiment)
    began = boundaries[0]
    ended = boundaries[-1]
    step_count = sum(began < at <= ended for _, at in experiment.steps(rank=0))
    yield "step", (ended - began) / step_count
    yield from _memory(experiment)

    interval = ended - boundaries[-2]
    kill_at = ended + MOMENTS[(number - 1) % len(MOMENTS)] * interval
    # If measuring the memory has taken too long, the kill moves to the same moment of a later interval.
    time.sleep((kill_at - time.monotonic()) % interval)
    yield from _kill_and_recover(experiment, victim=group[number % RANKS])


def _warm_spares(experiment: Experiment) -> set[int] | None:
    """Return the spares once the journal shows that all of them have imported the program's libraries."""
    (journal,) = Path(experiment.folder).rglob("journal.jsonl")
    *lines, _unfinished = journal.read_text(encoding="utf-8").split("\n")
    importing: set[int] = set()
    warm: set[int] = set()
    for entry in map(json.loads, lines):
        commands = entry.get("commands", ())
        importing.update(command["worker"] for command in commands if command["command"] == "ImportEarly")
        if entry.get("event") == "WorkerReady" and entry["worker"] in importing:
            warm.add(entry["worker"])
    return warm if len(warm) >= RANKS else None


def _watch_saves(experiment: Experiment) -> list[float]:
    """Return the times of the next saves. They span whole intervals, so that saving has its true share of the time."""

    def save_after(earlier: float) -> float | None:
        at: float = experiment.read("saving") or 0.0
        return at if at > earlier else None

    def end_of_warm_up() -> float | None:
        return next((at for step, at in experiment.steps(rank=0) if step >= WARM_UP_STEPS), None)

    called_at = time.monotonic()
    earliest = max(called_at, experiment.wait_for("the first steps", end_of_warm_up, WAIT_SECONDS))
    saves = [experiment.wait_for("a save", partial(save_after, earliest), WAIT_SECONDS)]
    while saves[-1] - saves[0] < WINDOW_SECONDS:
        saves.append(experiment.wait_for("a save", partial(save_after, saves[-1]), WAIT_SECONDS))
    return saves


def _watch_steps(experiment: Experiment) -> list[float]:
    """Return the ends of two steps that are at least `WINDOW_SECONDS` apart."""
    began = _end_of_step(experiment, rank=0, after=time.monotonic())
    time.sleep(WINDOW_SECONDS)
    return [began, _end_of_step(experiment, rank=0, after=began + WINDOW_SECONDS)]


def _end_of_step(experiment: Experiment, *, rank: int, after: float) -> float:
    def look() -> float | None:
        return next((at for _, at in experiment.steps(rank) if at > after), None)

    return experiment.wait_for("a step", look, WAIT_SECONDS)


def _memory(experiment: Experiment) -> Iterator[tuple[str, float]]:
    """Yield the PSS of all processes together, and the private memory of the largest spare."""
    total = 0
    spares = []
    for pid, command in experiment.processes().items():
        with contextlib.suppress(psutil.NoSuchProcess):
            memory = psutil.Process(pid).memory_full_info()
            total += memory.pss
            if command.startswith("raylaunch spare"):
                spares.append(memory.uss)
    yield "memory", total
    if spares:
        yield "spare", max(spares)


def _kill_and_recover(experiment: Experiment, *, victim: Note) -> Iterator[tuple[str, float]]:
    killed_at = kill([victim.pid])
    group = experiment.wait_for_group("the restored state", RANKS, WAIT_SECONDS, after=killed_at)
    restored_step = group[0].step
    if restored_step == 0:
        raise Failed("it began at step 0 again")

    # A recovery counts only if the new ranks can train.
    stepped_at = max(_end_of_step(experiment, rank=note.rank, after=note.at) for note in group)
    reached_step = max(step for step, at in experiment.steps(victim.rank) if at < killed_at)
    yield "restored", max(note.at for note in group) - killed_at
    yield "repeated", max(0, reached_step - restored_step)
    yield "next", stepped_at - killed_at
