"""`make soak`: simulates new schedules on all cores, a million by default.

Prints what went wrong and the faults that cause it, and returns 1 if anything did.
"""

from __future__ import annotations

import gc
import sys
import time
from multiprocessing import get_context

from tests.simulator.simulation import SimulationFailed, simulate

COUNT = int(sys.argv[1]) if len(sys.argv) > 1 else 1_000_000
#: How many schedules a process simulates at a time.
CHUNK = 100
#: How many failures are shrunk, which takes many simulations each.
SHOWN = 10


def failing(first: int) -> list[int]:
    """Return the seeds of one chunk whose simulation fails."""
    found = []
    for seed in range(first, first + CHUNK):
        try:
            simulate(seed, shrink=False)
        except SimulationFailed:
            found.append(seed)
    gc.collect()
    return found


def main() -> int:
    """Simulate all chunks."""
    first, started = int(time.time()) * 1_000_000, time.monotonic()  # other seeds each time
    found: list[int] = []
    # Without garbage collection during a schedule, a core simulates 15 % more of them.
    with get_context("fork").Pool(initializer=gc.disable) as pool:
        for done, seeds in enumerate(pool.imap_unordered(failing, range(first, first + COUNT, CHUNK)), 1):
            found += seeds
            if done % 100 == 0 or seeds:
                print(f"{done * CHUNK} schedules, {time.monotonic() - started:.0f} s, failed: {found}", flush=True)
    for seed in found[:SHOWN]:
        try:
            simulate(seed)
        except SimulationFailed as failed:
            print(f"\n{failed}")
    print(f"{COUNT} schedules from {first} on: {len(found)} failed")
    return int(bool(found))


if __name__ == "__main__":
    sys.exit(main())
