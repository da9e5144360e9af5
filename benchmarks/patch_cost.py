"""Measures what the patches for kept sources cost a rank after its set-up: `python -m benchmarks.patch_cost`.

As in `step_cost.py`, both launchers stay alive, their ranks take short turns, and adjacent turns are compared.
"""

from __future__ import annotations

import contextlib
import copy
import json
import os
import statistics
import subprocess
import sys
import tempfile
import time
from collections import defaultdict
from multiprocessing.connection import Client, Listener
from pathlib import Path

from benchmarks.experiment import ROOT
from benchmarks.peers import OURS, TORCHRUN
from benchmarks.step_cost import COMMANDS

ROUNDS = 60
FILES = 1000
SAMPLE = {"label": 3, "caption": "a dog on a beach", "boxes": [[index, 20, 30, 40] for index in range(10)]}
TASKS = ("Loading a JSON file of 224 bytes", "`deepcopy` of its contents")


def serve(folder: Path) -> None:
    """In a rank, take a turn whenever the benchmark names a task. An empty name ends the rank."""
    import raylaunch

    (folder / "config.json").read_text()  # A real run keeps some files.
    for step in range(2):
        raylaunch.get_context().progress(step)

    def load(index: int) -> None:
        with open(f"{folder}/samples/{index}.json") as file:
            json.load(file)

    def copy_sample(_index: int) -> None:
        copy.deepcopy(SAMPLE)

    functions = dict(zip(TASKS, (load, copy_sample), strict=True))
    with Client(str(folder / "turns")) as link:
        while task := link.recv():
            started_at = time.thread_time()
            for index in range(FILES):
                functions[task](index)
            link.send((time.thread_time() - started_at) / FILES)


def measure() -> dict[tuple[str, str], list[float]]:
    """Return the CPU seconds for one sample in each turn, by launcher and task."""
    turns = defaultdict(list)
    links = {}
    with contextlib.ExitStack() as stack:
        folder = Path(stack.enter_context(tempfile.TemporaryDirectory()))
        (folder / "samples").mkdir()
        for name in ("config", *(f"samples/{index}" for index in range(FILES))):
            (folder / f"{name}.json").write_text(json.dumps(SAMPLE))
        listener = stack.enter_context(Listener(str(folder / "turns")))
        for launcher, command in COMMANDS.items():
            arguments = [*command, "--standalone", "--nproc-per-node=1", "-m", "benchmarks.patch_cost", str(folder)]
            stack.enter_context(subprocess.Popen([sys.executable, "-m", *arguments], cwd=ROOT))
            links[launcher] = stack.enter_context(listener.accept())

        for number in range(ROUNDS):
            for task in TASKS:
                for launcher in sorted(COMMANDS, reverse=number % 2 == 1):
                    links[launcher].send(task)
                    turns[launcher, task].append(links[launcher].recv())
        for link in links.values():
            link.send("")
    return turns


def main() -> None:
    os.environ["CUDA_VISIBLE_DEVICES"] = ""
    turns = measure()
    print("| CPU time | Under torchrun | Under raylaunch, as a ratio |", "|---|---|---|", sep="\n")
    for task in TASKS:
        pairs = zip(turns[OURS, task], turns[TORCHRUN, task], strict=True)
        low, median, high = statistics.quantiles(ours / theirs for ours, theirs in pairs)
        seconds = statistics.median(turns[TORCHRUN, task])
        print(f"| {task} | {1e6 * seconds:.0f} µs | {median:.2f} (quartiles: {low:.2f} and {high:.2f}) |")


if __name__ == "__main__":
    if "RANK" in os.environ:
        serve(Path(sys.argv[1]))
    else:
        main()
