"""raylaunch: `raylaunch.run`. Options: `spares`, `isolation`, `grow`."""

from __future__ import annotations

import contextlib
import os
import sys
import threading
import time
from typing import Any

import ray

import raylaunch
from benchmarks.peers import Order
from benchmarks.peers.cluster import cluster_for
from benchmarks.work import TASKS
from raylaunch.core.coordinator.actor import NAMESPACE, actor_name

RUN_ID = "bench"
#: How often the coordinator is asked for the number of spares, in seconds. Each call costs it some time.
POLL_INTERVAL = 0.3


def main(folder: str) -> Any:
    order = Order.load(folder)
    spares: Any = order.options["spares"]
    with cluster_for(order) as victim:
        watch = threading.Thread(target=tell_when_armed, args=(order, spares != 0, victim), daemon=True)
        watch.start()
        if "grow" in order.options:
            occupy_a_node(order)
        order.tell("called", time.monotonic())
        return raylaunch.run(
            TASKS[order.task],
            args=(folder,),
            isolation=order.options.get("isolation", "actor"),
            num_workers=order.workers if order.workers[0] < order.workers[1] else order.workers[1],
            max_restarts=order.restarts,
            spares=spares,
            timeouts=raylaunch.Timeouts(min_generation_age=0),
            run_id=RUN_ID,
            log_dir=folder,
        )


def occupy_a_node(order: Order) -> None:
    """Reserve all CPUs of one node, as another job would, until the file `go` exists."""
    group = ray.util.placement_group([{"CPU": order.per_node}])
    ray.get(group.ready())

    def free() -> None:
        while not os.path.exists(os.path.join(order.folder, "go")):
            time.sleep(POLL_INTERVAL)
        order.tell("freed", time.monotonic())
        ray.util.remove_placement_group(group)

    threading.Thread(target=free, daemon=True).start()


def tell_when_armed(order: Order, spares: bool, victim: int | None) -> None:
    """Write the ranks' pids whenever the run is ready for a kill: with spares, one for each rank must be warm."""
    told: list[int] = []
    while True:
        time.sleep(POLL_INTERVAL)
        with contextlib.suppress(Exception):  # the coordinator has not started yet, or has ended
            status = status_of(RUN_ID)
            pids = sorted(member.process.pid for member in status.members.values())
            ready = status.phase == "running" and (not spares or status.ready_spares >= len(pids))
            if ready and pids != told:
                here = ray.get_runtime_context().get_node_id()
                there = [member.process.pid for member in status.members.values() if member.node != here]
                order.tell("armed", {"victim": victim, "pids": pids, "there": there})
                told = pids


def status_of(run_id: str) -> Any:
    return ray.get(ray.get_actor(actor_name(run_id), namespace=NAMESPACE).status.remote(), timeout=10)


if __name__ == "__main__":
    main(sys.argv[1])
