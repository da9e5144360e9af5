"""Measure what a large State costs, beside `dcp.save`, `dcp.load` and a plain copy.

    python -m benchmarks.large_state [--gb 1.4] [--tensors 400] [--parallel fsdp2]

Two ranks run on two nodes of a `LocalCluster`. The run loses a rank, then loses a node that is replaced, and finally
writes and loads checkpoints. The program prints a table, and fails if a restored value is wrong. README.md in this
folder explains the rows.

This file uses only raylaunch's public API, and imports no other benchmark, so it can also measure another checkout:

    PYTHONPATH=OTHER_CHECKOUT python benchmarks/large_state.py
"""

from __future__ import annotations

import argparse
import itertools
import json
import statistics
import tempfile
import time
from collections.abc import Callable, Iterator
from dataclasses import asdict, dataclass
from pathlib import Path
from typing import Any

import psutil
import torch
import torch.distributed as dist
import torch.distributed.checkpoint as dcp
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.fsdp import fully_shard
from torch.distributed.tensor import DTensor

import raylaunch
from raylaunch.testing import BackgroundRun, LocalCluster

RANKS = 2
#: AdamW adds these two moments and a step count to each parameter. All of them are in float32.
MOMENTS = ("exp_avg", "exp_avg_sq")
TENSORS_PER_PARAMETER = 4
BYTES_PER_WEIGHT = 12
#: The second dimension of every parameter (chosen).
COLUMNS = 256
#: The first snapshots aren't typical: one lacks the optimizer's state, and two allocate the buffers.
WARM_UP_SNAPSHOTS = 3
#: The number of snapshots and of plain copies from which a median is computed (chosen).
REPEATS = 3
#: The stalls after a restore are summed over each of these numbers of steps. The longer sum shows postponed stalls.
STEPS_AFTER_RESTORE = (3, 12)
#: The limit for a whole measurement, in seconds (chosen).
LIMIT_SECONDS = 900.0
ENDLESS = 10**9

#: The results by their titles, which end with the unit.
Figures = dict[str, float]


@dataclass(frozen=True)
class Workload:
    """The state and the steps. `main` describes the fields."""

    gb: float = 1.4
    tensors: int = 400
    parallel: str = "fsdp2"
    step_seconds: float = 0.5


@dataclass(frozen=True)
class Step:
    """The record that rank 0 writes when a step begins. Each cost is the maximum over the ranks."""

    generation: int
    number: int
    began_at: float
    #: How long this generation's `State(...)` took.
    restore_seconds: float
    #: The time that the loop spent in State before this step, and the training thread's CPU time in that period.
    stall_seconds: float
    cpu_seconds: float
    follows_snapshot: bool
    private_bytes: float


# -- the ranks -------------------------------------------------------------------------------------------------------


class Training:
    """A model and an optimizer whose values are known at every step.

    The first step gives each tensor its own values, and every step adds 1 to each tensor's first row. Nothing else
    writes the tensors, so a value that was restored wrongly remains wrong until `verify` finds it.
    """

    def __init__(self, workload: Workload) -> None:
        self._workload = workload
        count = max(1, workload.tensors // TENSORS_PER_PARAMETER)
        rows = max(RANKS, round(workload.gb * 1e9 / BYTES_PER_WEIGHT / count / COLUMNS))
        parameters = torch.nn.ParameterList(torch.zeros(rows, COLUMNS) for _ in range(count))
        model = torch.nn.Sequential(parameters)
        if workload.parallel == "fsdp2":
            self._model = fully_shard(model, mesh=init_device_mesh("cpu", (RANKS,)))
        else:
            self._model = torch.nn.parallel.DistributedDataParallel(model)
        self._optimizer = torch.optim.AdamW(self._model.parameters())
        self.entries = {"model": self._model, "optimizer": self._optimizer}

    def step(self, number: int) -> None:
        """Change every tensor, and sleep, as a host does while its GPU computes."""
        if number == 0:
            self._initialize()
        for tensor in self._local_tensors():
            tensor[0].add_(1)
        time.sleep(self._workload.step_seconds)
        self._optimizer.step()  # Without gradients, this changes nothing, but State sees a whole step.

    def verify(self, *, steps: int, after: str) -> None:
        """Raise `AssertionError` unless all parameters and moments have the values that this many steps give."""
        for index, tensor in enumerate(self._local_tensors()):
            expected = self._initial_values(index, like=tensor)
            expected[0].add_(steps)
            if not torch.equal(tensor, expected):
                raise AssertionError(f"tensor {index} has wrong values after {after}")

    def local_bytes(self) -> int:
        """Return the size of this rank's parameters and moments."""
        return sum(tensor.nbytes for tensor in self._local_tensors())

    def erase(self) -> None:
        """Set all parameters and moments to zero."""
        for tensor in self._local_tensors():
            tensor.zero_()

    def _initialize(self) -> None:
        for parameter in self._model.parameters():
            moments = {name: torch.empty_like(parameter) for name in MOMENTS}
            self._optimizer.state[parameter] = {"step": torch.tensor(1.0), **moments}
        for index, tensor in enumerate(self._local_tensors()):
            tensor.copy_(self._initial_values(index, like=tensor))

    def _initial_values(self, index: int, *, like: torch.Tensor) -> torch.Tensor:
        """Return values that differ between tensors and shards. They are whole numbers, so additions are exact."""
        shard = dist.get_rank() if self._workload.parallel == "fsdp2" else 0
        positions = torch.arange(like.numel(), dtype=like.dtype)
        return positions.view_as(like) + (index * RANKS + shard)

    def _local_tensors(self) -> list[torch.Tensor]:
        tensors = []
        for parameter in self._model.parameters():
            tensors.append(parameter)
            tensors.extend(self._optimizer.state[parameter][name] for name in MOMENTS)
        with torch.no_grad():
            return [(tensor.to_local() if isinstance(tensor, DTensor) else tensor).detach() for tensor in tensors]


class SnapshotDetector:
    """An empty entry that notices when State saves it."""

    was_saved = False

    def state_dict(self) -> dict[str, Any]:
        self.was_saved = True
        return {}

    def load_state_dict(self, _state: dict[str, Any]) -> None:
        pass


def train(workload: Workload, folder: Path) -> Figures:
    """Make and record steps until the file `stop` exists. Then measure the checkpoints and the peers."""
    training = Training(workload)
    detector = SnapshotDetector()
    entries = {**training.entries, "detector": detector}
    figures = {}

    restore_seconds, state = timed(lambda: raylaunch.State(entries, path=folder / "state", save_every=ENDLESS))
    with state:
        detector.was_saved = False
        for number, stall_seconds, cpu_seconds in with_stalls(state.steps(ENDLESS)):
            memory = psutil.Process().memory_info()
            own_values = [stall_seconds, cpu_seconds, memory.rss - memory.shared, (folder / "stop").exists()]
            longest_stall, most_cpu, private_bytes, should_stop = maxima(own_values)
            step = Step(
                generation=raylaunch.get_context().generation,
                number=number,
                began_at=time.monotonic(),
                restore_seconds=restore_seconds,
                stall_seconds=longest_stall,
                cpu_seconds=most_cpu,
                follows_snapshot=detector.was_saved,
                private_bytes=private_bytes,
            )
            detector.was_saved = False
            if dist.get_rank() == 0:
                with (folder / "steps.jsonl").open("a") as file:
                    print(json.dumps(asdict(step)), file=file)
            training.step(number)
            if should_stop:
                break
        steps = number + 1
        training.verify(steps=steps, after="the failures")
        figures["writing a checkpoint: `state.save`, s"], _ = timed(state.save)

    figures["writing a checkpoint: `dcp.save`, s"], _ = timed(
        lambda: dcp.save(training.entries, checkpoint_id=folder / "dcp")
    )
    loaders = {
        # State identifies its snapshots by the path, so it finds only the checkpoint through the link.
        "`State(...)`": lambda: raylaunch.State(entries, path=folder / "link"),
        "`dcp.load`": lambda: dcp.load(training.entries, checkpoint_id=folder / "dcp"),
    }
    for name, load in loaders.items():
        training.erase()
        figures[f"loading a checkpoint: {name}, s"], _ = timed(load)
        training.verify(steps=steps, after=f"loading a checkpoint with {name}")

    return {**time_plain_copies(training.local_bytes()), **figures}


def with_stalls(steps: Iterator[int]) -> Iterator[tuple[int, float, float]]:
    """Yield each step's number, with the time and this thread's CPU time that the iterator took to provide it."""
    started_at = time.monotonic()
    cpu_before = time.thread_time()
    for number in steps:
        yield number, time.monotonic() - started_at, time.thread_time() - cpu_before
        started_at = time.monotonic()
        cpu_before = time.thread_time()


def time_plain_copies(size: int) -> Figures:
    """Measure the copy of one tensor with `size` bytes into host memory that has been used before."""
    source = torch.ones(size, dtype=torch.uint8)
    target = torch.ones(size, dtype=torch.uint8)
    durations = [timed(lambda: target.copy_(source))[0] for _ in range(REPEATS)]
    return {"a plain `copy_` of a rank's tensors, s": statistics.median(durations)}


def timed(function: Callable[[], Any]) -> tuple[float, Any]:
    """Call a function on all ranks at once. Return the slowest rank's time in seconds, and this rank's result."""
    dist.barrier()
    started_at = time.monotonic()
    result = function()
    (seconds,) = maxima([time.monotonic() - started_at])
    return seconds, result


def maxima(values: list[float]) -> list[float]:
    """Return the maximum of each value over all ranks."""
    tensor = torch.tensor(values, dtype=torch.float64)
    dist.all_reduce(tensor, op=dist.ReduceOp.MAX)
    return list(tensor.tolist())


# -- the driver ------------------------------------------------------------------------------------------------------


class Observer:
    """Waits for the steps of a run, and meanwhile samples the machine's shared memory, which contains the snapshots."""

    def __init__(self, run: BackgroundRun, folder: Path, *, seconds: float) -> None:
        self._run = run
        self._path = folder / "steps.jsonl"
        self._path.touch()
        self._deadline = time.monotonic() + seconds
        self._initial_shared_bytes = psutil.virtual_memory().shared
        self.shared_bytes: list[int] = []

    @property
    def seconds_left(self) -> float:
        return max(0.0, self._deadline - time.monotonic())

    def steps(self) -> list[Step]:
        """Return the steps that have begun, in all generations."""
        *lines, _unfinished = self._path.read_text().split("\n")
        return [Step(**json.loads(line)) for line in lines]

    def wait_for(self, what: str, *, count: int, matches: Callable[[Step], bool]) -> list[Step]:
        """Wait until `count` matching steps have begun, and return these steps."""

        def look() -> list[Step] | None:
            self.shared_bytes.append(psutil.virtual_memory().shared - self._initial_shared_bytes)
            found = [step for step in self.steps() if matches(step)]
            return found[:count] if len(found) >= count else None

        return self._run.wait_until(look, what, seconds=self.seconds_left)


def measure(cluster: LocalCluster, workload: Workload) -> Figures:
    """Run the benchmark on a cluster that begins with one node, and return the figures."""
    second_node = cluster.add_node()
    with tempfile.TemporaryDirectory(prefix="large-state-") as directory:
        folder = Path(directory)
        (folder / "link").symlink_to(folder / "state")
        run = cluster.start_run(
            train,
            args=(workload, folder),
            num_workers=RANKS,
            workers_per_node=1,
            max_restarts=2,  # A third failure, such as a wrong value, ends the run.
            isolation="process",
            preload=("torch.distributed.fsdp", "torch.distributed.checkpoint"),
        )
        observer = Observer(run, folder, seconds=LIMIT_SECONDS)
        snapshots = measure_snapshots(observer)
        memory = {"shared memory of both nodes: before the failures, GB": observer.shared_bytes[-1] / 1e9}
        killed_rank = measure_failure(observer, "a killed rank", cause=lambda: cluster.kill_worker(run, rank=1))
        cluster.add_node()
        lost_node = measure_failure(observer, "a lost node", cause=lambda: cluster.kill_node(second_node))
        memory["shared memory of both nodes: peak, GB"] = max(observer.shared_bytes) / 1e9
        private_bytes = max(step.private_bytes for step in observer.steps())
        memory["private memory of a rank: peak between steps, GB"] = private_bytes / 1e9
        (folder / "stop").touch()
        peers_and_checkpoints = run.result(seconds=observer.seconds_left)[0]
    return {**killed_rank, **lost_node, **snapshots, **peers_and_checkpoints, **memory}


def measure_snapshots(observer: Observer) -> Figures:
    """Wait for the first snapshots, and return the medians of those that reuse their buffers."""
    steps = observer.wait_for(
        "series of snapshots", count=WARM_UP_SNAPSHOTS + REPEATS, matches=lambda step: step.follows_snapshot
    )
    typical = steps[WARM_UP_SNAPSHOTS:]
    intervals = [later.number - earlier.number for earlier, later in itertools.pairwise(typical)]
    return {
        "a typical snapshot: interval, steps": statistics.median(intervals),
        "a typical snapshot: CPU time of the training thread, s": statistics.median(
            step.cpu_seconds for step in typical
        ),
        "a typical snapshot: stall, s": statistics.median(step.stall_seconds for step in typical),
    }


def measure_failure(observer: Observer, name: str, *, cause: Callable[[], None]) -> Figures:
    """Cause a failure just after the next snapshot has been copied, and measure the recovery."""
    now = time.monotonic()
    (last,) = observer.wait_for("snapshot", count=1, matches=lambda step: step.follows_snapshot and step.began_at > now)
    failed_at = time.monotonic()
    cause()
    steps = observer.wait_for(
        f"training after {name}", count=max(STEPS_AFTER_RESTORE), matches=lambda step: step.generation > last.generation
    )
    first = steps[0]
    if first.number == 0:
        raise AssertionError(f"training began at step 0 again after {name}")

    finished_steps = max(step.number for step in observer.steps() if step.generation == last.generation)
    figures = {
        f"{name}: until the first step begins, s": first.began_at - failed_at,
        f"{name}: restore, s": first.restore_seconds,
    }
    for count in STEPS_AFTER_RESTORE:
        stalls = sum(step.stall_seconds for step in steps[:count])
        figures[f"{name}: restore and the stalls of the next {count} steps, s"] = first.restore_seconds + stalls
    figures[f"{name}: repeated, steps"] = finished_steps - first.number
    return figures


def report(workload: Workload, figures: Figures) -> str:
    """Return the settings and the figures as Markdown."""
    settings = (
        f"{time.strftime('%Y-%m-%d')}; {psutil.cpu_count()} cores, torch {torch.__version__}; {workload.parallel} on"
        f" cpu, {workload.gb:g} GB in {workload.tensors} tensors, steps of {workload.step_seconds:g} s."
    )
    rows = [f"| {title} | {value:.3g} |" for title, value in figures.items()]
    return "\n".join([settings, "", "| what | result |", "|---|---|", *rows])


def main() -> None:
    parser = argparse.ArgumentParser(
        prog="python -m benchmarks.large_state",
        description=__doc__.partition("\n")[0],
        formatter_class=argparse.ArgumentDefaultsHelpFormatter,
    )
    parser.add_argument("--gb", type=float, default=Workload.gb, help="size of the parameters and AdamW's moments")
    parser.add_argument("--tensors", type=int, default=Workload.tensors, help="number of tensors, four per parameter")
    parser.add_argument("--parallel", choices=("fsdp2", "ddp"), default=Workload.parallel, help="the model's wrapper")
    parser.add_argument("--step-seconds", type=float, default=Workload.step_seconds, help="how long a step sleeps")
    workload = Workload(**vars(parser.parse_args()))
    print(f"measuring {Path(raylaunch.__file__).parent}", flush=True)
    with LocalCluster(nodes=1, cpus=1) as cluster:
        figures = measure(cluster, workload)
    print(report(workload, figures))


if __name__ == "__main__":
    main()
