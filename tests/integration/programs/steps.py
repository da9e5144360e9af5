"""Training functions that tests share: all ranks step together until a file exists."""

from __future__ import annotations

import time
from pathlib import Path
from typing import TYPE_CHECKING

import raylaunch

if TYPE_CHECKING:
    from raylaunch._internal.core.coordinator.actor import Status
    from raylaunch.testing import BackgroundRun


def any_rank(mine: bool) -> bool:
    """Return whether it holds on any rank; this takes one all-reduce."""
    import torch
    import torch.distributed as dist

    flag = torch.tensor([float(mine)])
    dist.all_reduce(flag)
    return bool(flag.item())


def step_until(enough: Path, steps: Path | None = None) -> tuple[int, int, int]:
    """Step until the file `enough` exists; return (rank, world size, generation).

    With `steps`, each rank appends a line for each step to its own file there: generation, rank, step, time.
    """
    context = raylaunch.get_context()
    step = 0
    log = (steps / f"{context.generation}-{context.rank}").open("a", buffering=1) if steps else None
    while not any_rank(enough.exists()):
        step += 1
        if log:
            log.write(f"{context.generation} {context.rank} {step} {time.monotonic()}\n")
        time.sleep(0.005)
    return context.rank, context.world_size, context.generation


def wait_for_file(path: Path) -> None:
    """Wait until `path` exists. This needs no process group, and less CPU time than `step_until`."""
    while not path.exists():
        time.sleep(0.02)


def step_and_save_until(enough: Path) -> int:
    """Step until the file `enough` exists, and save before each planned change. Return the number of steps.

    The checkpoint and the record for `steps_made` are in the same folder as `enough`.
    """
    context = raylaunch.get_context()
    checkpoint = enough.with_name("checkpoint")
    step = int(checkpoint.read_text()) if checkpoint.exists() else 0

    def save() -> None:
        if context.rank == 0:
            checkpoint.write_text(str(step))

    while context.between_steps(step, save=save) and not any_rank(enough.exists()):
        time.sleep(0.02)
        step += 1
        record_step(enough.parent, step)
    return step


def record_step(folder: Path, step: int) -> None:
    """Record a step for `steps_made`. This does nothing on other ranks than rank 0."""
    context = raylaunch.get_context()
    if context.rank == 0:
        with (folder / "steps").open("a") as file:
            file.write(f"{context.generation} {step}\n")


def steps_made(folder: Path, *, since_generation: int = 1) -> list[int]:
    """Return the steps that were recorded in `folder`, in their order."""
    path = folder / "steps"
    text = path.read_text() if path.exists() else ""
    records = [line.split() for line in text.splitlines(keepends=True) if line.endswith("\n")]
    return [int(step) for generation, step in records if int(generation) >= since_generation]


def wait_for_steps(run: BackgroundRun, folder: Path, *, ranks: int, steps: int = 1) -> Status:
    """Wait until a generation of `ranks` ranks has recorded `steps` steps in `folder`, and return the run's status."""

    def status_if_training() -> Status | None:
        summary = run.running()
        status = getattr(summary, "_details", summary)  # The harness's `Run` already returns the details.
        made = steps_made(folder, since_generation=status.generation)
        return status if len(status.members) == ranks and len(made) >= steps else None

    return run.wait_until(status_if_training, f"{steps} steps of {ranks} ranks")


def wait_for_more_steps(run: BackgroundRun, steps: Path, *, generation: int) -> None:
    """Wait until rank 0 of `step_until` has logged 20 more steps. This works without a coordinator that answers."""
    log = steps / f"{generation}-0"
    run.wait_until(log.exists, f"a log of generation {generation}")
    before = log.read_text().count("\n")
    run.wait_until(lambda: log.read_text().count("\n") >= before + 20, f"progress in generation {generation}")
