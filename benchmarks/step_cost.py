"""Measures the CPU time that raylaunch adds to a training step: `python -m benchmarks.step_cost`.

A shared machine changes its speed from second to second, so the wall-clock times of two runs can't be compared. Here
both launchers stay alive with two ranks each, their ranks take short turns, and each turn is paired with the other
launcher's turn. The step consists of many tiny operations, like a GPU step that is bound by its kernel launches.
"""

from __future__ import annotations

import contextlib
import os
import statistics
import subprocess
import sys
import tempfile
import time
from collections import defaultdict
from collections.abc import Callable
from multiprocessing.connection import Client, Listener
from typing import Any, NamedTuple

from benchmarks.experiment import ROOT
from benchmarks.peers import OURS, TORCHRUN

COMMANDS = {OURS: ("raylaunch", "run", "--spares=0"), TORCHRUN: ("torch.distributed.run",)}
RANKS = 2
ROUNDS = 30
STEPS_PER_TURN = 10
PLAIN = "nothing"
CALLS = (PLAIN, "`Context.report`", "`Context.between_steps`", "a step of `State.steps`")


class Turn(NamedTuple):
    """The CPU time of a rank's training thread for each step, in seconds."""

    step: float
    call: float


def serve(address: str) -> None:
    """In a rank, take a turn whenever the benchmark names a call. An empty name ends the rank."""
    import torch

    import raylaunch

    torch.distributed.init_process_group("gloo")
    torch.manual_seed(0)
    model = torch.nn.Sequential(*(torch.nn.Linear(8, 8) for _ in range(60)))
    optimizer = torch.optim.AdamW(model.parameters(), lr=0.0)
    context = raylaunch.get_context()
    state = raylaunch.State({"number": 0}, ignore_warnings=["optimizer"])  # Its snapshots cost almost nothing.
    state_steps = state.steps(10**9)
    functions: list[Callable[[], object]] = [
        lambda: None,
        lambda: context.report({"loss": 0.5}),
        lambda: context.between_steps(state.step),
        lambda: next(state_steps),
    ]

    with Client(address) as link:
        while name := link.recv():
            function = functions[CALLS.index(name)]
            step_seconds = 0.0
            call_seconds = 0.0
            for _ in range(STEPS_PER_TURN):
                started_at = time.thread_time()
                optimizer.zero_grad()
                model(torch.ones(4, 8)).sum().backward()
                optimizer.step()
                stepped_at = time.thread_time()
                function()
                step_seconds += stepped_at - started_at
                call_seconds += time.thread_time() - stepped_at
            link.send(Turn(step=step_seconds / STEPS_PER_TURN, call=call_seconds / STEPS_PER_TURN))
    state.close()


def measure() -> dict[tuple[str, str], list[Turn]]:
    """Return the turns by launcher and call."""
    turns: dict[tuple[str, str], list[Turn]] = defaultdict(list)
    links: dict[str, list[Any]] = {}
    with contextlib.ExitStack() as stack:
        address = os.path.join(stack.enter_context(tempfile.TemporaryDirectory()), "turns")
        listener = stack.enter_context(Listener(address, backlog=RANKS))
        for launcher, command in COMMANDS.items():
            arguments = [*command, "--standalone", f"--nproc-per-node={RANKS}", "-m", "benchmarks.step_cost", address]
            stack.enter_context(subprocess.Popen([sys.executable, "-m", *arguments], cwd=ROOT))
            links[launcher] = [stack.enter_context(listener.accept()) for _ in range(RANKS)]

        for number in range(ROUNDS):
            for call in CALLS:
                for launcher in sorted(COMMANDS, reverse=number % 2 == 1):
                    for link in links[launcher]:
                        link.send(call)
                    turns[launcher, call] += [link.recv() for link in links[launcher]]
        for link in (*links[OURS], *links[TORCHRUN]):
            link.send("")
    return turns


def main() -> None:
    os.environ["CUDA_VISIBLE_DEVICES"] = ""  # The ranks of both launchers train on CPUs.
    turns = measure()
    step_seconds = statistics.median(turn.step for turn in turns[TORCHRUN, PLAIN])
    pairs = zip(turns[OURS, PLAIN], turns[TORCHRUN, PLAIN], strict=True)
    low, median, high = statistics.quantiles(ours.step / theirs.step for ours, theirs in pairs)
    print("| CPU time of the training thread | Median |", "|---|---|", sep="\n")
    print(f"| A step under torchrun | {1000 * step_seconds:.1f} ms |")
    print(f"| The same step under raylaunch, as a ratio | {median:.2f} (quartiles: {low:.2f} and {high:.2f}) |")
    for call in CALLS[1:]:
        seconds = statistics.median(turn.call for turn in turns[OURS, call])
        print(f"| In addition, {call} | {1000 * seconds:.2f} ms |")


if __name__ == "__main__":
    if "RANK" in os.environ:
        serve(sys.argv[1])
    else:
        main()
