"""Measures a save of the set of trained rows, halfway through an epoch of a billion rows.

    python -m benchmarks.trained_rows

The set is filled directly, because reading the rows would take hours. Each step then takes a snapshot.
"""

import array
import statistics
import time

import numpy as np
import ray.data
import torch
from pyroaring import BitMap64

import raylaunch
from raylaunch._client import connect

ROWS = 1_000_000_000
ROWS_PER_FILE = 1_000_000
#: The number of rows between two saves.
BATCH_SIZE = 100_000
SAVES = 8


def half_of_the_ids(*, shuffles_rows: bool) -> BitMap64:
    generator = np.random.default_rng(0)
    ids = BitMap64()
    # The lower ids belong to the rows that the benchmark really reads.
    for start in range(ROWS_PER_FILE, ROWS + ROWS_PER_FILE, ROWS_PER_FILE):
        if shuffles_rows:
            chosen = start + np.flatnonzero(generator.integers(2, size=ROWS_PER_FILE, dtype=bool))
            ids.update(array.array("Q", chosen.tobytes()))
        elif generator.integers(2):
            ids.add_range(start, start + ROWS_PER_FILE)
    return ids


def measure() -> None:
    shard = raylaunch.get_context().get_dataset_shard("train")
    for title, shuffles_rows in (("shuffled files", False), ("a global shuffle", True)):
        ids = half_of_the_ids(shuffles_rows=shuffles_rows)
        with raylaunch.State({"weights": torch.zeros(1)}, overhead="every_step") as state:
            loader = state.loader(shard, global_batch_size=BATCH_SIZE, id_column="id")
            loader._source._trained_ids = ids  # type: ignore[union-attr]  # noqa: SLF001
            times = [time.monotonic() for _ in zip(state.steps(SAVES), loader.endless(), strict=False)]
        seconds = statistics.median(np.diff(times))
        print(f"{title}: {len(ids):,} ids take {len(ids.serialize()) / 1e6:.1f} MB, and a snapshot {seconds:.3f} s")


if __name__ == "__main__":
    connect(num_workers=1)
    raylaunch.run(measure, datasets={"train": ray.data.range(ROWS_PER_FILE).materialize()}, num_workers=1, spares=0)
