"""The Ray cluster for an order. It has Ray's default settings, and is the same for every peer that runs on Ray."""

from __future__ import annotations

import contextlib
import threading
from collections.abc import Iterator
from typing import Any

import ray
from ray.cluster_utils import Cluster

from benchmarks.peers import SHARDS, Order
from benchmarks.quiet import wait_until_quiet
from raylaunch._internal.core.system import own_ray


@contextlib.contextmanager
def cluster_for(order: Order) -> Iterator[int | None]:
    """Start a cluster, and connect this process to its first node. Yields the pid of the second node's raylet."""
    # The head contacts no outside address. Health checks have Ray's defaults: a node is dead after about 15 s.
    reading_cpus = 1 if order.program == SHARDS else 0
    size: dict[str, Any] = {
        "num_cpus": order.per_node + reading_cpus,
        "num_gpus": order.per_node if order.use_gpu else 0,
    }
    cluster = Cluster(initialize_head=True, head_node_args={**size, **own_ray.HEAD_OPTIONS})
    try:
        others = [cluster.add_node(**size) for _ in range(order.nodes - 1)]
        ray.init(address=cluster.address, log_to_driver=False)
        raylets = [node.all_processes["raylet"][0].process for node in others]
        for raylet in raylets:
            # Reap a killed raylet, which is a child of this process: Ray's workers check whether their parent still
            # exists.
            threading.Thread(target=raylet.wait, daemon=True).start()
        wait_until_quiet()
        yield raylets[0].pid if raylets else None
    finally:
        ray.shutdown()
        cluster.shutdown()
