"""Record times inside raylaunch's code for `recovery_path.py`, without changes to raylaunch.

Workers import this module because it is in `preload`; the import installs their clocks. As a program, it starts the run
that is measured: `python -m benchmarks.probes FOLDER`.
"""

from __future__ import annotations

import functools
import os
import sys
import threading
import time
from collections.abc import Callable, Sequence
from typing import Any

from benchmarks.peers import Order, write

#: In a worker: the time of each step, by `time.monotonic()`. In the driver: (step, number of the event, time).
TIMES: dict[str, float] = {}
DRIVER: list[tuple[str, int, float]] = []


def ranks(folder: str) -> None:
    """Do one all-reduce, write the recorded times, and continue with `work.idle`. This is the run's train_fn."""
    TIMES["train_fn called"] = time.monotonic()
    import torch
    import torch.distributed as dist

    from benchmarks.work import idle

    dist.all_reduce(torch.ones(1))
    TIMES["first all-reduce done"] = time.monotonic()
    write(os.path.join(folder, f"path-{os.getpid()}.json"), TIMES)
    idle(folder)


def clock(owner: Any, name: str, before: str = "", after: str = "") -> None:
    """Make a function record the times when it is called and when it returns."""
    function: Callable[..., Any] = getattr(owner, name)

    @functools.wraps(function)
    def timed(*args: Any, **kwargs: Any) -> Any:
        if before:
            TIMES[before] = time.monotonic()
        try:
            return function(*args, **kwargs)
        finally:
            if after:
                TIMES[after] = time.monotonic()

    setattr(owner, name, timed)


def set_clocks_in_worker() -> None:
    from raylaunch.protocol import env
    from raylaunch.rank import function_rank, process_group

    clock(env, "rank_env", before="message arrived")
    clock(function_rank, "load", after="function unpacked")
    clock(process_group, "join", after="process group formed")


def set_clocks_in_driver() -> None:
    from raylaunch.coordinator.events import Event
    from raylaunch.coordinator.journal import Journal
    from raylaunch.driver.nodes import Nodes

    record, send = Journal.record, Nodes.send

    def timed_record(self: Journal, first: int, items: Sequence[Any]) -> None:
        what = "event" if any(isinstance(item, Event) for item in items) else "decision"
        DRIVER.extend((what, seq, time.monotonic()) for seq in range(first, first + len(items)))
        record(self, first, items)

    def timed_send(self: Nodes, node: str, commands: Sequence[Any], *arguments: Any) -> None:
        DRIVER.append(("send", len(commands), time.monotonic()))
        send(self, node, commands, *arguments)

    Journal.record, Nodes.send = timed_record, timed_send  # type: ignore[method-assign, assignment]


def main(folder: str) -> None:
    import raylaunch
    from benchmarks.peers.cluster import cluster_for
    from benchmarks.peers.with_raylaunch import RUN_ID, tell_when_armed

    order = Order.load(folder)
    set_clocks_in_driver()
    with cluster_for(order) as victim:
        threading.Thread(target=tell_when_armed, args=(order, True, victim), daemon=True).start()
        raylaunch.run(
            ranks,
            args=(folder,),
            num_workers=order.workers[1],
            max_restarts=order.restarts,
            preload=("torch", "benchmarks.probes"),
            run_id=RUN_ID,
            log_dir=folder,
        )
        order.tell("driver", DRIVER)


if __name__ == "__main__":
    # Run the imported module, not __main__: its functions are then pickled by name, and use the workers' clocks.
    from benchmarks import probes  # noqa: PLW0406

    probes.main(sys.argv[1])
elif "raylaunch.rank.function_rank" in sys.modules:  # the forkserver of a run
    set_clocks_in_worker()
