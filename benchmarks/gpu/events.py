"""The events of an experiment. The rank and the benchmark append them to one file, with the monotonic clock's time."""

from __future__ import annotations

import json
import os
import time
from pathlib import Path
from typing import Any

#: An event has a `name`, a time `at`, the `pid` of its writer, and its own details.
Event = dict[str, Any]

#: The events of a new rank, in their order. Each event ends the phase that has its name.
SET_UP = ("process", "cuda", "nccl", "model", "restore", "step")
#: The kinds of blocks in the scenario `snapshots`.
NO_COPY = "no copy"
PINNED_COPY = "pinned copy"
STAGER = "DefaultStager"
SNAPSHOT = "snapshot"

_FILE = "events.jsonl"


def note(folder: str, name: str, *, at: float | None = None, **details: Any) -> None:
    event = {"name": name, "at": round(time.monotonic() if at is None else at, 5), "pid": os.getpid(), **details}
    with Path(folder, _FILE).open("a", encoding="ascii") as file:
        file.write(json.dumps(event) + "\n")


def read(folder: str) -> list[Event]:
    path = Path(folder, _FILE)
    if not path.exists():
        return []
    *lines, _unfinished = path.read_text(encoding="ascii").split("\n")
    return [json.loads(line) for line in lines]


def named(events: list[Event], name: str) -> list[Event]:
    return [event for event in events if event["name"] == name]


def of_generation(events: list[Event], generation: int) -> list[Event]:
    """Return the events of the first rank (0), or of its successor (1)."""
    pids = [event["pid"] for event in named(events, "process")]
    return [event for event in events if event["pid"] == pids[generation]] if generation < len(pids) else []


def steps_of(events: list[Event], *, generation: int) -> list[Event]:
    return named(of_generation(events, generation), "step")
