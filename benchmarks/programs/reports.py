"""Calls `ray.train.report` in a tight loop, under either `TorchTrainer`, and writes the mean duration of a call."""

import time

import ray.train

from benchmarks.programs.train_ddp import write

#: Ray Train's queue accepts the first reports at once.
WARMUP_REPORTS = 3
REPORTS = 10


def train(folder: str) -> None:
    for _ in range(WARMUP_REPORTS):
        ray.train.report({"loss": 0.5})

    started_at = time.monotonic()
    for _ in range(REPORTS):
        ray.train.report({"loss": 0.5})
    write(f"{folder}/report.json", (time.monotonic() - started_at) / REPORTS)
