"""`raylaunch run --standalone`, which first starts a Ray cluster of its own."""

from __future__ import annotations

import os
import sys
import time

from benchmarks.peers import Order
from benchmarks.quiet import wait_until_quiet

#: A launcher in which raylaunch and Ray count this many cores. The other processes still see the real cores.
WITH_SIMULATED_CORES = """
import os, sys
from raylaunch.core.system import linux
os.cpu_count = linux.usable_cpus = lambda: {cores}
from raylaunch.cli import main
sys.exit(main(sys.argv[1:]))
"""


def main(folder: str) -> None:
    order = Order.load(folder)
    cores = order.options.get("cores")
    launcher = ["-m", "raylaunch"] if cores is None else ["-c", WITH_SIMULATED_CORES.format(cores=cores)]
    line = [sys.executable, *launcher, "run", "--standalone", f"--log-dir={folder}"]
    line += [f"--max-restarts={order.restarts}", f"--nproc-per-node={order.workers[1]}", *order.command]
    wait_until_quiet()
    order.tell("called", time.monotonic())
    os.execv(sys.executable, line)


if __name__ == "__main__":
    main(sys.argv[1])
