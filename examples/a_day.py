"""Show a day of training in half a minute, on a Ray cluster on this machine: `python examples/a_day.py`.

The run grows, a rank hangs, a node is drained, and another node keeps failing. The run recovers each time. At the end,
the example checks that planned changes have cost no step.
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

#: The limit for each wait, in seconds.
PATIENCE = 120.0


def train(folder: Path) -> int:
    """Train until the day is over. Each rank logs its steps. Return the number of finished steps."""
    context = raylaunch.get_context()
    weights = torch.nn.Parameter(torch.zeros(1))
    optimizer = torch.optim.SGD([weights], lr=0.1)
    # With overhead=1, a snapshot is taken after every step.
    with raylaunch.State({"weights": weights, "optimizer": optimizer}, overhead=1) as state:
        for step in state.steps(10**9):
            in_trouble(context, folder)
            weights.grad = torch.tensor([float((folder / "evening").exists())])
            dist.all_reduce(weights.grad)
            if weights.grad.item():
                break
            optimizer.step()
            with (folder / f"steps-{context.rank}").open("a") as log:
                log.write(f"{context.generation} {step + 1}\n")
            time.sleep(0.01)
    return state.step


def in_trouble(context: raylaunch.Context, folder: Path) -> None:
    """Simulate the trouble that `main` requests by creating files: a rank that hangs, and a node that fails."""
    hang = folder / "hang"
    if context.rank == 1 and hang.exists():
        hang.unlink()
        time.sleep(1000)
    if (folder / "bad").exists() and context.node_rank == 1:
        raise RuntimeError("this node computes wrong products")


def main() -> None:
    logging.basicConfig(format="%(asctime)s  %(message)s", datefmt="%H:%M:%S")
    folder = Path(tempfile.mkdtemp(prefix="raylaunch-day-"))
    with LocalCluster(nodes=1, cpus=2) as cluster:
        run = cluster.start_run(
            train,
            args=(folder,),
            num_workers=(2, 4),
            max_restarts=-1,
            spares=0,
            timeouts=Timeouts(hang=2.0, min_generation_age=0, last_call=0),
            log_dir=folder / "logs",
        )
        run.running()
        say("08:00  a node joins")
        first = cluster.add_node()
        wait_for(cluster, run, 4)
        say("11:00  a rank hangs")
        (folder / "hang").touch()
        run.wait_until(lambda: not (folder / "hang").exists(), "the hanging rank", seconds=PATIENCE)
        run.running(generation=cluster.status(run).generation + 1, seconds=PATIENCE)
        say("14:00  the node is drained")
        cluster.drain_node(first, seconds=60)
        wait_for(cluster, run, 2)
        say("17:00  another node joins, which is broken")
        cluster.add_node()
        wait_for(cluster, run, 4)
        (folder / "bad").touch()
        wait_for(cluster, run, 2)
        say("20:00  the day is over")
        (folder / "evening").touch()
        result = run.result()
    check(folder, result)


def wait_for(cluster: LocalCluster, run: BackgroundRun, ranks: int) -> None:
    """Wait until this number of ranks is training."""

    def there() -> bool:
        status = cluster.status(run)
        return status.phase == "running" and len(status.members) == ranks

    run.wait_until(there, f"{ranks} ranks that train", seconds=PATIENCE)


def say(text: str) -> None:
    print(f"\n{text}", flush=True)


def check(folder: Path, result: raylaunch.RunResult) -> None:
    """Print what was lost. Fail if a planned change has cost a step, or if anything else has failed."""
    made = [tuple(map(int, line.split())) for line in (folder / "steps-0").read_text().splitlines()]
    after_failures = {recovery.generation for recovery in result.recoveries}
    lost = {"failures": 0, "planned changes": 0}
    for (generation, step), (following, resumed) in itertools.pairwise(made):
        if following != generation:
            lost["failures" if following in after_failures else "planned changes"] += step + 1 - resumed
    print(f"\n{result[0]} steps, {len(result.recoveries)} recoveries; repeated after them: {lost['failures']} steps")
    for recovery in result.recoveries:
        print(f"  {recovery.seconds:5.2f} s  {recovery.cause.splitlines()[0][:150]}")
    print(f"{lost['planned changes']} steps lost to planned changes")
    assert not lost["planned changes"]
    intended = ("nothing has moved", "wrong products")
    assert all(any(words in recovery.cause for words in intended) for recovery in result.recoveries)
    assert "it is excluded" in Path(result.journal).read_text()  # the broken node


if __name__ == "__main__":
    main()
