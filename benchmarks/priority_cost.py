"""Measures the time that the ranks' priority adds to a launch on an existing cluster.

    python -m benchmarks.priority_cost --rounds 5

raylaunch sets the priority through a runtime_env, unless the cluster's node already has `RAY_worker_niceness`. Each
round launches a function on a new cluster of each kind.
"""

import argparse
import statistics
import time

import psutil
import ray

import raylaunch
from benchmarks.quiet import wait_until_quiet
from raylaunch._internal.core.system import own_ray

RANKS = 2
CLUSTERS = {"Ray's defaults": {}, "RAY_worker_niceness=0": {"RAY_worker_niceness": "0"}}


def cpu_seconds(driver_pid: int) -> float:
    """Return the CPU time that the driver and its cluster have used."""
    driver = psutil.Process(driver_pid)
    return sum(sum(process.cpu_times()[:4]) for process in [driver, *driver.children(recursive=True)])


def measure(variables: dict[str, str]) -> tuple[float, float]:
    """Return the duration and the CPU time of a launch, which ends when all ranks have entered the function."""
    driver_pid = psutil.Process().pid
    with own_ray.starting(variables):
        ray.init(address="local", num_cpus=RANKS, **own_ray.HEAD_OPTIONS)
    try:
        wait_until_quiet()
        cpu_before = cpu_seconds(driver_pid)
        started_at = time.monotonic()
        result = raylaunch.run(lambda: (time.monotonic(), cpu_seconds(driver_pid)), num_workers=RANKS, spares=0)
    finally:
        ray.shutdown()
    entered_at, cpu_after = max(result)
    return entered_at - started_at, cpu_after - cpu_before


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--rounds", type=int, default=5)
    rounds = parser.parse_args().rounds
    measure({})  # The first launch also imports modules in the driver.
    samples: dict[str, list[tuple[float, float]]] = {title: [] for title in CLUSTERS}
    for number in range(rounds):
        for title in sorted(CLUSTERS, reverse=number % 2 == 1):
            duration, cpu_time = measure(CLUSTERS[title])
            print(f"round {number + 1}, {title}: duration {duration:.1f} s, CPU time {cpu_time:.1f} s", flush=True)
            samples[title].append((duration, cpu_time))
    for title, launches in samples.items():
        for name, values in zip(("duration", "CPU time"), zip(*launches, strict=True), strict=True):
            print(f"{title}: {name} {statistics.median(values):.1f} s ({min(values):.1f} to {max(values):.1f})")


if __name__ == "__main__":
    main()
