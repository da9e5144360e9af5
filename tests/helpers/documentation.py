"""Reads the tables and the programs of the documentation."""

from __future__ import annotations

import functools
import re
from pathlib import Path

ROOT = Path(__file__).parents[2]
DOCS = ROOT / "docs"


@functools.cache
def text_of(path: Path) -> str:
    return path.read_text(encoding="utf-8")


def rows(path: Path, heading: str) -> dict[str, list[str]]:
    """Return the first table below a heading: the first cell, without backquotes, and the others."""
    _, _, below = text_of(path).partition(f"\n{heading}\n")
    assert below, f"{path.name} has no heading {heading!r}"
    table = re.search(r"(?:^\|.*\|\n)+", below, flags=re.MULTILINE)
    assert table is not None
    lines = [[cell.strip() for cell in line.strip().strip("|").split("|")] for line in table[0].splitlines()[2:]]
    return {first.strip("`"): others for first, *others in lines}


def stoppable_entry_point(command: str) -> str:
    """Return the guide's entry point for a job that `raylaunch stop` may end, with another command in it."""
    (entry_point,) = re.findall(r"entry point as `(.*?)`", text_of(DOCS / "how-to" / "clusters.md"))
    assert "raylaunch run train.py" in entry_point
    return entry_point.replace("raylaunch run train.py", command)


def readme_files() -> dict[str, str]:
    """Return the README's Python files as printed, by the name in their first line."""
    blocks = re.findall(r"```python\n(# (\w+\.py)\n.*?)```", text_of(ROOT / "README.md"), flags=re.DOTALL)
    return {name: code for code, name in blocks}


def readme_program(options: str) -> str:
    """Return the README's program with other options of the run."""
    program = readme_files()["train.py"]
    assert "raylaunch.run(train_fn, num_workers=2)" in program
    return program.replace("num_workers=2", options)
