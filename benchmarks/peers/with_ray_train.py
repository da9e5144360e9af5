"""Ray Train v2: `TorchTrainer.fit()`, without checkpoints and reports, so that it stores nothing.

It has its default settings, except for RAY_TRAIN_WORKER_GROUP_START_TIMEOUT_S (`benchmarks.scenarios`).
"""

from __future__ import annotations

import sys
import time
from typing import Any

from ray.train import FailureConfig, RunConfig, ScalingConfig
from ray.train.torch import TorchConfig, TorchTrainer

from benchmarks.peers import MAX_RESTARTS, Order
from benchmarks.peers.cluster import cluster_for


def train_loop(config: dict[str, Any]) -> None:
    Order.load(config["folder"]).train()


def main(folder: str) -> None:
    order = Order.load(folder)
    trainer = TorchTrainer(
        train_loop,
        train_loop_config={"folder": folder},
        torch_config=TorchConfig(backend="gloo"),
        scaling_config=ScalingConfig(num_workers=(order.per_node, order.ranks)),
        run_config=RunConfig(
            name="bench", storage_path=folder, failure_config=FailureConfig(max_failures=MAX_RESTARTS)
        ),
    )
    with cluster_for(order) as victim:
        order.tell("armed", {"victim": victim, "pids": None})
        order.tell("called", time.monotonic())
        trainer.fit()


if __name__ == "__main__":
    main(sys.argv[1])
