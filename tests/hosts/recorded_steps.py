"""The path of the program that trains on the hosts, and a reader for the steps that the program records."""

from __future__ import annotations

from dataclasses import dataclass
from pathlib import Path

PROGRAM = str(Path(__file__).with_name("trains_until_told.py"))


@dataclass(frozen=True)
class Step:
    """One step of a rank, or a commit."""

    at: float
    host: str
    pid: int


def steps(path: Path) -> list[Step]:
    """Return what has been written there, without an unfinished line."""
    lines = [line.split() for line in path.read_text().splitlines(keepends=True) if line.endswith("\n")]
    return [Step(float(at), host, int(pid)) for at, host, pid in lines]
