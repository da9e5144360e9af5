"""`raylaunch run --standalone`, which first starts a Ray cluster of its own."""

from __future__ import annotations

import subprocess
import sys
import time

from benchmarks.peers import Order
from benchmarks.quiet import wait_until_quiet


def main(folder: str) -> int:
    order = Order.load(folder)
    line = [sys.executable, "-m", "raylaunch", "run", "--standalone", f"--log-dir={folder}"]
    line += [f"--nproc-per-node={order.workers[1]}", *order.command]
    wait_until_quiet()
    order.tell("called", time.monotonic())
    return subprocess.call(line)


if __name__ == "__main__":
    sys.exit(main(sys.argv[1]))
