"""The function under `raylaunch.run`, with its default settings: Ray actors, and one spare for each rank."""

from __future__ import annotations

import contextlib
import sys
import threading
import time
from typing import Any

import ray

import raylaunch
from benchmarks.peers import MAX_RESTARTS, Order
from benchmarks.peers.cluster import cluster_for
from raylaunch._internal.core.coordinator.actor import NAMESPACE, actor_name

RUN_ID = "bench"
#: How often the coordinator is asked for the number of spares, in seconds. Each call costs it some time.
POLL_INTERVAL = 0.3


def main(folder: str) -> None:
    order = Order.load(folder)
    with cluster_for(order) as victim:
        threading.Thread(target=tell_when_armed, args=(order, victim), daemon=True).start()
        order.tell("called", time.monotonic())
        raylaunch.run(
            order.train,
            num_workers=(order.per_node, order.ranks),
            max_restarts=MAX_RESTARTS,
            run_id=RUN_ID,
            log_dir=folder,
        )


def tell_when_armed(order: Order, victim: int | None) -> None:
    """Write the ranks' pids whenever each rank has a warm spare."""
    told: list[int] = []
    while True:
        time.sleep(POLL_INTERVAL)
        with contextlib.suppress(Exception):  # the coordinator has not started yet, or has ended
            status = status_of(RUN_ID)
            pids = sorted(member.process.pid for member in status.members.values())
            ready = status.phase == "running" and status.ready_spares >= len(pids)
            if ready and pids != told:
                here = ray.get_runtime_context().get_node_id()
                there = [member.process.pid for member in status.members.values() if member.node != here]
                order.tell("armed", {"victim": victim, "pids": pids, "there": there})
                told = pids


def status_of(run_id: str) -> Any:
    return ray.get(ray.get_actor(actor_name(run_id), namespace=NAMESPACE).status.remote(), timeout=10)


if __name__ == "__main__":
    main(sys.argv[1])
