"""Prints how each correct program fares in each of the five ways, and exits with 1 if any result is wrong."""

from __future__ import annotations

import argparse
import collections
import contextlib
import sys
import tempfile
from pathlib import Path

import raylaunch
from tests.frameworks import correct_programs as with_frameworks
from tests.helpers.five_ways import Harness, Way
from tests.unit.state import correct_programs as with_plain_state

CORPORA = {"plain": with_plain_state, "frameworks": with_frameworks}


def judge(corpus, programs, folder):
    """Print a row for each program, and yield its name, each way, and that way's verdict."""
    with contextlib.closing(Harness(folder, corpus.MODULES)) as harness:
        for program in programs:
            verdicts = {way: harness.judge(program, way) for way in Way}
            cells = [cell(verdict) for verdict in verdicts.values()]
            print_row(program.name, cells)
            for way, verdict in verdicts.items():
                yield program.name, way, verdict


def cell(verdict):
    if verdict.is_right:
        return "ok" if verdict.text == "ok" else "ok*"
    kind = verdict.text.partition(":")[0]
    return kind.upper() if kind in ("refused", "differs", "failed") else "WRONG"


def print_row(name, cells):
    print(f"{name:44}", *(f"{text:10}" for text in cells), flush=True)


def main():
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("names", nargs="*", help="'plain', 'frameworks', or parts of programs' names (default: all)")
    parser.add_argument("--keep", type=Path, help="a new directory that keeps the checkpoints and the ranks' logs")
    arguments = parser.parse_args()

    print(f"With {Path(raylaunch.__file__).parent}. A star marks an exception that the program declares.\n")
    print_row("", [way.value for way in Way])
    results = []
    with tempfile.TemporaryDirectory() as temporary:
        folder = (arguments.keep or Path(temporary)).absolute()
        for corpus_name, corpus in CORPORA.items():
            names = arguments.names or [corpus_name]
            programs = [
                program
                for program in corpus.PROGRAMS
                if corpus_name in names or any(name in program.name for name in names if name not in CORPORA)
            ]
            if programs:
                results += judge(corpus, programs, folder)

    failures = [(name, way, verdict) for name, way, verdict in results if not verdict.is_right]
    for name, way, verdict in failures:
        print(f"\n{name}, {way.value}: {verdict.text}")
    counts = collections.Counter(cell(verdict) for _, _, verdict in results)
    wrong_programs = {name for name, _, _ in failures}
    print(f"\n{len(wrong_programs)} of {len(results) // len(Way)} programs have a wrong result: {dict(counts)}")
    return 1 if failures else 0


if __name__ == "__main__":
    sys.exit(main())
