"""Stores the events of finished experiments. The figures are computed later, on any machine."""

from __future__ import annotations

import json
from dataclasses import asdict, dataclass
from pathlib import Path

from benchmarks.gpu.events import Event
from benchmarks.gpu.settings import Settings
from benchmarks.peers import write


@dataclass(frozen=True, kw_only=True)
class Record:
    """One experiment. After a failure, `failure` has the reason, and `events` has what happened until then."""

    scenario: str
    launcher: str
    round: int
    machine: str
    settings: Settings
    failure: str = ""
    events: list[Event]


def load(path: Path) -> list[Record]:
    stored = json.loads(path.read_text(encoding="ascii"))
    return [Record(**fields | {"settings": Settings(**fields["settings"])}) for fields in stored]


def store(path: Path, records: list[Record]) -> None:
    write(str(path), [asdict(record) for record in records])
