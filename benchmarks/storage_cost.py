"""Compares State's saves, resumes and snapshots with their peers: `python -m benchmarks.storage_cost`.

The contenders of a task take turns, and each round begins with another contender. A ratio is the median of the rounds'
ratios. benchmarks/README.md explains the rows. The benchmark needs Linux.
"""

from __future__ import annotations

import argparse
import contextlib
import ctypes
import gc
import json
import logging
import os
import shutil
import signal
import statistics
import tempfile
import time
import warnings
from collections import defaultdict
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import torch
import torch.distributed as dist
import torch.distributed.checkpoint as dcp
from torch import nn
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.fsdp import fully_shard

import raylaunch
from benchmarks.report import write_between
from raylaunch import State
from raylaunch.state._entries.tensors import memory_of
from raylaunch.testing import LocalCluster

OURS = "State"
#: The physical limit of a save: the tensors' bytes in one file, which nothing can load.
PLAIN_WRITE = "a plain write"
#: The first snapshots allocate memory, and aren't measured.
WARM_UP_STEPS = 4


def many_layers() -> nn.Module:
    return nn.Sequential(*(nn.Sequential(*(nn.Linear(1024, 8, bias=False) for _ in range(50))) for _ in range(40)))


def llama(*, vocabulary: int = 16_000, width: int = 512, hidden: int = 1408, layers: int = 8) -> nn.Module:
    """Return a module with the 75 parameters of a Llama. It has no forward pass."""

    def layer() -> nn.Module:
        attention = [nn.Linear(width, width, bias=False) for _ in range(4)]
        feed_forward = [nn.Linear(*sizes, bias=False) for sizes in ((width, hidden), (width, hidden), (hidden, width))]
        return nn.ModuleList([*attention, *feed_forward, nn.RMSNorm(width), nn.RMSNorm(width)])

    head = nn.Linear(width, vocabulary, bias=False)
    return nn.Sequential(nn.Embedding(vocabulary, width), *(layer() for _ in range(layers)), nn.RMSNorm(width), head)


#: The label and the model of each workload. The labels include the three tensors that AdamW adds to each parameter.
WORKLOADS: dict[str, tuple[str, Callable[[], nn.Module]]] = {
    "many": ("8,000 tensors, 197 MB", many_layers),
    "llama": ("a Llama, 505 MB", llama),
}


def memory(field: str) -> int:
    lines = Path("/proc/self/status").read_text().splitlines()
    return next(int(line.split()[1]) * 1024 for line in lines if line.startswith(field))


class Workload:
    """A model with a trained AdamW, on one rank. The measurements of rank 0 go to the file `samples` in `folder`."""

    def __init__(self, name: str, folder: Path, *, is_sharded: bool = False) -> None:
        torch.set_num_threads(1)
        warnings.filterwarnings("ignore", "torch.distributed is disabled")
        logging.getLogger("raylaunch").setLevel(logging.ERROR)
        self.folder = folder
        #: State's loop, which stays open until the rank is killed.
        self.steps: Iterator[int] = iter(())
        label, build_model = WORKLOADS[name]
        self.label = label + (", FSDP2" if is_sharded else "")
        self.is_first = not dist.is_initialized() or dist.get_rank() == 0
        self.model = build_model()
        if is_sharded:
            fully_shard(self.model, mesh=init_device_mesh("cpu", (dist.get_world_size(),)))
        self.optimizer = self.new_optimizer()
        for parameter in self.model.parameters():
            moments = {key: torch.full_like(parameter, 0.25) for key in ("exp_avg", "exp_avg_sq")}
            self.optimizer.state[parameter] = {"step": torch.tensor(1.0), **moments}

    def new_optimizer(self) -> torch.optim.AdamW:
        return torch.optim.AdamW(self.model.parameters())

    def state_dict(self, convert: Callable[[torch.Tensor], torch.Tensor] | None = None) -> dict[str, Any]:
        """Return the state dicts. `convert` replaces the optimizer's tensors, which a resume has to allocate."""
        optimizer = self.optimizer.state_dict()
        if convert is not None:
            states = optimizer["state"].items()
            optimizer["state"] = {index: {key: convert(item[key]) for key in item} for index, item in states}
        return {"model": self.model.state_dict(), "optimizer": optimizer}

    def tensors(self) -> list[torch.Tensor]:
        saved = self.state_dict()
        states = saved["optimizer"]["state"].values()
        return [*saved["model"].values(), *(tensor for item in states for tensor in item.values())]

    @contextlib.contextmanager
    def timed(self, task: str, contender: str, *, clock: Callable[[], float] = time.process_time) -> Iterator[None]:
        """Record the CPU time, the wall time, and how far the peak of the memory exceeds its larger end."""
        gc.collect()
        ctypes.CDLL(None).malloc_trim(0)
        if dist.is_initialized():
            dist.barrier()
        Path("/proc/self/clear_refs").write_text("5")
        before, wall, cpu = memory("VmRSS"), time.monotonic(), clock()
        yield
        figures = [clock() - cpu, time.monotonic() - wall, memory("VmHWM") - max(before, memory("VmRSS"))]
        if self.is_first:
            with (self.folder / "samples").open("a") as file:
                print(json.dumps([f"{task}: {self.label}", contender, figures]), file=file)


def save(workload: Workload, contender: str) -> None:
    path = workload.folder / contender
    if workload.is_first:
        shutil.rmtree(path, ignore_errors=True)
        path.mkdir()
    if dist.is_initialized():
        dist.barrier()
    if contender == OURS:
        state = State({"model": workload.model, "optimizer": workload.optimizer}, path=path)
        with state, workload.timed("Save", contender):
            state.save()
    elif contender == "DCP":
        with workload.timed("Save", contender):
            dcp.save(workload.state_dict(), checkpoint_id=path)
    else:
        with workload.timed("Save", contender), (path / "all.pt").open("wb") as file:
            if contender == PLAIN_WRITE:
                file.writelines(map(memory_of, workload.tensors()))
            else:
                torch.save(workload.state_dict(), file)
            file.flush()
            os.fsync(file.fileno())


def resume(workload: Workload, contender: str) -> None:
    if contender == PLAIN_WRITE:
        return
    path = workload.folder / contender
    optimizer = workload.new_optimizer()
    with workload.timed("Resume", contender):
        if contender == OURS:
            State({"model": workload.model, "optimizer": optimizer}, path=path).close()
        else:
            if contender == "DCP":
                saved = workload.state_dict(torch.empty_like)
                dcp.load(saved, checkpoint_id=path)
            else:
                saved = torch.load(path / "all.pt")
            workload.model.load_state_dict(saved["model"])
            optimizer.load_state_dict(saved["optimizer"])
            del saved
    assert len(optimizer.state) == len(workload.optimizer.state)


def measure_storage(workload: Workload, contenders: list[str], rounds: int) -> None:
    with State({"tensor": torch.ones(1)}, path=workload.folder / "imports") as state:
        state.save()
    for number in range(rounds):
        first = number % len(contenders)
        for task in (save, resume):
            for contender in contenders[first:] + contenders[:first]:
                task(workload, contender)


def measure_sharded_storage(rank: int, name: str, folder: Path, rounds: int) -> None:
    dist.init_process_group("gloo", init_method=f"file://{folder}/store", rank=rank, world_size=2)
    measure_storage(Workload(name, folder, is_sharded=True), [OURS, "DCP"], rounds)
    dist.destroy_process_group()


def measure_snapshots(name: str, folder: Path, rounds: int) -> None:
    """Take snapshots in the first generation. Each later generation restores the last snapshot."""
    workload = Workload(name, folder)
    generation = raylaunch.get_context().generation
    state = take_snapshots(workload, rounds) if generation == 1 else restore_snapshot(workload)
    if generation <= rounds:
        os.kill(os.getpid(), signal.SIGKILL)
    state.close()


def take_snapshots(workload: Workload, rounds: int) -> State:
    state = State({"model": workload.model, "optimizer": workload.optimizer}, overhead="every_step")
    copies = [tensor.clone() for tensor in workload.tensors()]
    workload.steps = state.steps(10**6)
    for number in range(-WARM_UP_STEPS, rounds):
        next(iter(workload.optimizer.state.values()))["step"] += 1  # State looks for a change, as a step makes.
        timer = workload.timed("A snapshot blocks", OURS, clock=time.thread_time)
        with timer if number >= 0 else contextlib.nullcontext():
            next(workload.steps)
        wait_until_idle()
        if number >= 0:
            with workload.timed("A snapshot blocks", "a copy", clock=time.thread_time):
                for copy, tensor in zip(copies, workload.tensors(), strict=True):
                    copy.copy_(tensor)
    return state


def restore_snapshot(workload: Workload) -> State:
    optimizer, other_optimizer = workload.new_optimizer(), workload.new_optimizer()
    weights = {key: tensor.clone() for key, tensor in workload.model.state_dict().items()}
    with workload.timed("Restore a snapshot", OURS):
        state = State({"model": workload.model, "optimizer": optimizer}, overhead="every_step")
    assert state.step > 0
    with workload.timed("Restore a snapshot", "a copy"):
        workload.model.load_state_dict(weights)
        other_optimizer.load_state_dict(workload.state_dict(torch.clone)["optimizer"])
    return state


def wait_until_idle() -> None:
    """Wait for the thread that checks and seals a snapshot."""
    cpu = -1.0
    while time.process_time() - cpu > 0.01:
        cpu = time.process_time()
        time.sleep(0.1)


def table_rows(samples: Path) -> Iterator[str]:
    tasks: dict[str, dict[str, list[list[float]]]] = defaultdict(lambda: defaultdict(list))
    for line in samples.read_text().splitlines():
        task, contender, figures = json.loads(line)
        tasks[task][contender].append(figures)
    for task, contenders in tasks.items():
        ours = contenders.pop(OURS)
        for peer, theirs in contenders.items():
            cells = [task, peer]
            for column in (0, 1):
                pairs = [(own[column], other[column]) for own, other in zip(ours, theirs, strict=True)]
                own_time, other_time = map(statistics.median, zip(*pairs, strict=True))
                ratio = statistics.median(own / other for own, other in pairs)
                cells.append(f"{own_time:.2f} / {other_time:.2f} = {ratio:.2f}")
            yield f"| {' | '.join(cells)} | {max(own[2] for own in ours) / 1e6:.0f} |"


def main() -> None:
    sections = ["storage", "fsdp2", "snapshots"]
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--rounds", type=int, default=5)
    parser.add_argument("--sections", nargs="+", choices=sections, default=sections)
    parser.add_argument("--workloads", nargs="+", choices=WORKLOADS, default=list(WORKLOADS))
    parser.add_argument("--write", action="store_true", help="replace the table of benchmarks/README.md with the rows")
    options = parser.parse_args()

    lines = ["| Task | Peer | CPU time, s: State / peer | Wall time, s | State's temporary memory, MB |"]
    lines.append("|---|---|---|---|---|")
    print(*lines, sep="\n")
    for section in options.sections:
        for name in options.workloads:
            with tempfile.TemporaryDirectory() as directory:
                folder = Path(directory)
                arguments = (name, folder, options.rounds)
                if section == "storage":
                    measure_storage(Workload(name, folder), [OURS, "DCP", "torch", PLAIN_WRITE], options.rounds)
                elif section == "fsdp2":
                    torch.multiprocessing.spawn(measure_sharded_storage, args=arguments, nprocs=2)
                else:
                    with LocalCluster(nodes=1, cpus=1, fast_health_checks=False):
                        raylaunch.run(
                            measure_snapshots, args=arguments, num_workers=1, isolation="process", max_restarts=-1
                        )
                rows = list(table_rows(folder / "samples"))
            print(*rows, sep="\n", flush=True)
            lines += rows
    if options.write:
        write_between(Path(__file__).with_name("README.md"), "storage", "\n".join(lines))


if __name__ == "__main__":
    main()
