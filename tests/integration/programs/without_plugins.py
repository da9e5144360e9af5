"""The driver of test_without_plugins.py. Its working directory has the copy of the package without plugins."""

from __future__ import annotations

import time
from pathlib import Path

import raylaunch
from raylaunch.testing import LocalCluster
from tests.integration.programs.steps import any_rank, record_step, wait_for_steps


def train(folder: Path) -> tuple[float, str]:
    """Fit a weight to the value 3 until the file `enough` exists. Return the weight, and the package's location."""
    import torch
    import torch.distributed as dist

    context = raylaunch.get_context()
    checkpoint = folder / "checkpoint.pt"
    step, weight = torch.load(checkpoint) if checkpoint.exists() else (0, torch.zeros(1))
    while context.between_steps(step) and not any_rank((folder / "enough").exists()):
        gradient = weight - 3
        dist.all_reduce(gradient)
        weight -= 0.5 * gradient / context.world_size
        step += 1
        if context.rank == 0:
            unfinished = folder / f"unfinished-{context.generation}.pt"
            torch.save((step, weight), unfinished)
            unfinished.replace(checkpoint)
        record_step(folder, step)
        time.sleep(0.02)
    return weight.item(), raylaunch.__file__


def main(folder: Path) -> None:
    assert folder in Path(raylaunch.__file__).parents
    with LocalCluster(nodes=1, cpus=1) as cluster:
        timeouts = raylaunch.Timeouts(min_generation_age=0)
        run = cluster.start_run(train, args=(folder,), num_workers=(1, 2), spares=0, timeouts=timeouts)
        wait_for_steps(run, folder, ranks=1, steps=5)

        cluster.kill_worker(run, rank=0)
        run.running(generation=2)
        wait_for_steps(run, folder, ranks=1, steps=5)

        added = cluster.add_node()
        wait_for_steps(run, folder, ranks=2, steps=5)

        cluster.kill_node(added)
        wait_for_steps(run, folder, ranks=1, steps=5)

        (folder / "enough").touch()
        result = run.result()

    assert result.world_size == 1
    assert result.restart_count == 2
    for weight, location in result:
        assert abs(weight - 3) < 1e-4
        assert folder in Path(location).parents


if __name__ == "__main__":
    main(Path.cwd())
