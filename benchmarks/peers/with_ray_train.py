"""One program for Ray Train v2, under Ray's `TorchTrainer` or under raylaunch's.

Both trainers have their default settings, except for the variables in `benchmarks.scenarios`.
"""

from __future__ import annotations

import contextlib
import importlib
import sys
import threading
import time
from typing import Any

import ray
import ray.data
from ray.train import FailureConfig, RunConfig, ScalingConfig

from benchmarks.peers import MAX_RESTARTS, OURS, SHARDS, Order
from benchmarks.peers.cluster import cluster_for
from raylaunch._internal.core.coordinator.actor import NAMESPACE, actor_name

RUN_ID = "bench"
#: How often the coordinator is asked for the number of spares, in seconds. Each call costs it some time.
POLL_INTERVAL = 0.3


def train_loop(config: dict[str, Any]) -> None:
    Order.load(config["folder"]).train()


def numbered_rows() -> Any:
    return ray.data.range(12_000, override_num_blocks=20)


def main(folder: str) -> None:
    order = Order.load(folder)
    module = importlib.import_module("raylaunch.train" if order.launcher == OURS else "ray.train.torch")
    trainer = module.TorchTrainer(
        train_loop,
        train_loop_config={"folder": folder},
        datasets={"train": numbered_rows} if order.program == SHARDS else None,
        scaling_config=ScalingConfig(num_workers=(order.per_node, order.ranks), use_gpu=order.use_gpu),
        run_config=RunConfig(
            name="bench", storage_path=folder, failure_config=FailureConfig(max_failures=MAX_RESTARTS)
        ),
    )
    with cluster_for(order) as victim:
        options = {}
        if order.launcher == OURS:
            options = {"run_id": RUN_ID, "log_dir": folder}  # The experiment waits for the spares of this run.
            threading.Thread(target=tell_when_armed, args=(order, victim), daemon=True).start()
        else:
            order.tell("armed", {"victim": victim, "pids": None})
        order.tell("called", time.monotonic())
        trainer.fit(**options)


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
