"""Simulate a day of training in a few minutes, on a local Ray cluster: `python examples/hangs_and_drains.py`.

A node joins, a rank hangs, a node is drained, and another node keeps failing. The run continues each time. At the end,
the example checks that no step was repeated after a planned change, that is, after growth or a drain.
"""

from __future__ import annotations

import itertools
import logging
import tempfile
import time
from pathlib import Path

import torch
import torch.distributed as dist

import raylaunch
from raylaunch import Timeouts
from raylaunch.testing import BackgroundRun, LocalCluster

#: The timeout of each wait, in seconds.
TIMEOUT = 120.0


def train(directory: Path) -> int:
    """Train until `main` creates the file "evening", and return the number of finished steps."""
    context = raylaunch.get_context()
    weights = torch.nn.Parameter(torch.zeros(1))
    optimizer = torch.optim.SGD([weights], lr=0.1)

    with raylaunch.State({"weights": weights, "optimizer": optimizer}, overhead="every_step") as state:
        for step in state.steps(10**9):
            simulate_faults(context, directory)

            # The gradient doubles as a stop flag, so that all ranks leave the loop at the same step.
            is_evening = (directory / "evening").exists()
            weights.grad = torch.tensor([float(is_evening)])
            dist.all_reduce(weights.grad)
            if weights.grad.item():
                break

            optimizer.step()
            with (directory / f"steps-{context.rank}").open("a") as log:
                log.write(f"{context.generation} {step + 1}\n")
            time.sleep(0.01)
    return state.step


def simulate_faults(context: raylaunch.Context, directory: Path) -> None:
    """Hang or fail, if `main` has requested that fault by creating a file."""
    hang = directory / "hang"
    if context.rank == 1 and hang.exists():
        hang.unlink()
        time.sleep(1000)
    if (directory / "bad").exists() and context.node_rank == 1:
        raise RuntimeError("this node computes wrong products")


def main() -> None:
    logging.basicConfig(format="%(asctime)s  %(message)s", datefmt="%H:%M:%S")
    directory = Path(tempfile.mkdtemp(prefix="raylaunch-day-"))
    with LocalCluster(nodes=1, cpus=2) as cluster:
        run = cluster.start_run(
            train,
            args=(directory,),
            num_workers=(2, 4),
            max_restarts=-1,
            spares=0,
            timeouts=Timeouts(hang=2.0, min_generation_age=0, last_call=0),
            log_dir=directory / "logs",
        )
        run.running()

        narrate("08:00  a node joins")
        added_node = cluster.add_node()
        wait_for_step(cluster, run, directory, world_size=4)

        narrate("11:00  a rank hangs")
        hung_generation = cluster.status(run).generation
        (directory / "hang").touch()
        run.running(generation=hung_generation + 1, timeout=TIMEOUT)
        wait_for_step(cluster, run, directory, world_size=4)

        narrate("14:00  the node is drained")
        cluster.drain_node(added_node, deadline_seconds=60)
        wait_for_step(cluster, run, directory, world_size=2)

        narrate("17:00  another node joins, which is broken")
        cluster.add_node()
        wait_for_step(cluster, run, directory, world_size=4)
        (directory / "bad").touch()
        wait_for_step(cluster, run, directory, world_size=2)

        narrate("20:00  the day is over")
        (directory / "evening").touch()
        result = run.result()

    check_result(directory, result)


def wait_for_step(cluster: LocalCluster, run: BackgroundRun, directory: Path, *, world_size: int) -> None:
    """Wait until the run is training with the given number of ranks.

    The next fault must wait for a step, because a run gives up a new size that fails before its first step.
    """

    def is_training() -> bool:
        status = cluster.status(run)
        if not status.is_running or status.world_size != world_size:
            return False
        step_log = directory / "steps-0"
        lines = step_log.read_text().splitlines() if step_log.exists() else []
        # A rank writes its line before the step has ended, so only the second line proves a finished step.
        return sum(line.startswith(f"{status.generation} ") for line in lines) >= 2

    run.wait_until(is_training, f"step with {world_size} ranks", timeout=TIMEOUT)


def narrate(text: str) -> None:
    print(f"\n{text}", flush=True)


def count_repeated_steps(step_log: Path) -> dict[int, int]:
    """Return how many steps each generation repeated. Each line of the log contains a generation and a step."""
    repeated_steps = {}
    for previous_line, line in itertools.pairwise(step_log.read_text().splitlines()):
        previous_generation, previous_step = map(int, previous_line.split())
        generation, step = map(int, line.split())
        if generation != previous_generation:
            repeated_steps[generation] = previous_step + 1 - step
    return repeated_steps


def check_result(directory: Path, result: raylaunch.RunResult) -> None:
    """Print the lost steps. Check that planned changes lost no step, and that only the simulated faults occurred."""
    generations_after_failures = {recovery.generation for recovery in result.recoveries}
    lost_to_failures = 0
    lost_to_planned_changes = 0
    for generation, count in count_repeated_steps(directory / "steps-0").items():
        if generation in generations_after_failures:
            lost_to_failures += count
        else:
            lost_to_planned_changes += count

    print(f"\n{result[0]} steps, {len(result.recoveries)} recoveries, {lost_to_failures} steps lost to failures")
    for recovery in result.recoveries:
        summary = recovery.cause.splitlines()[0]
        print(f"  {recovery.total_seconds:5.2f} s  {summary[:150]}")
    print(f"{lost_to_planned_changes} steps lost to planned changes")

    assert lost_to_planned_changes == 0
    expected_causes = ("all ranks idle", "wrong products")
    for recovery in result.recoveries:
        assert any(cause in recovery.cause for cause in expected_causes)
    # The broken node must have been excluded from the run.
    assert "the node is excluded" in Path(result.journal).read_text()


if __name__ == "__main__":
    main()
