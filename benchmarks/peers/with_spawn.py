"""A program that starts its own ranks, with `raylaunch.run` or with `mp.spawn`. No Ray cluster is running."""

from __future__ import annotations

import os
import sys
import time

from benchmarks.peers import PROGRAMS, Order
from benchmarks.quiet import wait_until_quiet


def main(folder: str) -> None:
    order = Order.load(folder)
    wait_until_quiet()
    order.tell("called", time.monotonic())
    os.execv(sys.executable, [sys.executable, os.path.join(PROGRAMS, "linear.py"), folder, order.launcher])


if __name__ == "__main__":
    main(sys.argv[1])
