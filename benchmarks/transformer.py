"""The ranks' code for the benchmarks of `State`: a transformer with 202 MB of state, and two ways of saving it.

The order's options say how it is distributed (`parallel`: "ddp" or "fsdp2"), and who saves it (`state`: True for
`raylaunch.State`, False for torch.distributed.checkpoint). The option `layers` changes its size.
`benchmarks.scenarios` reads what the ranks write.
"""

from __future__ import annotations

import itertools
import json
import math
import shutil
import statistics
import time
from collections.abc import Callable, Iterator
from functools import partial
from pathlib import Path
from typing import Any

import torch
import torch.distributed as dist
import torch.distributed.checkpoint as dcp
from torch import nn
from torch.distributed.checkpoint.staging import DefaultStager, StagingOptions
from torch.distributed.checkpoint.state_dict import get_state_dict, set_state_dict
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.fsdp import fully_shard

from benchmarks.peers import OVERHEAD, Order, write

#: 16.8 million parameters. With AdamW's two moments, each has 12 bytes.
VOCABULARY, WIDTH, HEADS, LAYERS = 1024, 512, 8, 5
#: A rank's batch. It is small, so that a step is short.
SEQUENCES, TOKENS = 2, 32
#: How often a duration is measured, and how many untimed saves come first: those allocate their memory.
REPEATS, WARM_UPS = 3, 2
#: The windows of `costs`, in steps. `State` takes the pause between its windows for a slow step, so each must have
#: several snapshots: then its median ignores that.
PLAIN_STEPS, STATE_STEPS = 8, 16
ENDLESS = 10**9


class Training:
    """The model and its optimizer."""

    def __init__(self, parallel: str, *, depth: int = LAYERS) -> None:
        torch.set_num_threads(1)
        torch.manual_seed(0)
        layers = [nn.TransformerEncoderLayer(WIDTH, HEADS, 4 * WIDTH, 0.0, batch_first=True) for _ in range(depth)]
        self.model: nn.Module = nn.Sequential(nn.Embedding(VOCABULARY, WIDTH), *layers, nn.Linear(WIDTH, VOCABULARY))
        if parallel == "ddp":
            self.model = nn.parallel.DistributedDataParallel(self.model)
        else:
            mesh = init_device_mesh("cpu", (dist.get_world_size(),))
            for module in (*layers, self.model):
                fully_shard(module, mesh=mesh)
        self.optimizer = torch.optim.AdamW(self.model.parameters(), lr=1e-4)

    def step(self) -> None:
        generator = torch.Generator().manual_seed(dist.get_rank())
        tokens = torch.randint(VOCABULARY, (SEQUENCES, TOKENS), generator=generator)
        loss = nn.functional.cross_entropy(self.model(tokens).flatten(0, 1), tokens.flatten())
        self.optimizer.zero_grad()
        loss.backward()
        self.optimizer.step()

    def state(self, path: Path | None = None, overhead: float = OVERHEAD, **more_entries: Any) -> Any:
        import raylaunch  # the peers don't pay for it

        entries = {"model": self.model, "optimizer": self.optimizer, **more_entries}
        return raylaunch.State(entries, path=path, overhead=overhead)


class SnapshotClock:
    """An empty entry of a State. It reports the snapshots in the files that `_saving_steps` writes for checkpoints."""

    def __init__(self, order: Order) -> None:
        self._order = order
        self._saved_at = time.monotonic()

    def state_dict(self) -> dict[str, Any]:
        now = time.monotonic()
        if dist.get_rank() == 0:
            self._order.tell("interval", {"seconds": now - self._saved_at})
            self._order.tell("saving", now)
        self._saved_at = now
        return {}

    def load_state_dict(self, _state: dict[str, Any]) -> None:
        pass


class Checkpoints:
    """What a careful user of torch.distributed.checkpoint writes: `async_save`, into buffers that are reused."""

    def __init__(self, training: Training, folder: Path) -> None:
        self._training, self._folder = training, folder
        self._group = dist.new_group(backend="gloo")  # the writing thread has collectives of its own
        self._stager = DefaultStager(StagingOptions(False, False, False, False))  # the options are for GPUs
        self._writing: Any = None

    def state_dict(self) -> dict[str, Any]:
        model, optimizer = get_state_dict(self._training.model, self._training.optimizer)
        return {"model": model, "optimizer": optimizer}

    def load(self) -> int:
        """Load the newest complete checkpoint, if there is one. Returns its number of steps."""
        if not (complete := self._complete()):
            return 0
        saved, model, optimizer = self.state_dict(), self._training.model, self._training.optimizer
        dcp.load(saved, checkpoint_id=complete[-1])
        set_state_dict(model, optimizer, model_state_dict=saved["model"], optim_state_dict=saved["optimizer"])
        return int(complete[-1].name)

    def save(self, steps: int) -> None:
        self.wait()
        folder = self._folder / f"{steps:09d}"
        self._writing = dcp.async_save(
            self.state_dict(), checkpoint_id=folder, process_group=self._group, async_stager=self._stager
        )
        if dist.get_rank() == 0:
            self._writing.add_done_callback(lambda _: self._remove_old())

    def wait(self) -> None:
        if self._writing is not None:
            self._writing.result()

    def calibrate(self, steps: Iterator[int], *, repeats: int = REPEATS) -> dict[str, Any]:
        """Train and save a few times. Returns how long a save blocks, and the interval that `OVERHEAD` allows."""
        stepping, blocking, writing = [], [], []
        for done in itertools.islice(steps, WARM_UPS + repeats):
            stepping.append(_slowest(self._training.step))
            blocking.append(_slowest(partial(self.save, done + 1)))
            writing.append(_slowest(self.wait))
        # Warm-ups and noise only add time, and would make the checkpoints rarer than the budget allows.
        step, blocked, written = min(stepping), min(blocking), min(writing)
        interval = math.ceil(max(blocked / OVERHEAD, written) / step)
        return {"steps": interval, "seconds": interval * step, "blocking": blocking[WARM_UPS:]}

    def _remove_old(self) -> None:
        for folder in self._complete()[:-2]:
            shutil.rmtree(folder, ignore_errors=True)

    def _complete(self) -> list[Path]:
        return sorted(path.parent for path in self._folder.glob("*/.metadata"))


def train(order: Order, note: Callable[[int], None]) -> None:
    """Resume, call `note` with the number of finished steps, and train without end. Each step's end is recorded."""
    folder = Path(order.folder)
    training = Training(order.options["parallel"], depth=order.options.get("layers", LAYERS))
    if order.options["state"]:
        with training.state(folder / "checkpoints", clock=SnapshotClock(order)) as state:
            note(state.step)
            _record_steps(training, state.steps(ENDLESS), folder)
    else:
        checkpoints = Checkpoints(training, folder / "checkpoints")
        first = checkpoints.load()
        note(first)
        _record_steps(training, _saving_steps(checkpoints, first, folder), folder)


def _record_steps(training: Training, steps: Iterator[int], folder: Path) -> None:
    """Make the steps, and write the time at which each step has ended."""
    with open(folder / f"steps-{dist.get_rank()}.txt", "a", buffering=1, encoding="ascii") as file:
        for step in steps:
            training.step()
            print(step + 1, time.monotonic(), file=file)


def _saving_steps(checkpoints: Checkpoints, first: int, folder: Path) -> Iterator[int]:
    """Yield the numbers of the steps, and save between them. Only the first group measures the interval."""
    steps = itertools.count(first)
    if first:
        interval = json.loads((folder / "interval.json").read_text())
    else:
        interval = checkpoints.calibrate(steps, repeats=1)
        write(str(folder / "interval.json"), interval)
    # The first group begins its regular saves early, because the benchmark waits for them.
    next_save = interval["steps"] if first else 1
    for count, step in enumerate(steps):
        if count == next_save:
            next_save += interval["steps"]
            if dist.get_rank() == 0:
                write(str(folder / "saving.json"), time.monotonic())
            checkpoints.save(step)
        yield step


def costs(order: Order) -> None:
    """Measure how long each way of saving blocks training, and how much slower training really is with it."""
    folder, training = Path(order.folder), Training(order.options["parallel"])
    checkpoints, numbers = Checkpoints(training, folder / "checkpoints"), itertools.count()
    interval = checkpoints.calibrate(numbers)
    blocked: dict[str, list[float]] = {"dcp.async_save": interval["blocking"], "raylaunch": [], "copy_": []}
    blocked["dcp.save"] = [
        _slowest(lambda: dcp.save(checkpoints.state_dict(), checkpoint_id=folder / "checkpoints" / "blocking"))
    ]

    # Each rank snapshots its share of the state, also of a replicated one.
    share = 3 * sum(parameter.numel() for parameter in training.model.parameters()) // dist.get_world_size()
    source, target = torch.ones(share), torch.ones(share)
    with training.state(overhead=1.0) as state:
        every_step = state.steps(ENDLESS)
        for count in range(WARM_UPS + 2 * REPEATS):
            copy, snapshot = _slowest(lambda: target.copy_(source)), _slowest(lambda: next(every_step))
            training.step()
            if count >= WARM_UPS:
                blocked["copy_"].append(copy)
                blocked["raylaunch"].append(snapshot)

    def plain() -> int:
        for _ in range(PLAIN_STEPS):
            training.step()
        return PLAIN_STEPS

    def with_state() -> int:
        for _ in itertools.islice(paced, STATE_STEPS):
            training.step()
        return STATE_STEPS

    def with_checkpoints() -> int:
        checkpoints.save(next(numbers) + 1)
        for _ in range(interval["steps"]):
            training.step()
        checkpoints.wait()
        return int(interval["steps"])

    with training.state() as state:
        paced = state.steps(ENDLESS)
        with_state()  # it takes a snapshot at every step until it knows their cost
        overheads: dict[str, list[float]] = {"raylaunch": [], "dcp.async_save": []}
        before = _seconds_per_step(plain)
        for name, window in [("raylaunch", with_state), ("dcp.async_save", with_checkpoints)] * REPEATS:
            saving, after = _seconds_per_step(window), _seconds_per_step(plain)
            overheads[name].append(saving / statistics.mean((before, after)) - 1)
            before = after
    if dist.get_rank() == 0:
        order.tell("costs", {"blocked": blocked, "overhead": overheads})


def _seconds_per_step(window: Callable[[], int]) -> float:
    began = time.monotonic()
    steps = window()
    return (time.monotonic() - began) / steps


def _slowest(work: Callable[[], object]) -> float:
    """Do this on all ranks at once. Returns the slowest rank's time, in seconds."""
    dist.barrier()
    began = time.monotonic()
    work()
    seconds = torch.tensor(time.monotonic() - began)
    dist.all_reduce(seconds, op=dist.ReduceOp.MAX)
    return float(seconds)
