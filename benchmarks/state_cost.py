"""Measures the whole cost of `State` in a run without failures: `python -m benchmarks.state_cost`.

Two ranks train the transformer of `benchmarks.transformer`, with a `path` and State's defaults. The speed of a shared
machine varies by more than State costs, so the benchmark doesn't compare two runs. Instead, it divides the CPU time of
State's work by the CPU time of the training steps in the same period. benchmarks/README.md explains the rows.
"""

from __future__ import annotations

import argparse
import contextlib
import os
import socket
import tempfile
import time
from collections import defaultdict
from collections.abc import Iterator
from pathlib import Path

import psutil
import torch
import torch.distributed as dist

import raylaunch
from benchmarks.programs.save_counter import SaveCounter
from benchmarks.transformer import ENDLESS, Training
from raylaunch._client import Client
from raylaunch._internal.core.protocol.agent_socket import AGENT_SOCKET
from raylaunch._internal.core.system.descriptors import short_path
from raylaunch.state._saving.pacing import SAVE_INTERVAL_SECONDS
from raylaunch.testing import LocalCluster

RANKS = 2
#: The run lasts a little longer than `SAVE_INTERVAL_SECONDS`, so that the second half includes a whole checkpoint.
SECONDS = SAVE_INTERVAL_SECONDS + 20
#: The measurements of one period, by name. Durations are in seconds.
Figures = dict[str, float]


class Meter:
    """Measures one rank. All threads that start after the meter's creation count as State's threads."""

    def __init__(self, training: Training) -> None:
        self.saves = SaveCounter()
        self._training = training
        self._old_threads = dict.fromkeys(os.listdir("/proc/self/task"), 0.0)
        self._agent = find_agent()

    def measure(self, steps: Iterator[int], *, seconds: float) -> Figures:
        """Train for some time. The time in `next(steps)` counts as blocked."""
        figures: Figures = defaultdict(float)
        before = self._read_counters()
        is_over = torch.zeros(1)
        while not is_over:
            blocked_at = time.monotonic()
            cpu_before = time.thread_time()
            next(steps)
            figures["blocked_cpu"] += time.thread_time() - cpu_before
            figures["blocked"] += time.monotonic() - blocked_at

            self._training.step()
            figures["steps"] += 1
            is_over.fill_(time.monotonic() - before["elapsed"] >= seconds)
            dist.all_reduce(is_over)
        return figures | {name: value - before[name] for name, value in self._read_counters().items()}

    def _read_counters(self) -> Figures:
        for thread in self._old_threads:
            with contextlib.suppress(FileNotFoundError):  # A thread that has ended keeps its last value.
                nanoseconds = Path(f"/proc/self/task/{thread}/schedstat").read_text().split()[0]
                self._old_threads[thread] = int(nanoseconds) / 1e9
        old_threads_cpu = sum(self._old_threads.values())
        background_cpu = time.process_time() - old_threads_cpu
        agent_times = self._agent.cpu_times()
        return {
            "elapsed": time.monotonic(),
            "saves": self.saves.count,
            "old_threads_cpu": old_threads_cpu,
            "background_cpu": background_cpu,
            "agent_cpu": (agent_times.user + agent_times.system) / raylaunch.get_context().local_world_size,
        }


def find_agent() -> psutil.Process:
    directory = Client().node_directory
    assert directory is not None
    with socket.socket(socket.AF_UNIX) as connection, short_path(directory / AGENT_SOCKET) as address:
        connection.connect(address)
        pid = connection.getsockopt(socket.SOL_SOCKET, socket.SO_PEERCRED)  # The credentials begin with the pid.
    return psutil.Process(pid)


def train(path: Path, *, parallel: str, seconds: float, cores: list[int]) -> list[Figures]:
    """Return this rank's figures for a short period without State, and for both halves of the period with State."""
    for thread in psutil.Process().threads():
        os.sched_setaffinity(thread.id, cores)
    training = Training(parallel)
    plain_steps = iter(range(ENDLESS))
    Meter(training).measure(plain_steps, seconds=seconds / 60)  # The first steps allocate memory, and start threads.

    meter = Meter(training)
    baseline = meter.measure(plain_steps, seconds=seconds / 10)
    with training.state(path, saves=meter.saves) as state:
        steps = state.steps(ENDLESS)
        first_half = meter.measure(steps, seconds=seconds / 2)
        second_half = meter.measure(steps, seconds=seconds / 2)
    return [baseline, first_half, second_half]


def describe(half: Figures, *, baseline: Figures) -> dict[str, str]:
    """Return one column of the table."""
    training_cpu = half["old_threads_cpu"] - half["blocked_cpu"]
    agent_cpu_without_state = baseline["agent_cpu"] * half["elapsed"] / baseline["elapsed"]
    agent_cpu = max(0.0, half["agent_cpu"] - agent_cpu_without_state)
    shares = {
        "Blocking work": half["blocked_cpu"] / training_cpu,
        "Background threads": half["background_cpu"] / training_cpu,
        "The agent, beyond its work without State": agent_cpu / training_cpu,
        "**State's whole cost**": (half["blocked_cpu"] + half["background_cpu"] + agent_cpu) / training_cpu,
        "Blocked time by the wall clock": half["blocked"] / (half["elapsed"] - half["blocked"]),
        "All of the agent's work": half["agent_cpu"] / training_cpu,
        "The share of a core that a rank's steps got": training_cpu / half["elapsed"],
    }
    counts = {"Steps": f"{half['steps']:.0f}", "Saves": f"{half['saves']:.0f}"}
    return {name: f"{100 * share:.2f} %" for name, share in shares.items()} | counts


def mean_of_ranks(ranks: list[Figures]) -> Figures:
    return {name: sum(figures[name] for figures in ranks) / len(ranks) for name in ranks[0]}


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--seconds", type=float, default=SECONDS, help="how long to train with State")
    parser.add_argument("--parallel", choices=("ddp", "fsdp2"), default="ddp", help="the model's wrapper")
    parser.add_argument("--nodes", type=int, choices=(1, 2), default=1, help="with 2, FSDP2's shards are mirrored")
    parser.add_argument("--cores", type=int, default=RANKS, help="how many cores the ranks share")
    options = parser.parse_args()
    cores = sorted(os.sched_getaffinity(0))[-options.cores :]

    cluster = LocalCluster(nodes=options.nodes, cpus=RANKS // options.nodes, fast_health_checks=False)
    with cluster, tempfile.TemporaryDirectory() as directory:
        result = raylaunch.run(
            train,
            args=(Path(directory),),
            kwargs={"parallel": options.parallel, "seconds": options.seconds, "cores": cores},
            num_workers=RANKS,
            isolation="process",
            max_restarts=0,
        )

    periods = zip(*(result[rank] for rank in range(RANKS)), strict=True)
    baseline, *halves = (mean_of_ranks(list(ranks)) for ranks in periods)
    first, second = (describe(half, baseline=baseline) for half in halves)
    print("| | First half | Second half |\n|---|---|---|")
    for name in first:
        print(f"| {name} | {first[name]} | {second[name]} |")


if __name__ == "__main__":
    main()
