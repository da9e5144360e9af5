"""The functions that the ranks run. They import torch themselves, because the tests' own process doesn't need it."""

from __future__ import annotations

import itertools
import os
import signal
import statistics
import time
from collections.abc import Iterable
from pathlib import Path

import raylaunch

SNAPSHOT_MEGABYTES = 100


def describe_ranks() -> list[dict]:
    """Add up numbers on the GPUs of all ranks, and return a description of each rank."""
    import torch
    import torch.distributed as dist

    total = torch.ones(1, device="cuda")
    dist.all_reduce(total)
    description = {
        "backend": str(dist.get_backend()),
        "total": total.item(),
        "gpu": str(torch.cuda.get_device_properties(total.device).uuid),
        "pid": os.getpid(),
        "nccl_host": os.environ.get("NCCL_HOSTID"),
    }
    ranks = [None] * dist.get_world_size()
    dist.all_gather_object(ranks, description)
    return ranks


def assert_nccl_on_distinct_gpus(ranks: list[dict], *, world_size: int) -> None:
    assert len({rank["gpu"] for rank in ranks}) == world_size, ranks
    assert all("nccl" in rank["backend"] for rank in ranks), ranks
    assert [rank["total"] for rank in ranks] == [world_size] * world_size, ranks


class Training:
    """A model with dropout and AdamW, whose weights also depend on the GPU's generator and on the optimizer's state."""

    def __init__(self, parallelism: str) -> None:
        import torch
        import torch.distributed as dist
        from torch.distributed.fsdp import fully_shard

        torch.manual_seed(0)
        torch.cuda.manual_seed(dist.get_rank())
        layers = torch.nn.Sequential(torch.nn.Linear(4, 7), torch.nn.Dropout(), torch.nn.Linear(7, 4)).cuda()
        if parallelism == "fsdp2":
            self.model = fully_shard(layers, mesh=dist.init_device_mesh("cuda", (dist.get_world_size(),)))
        else:
            self.model = torch.nn.parallel.DistributedDataParallel(layers)
        self.optimizer = torch.optim.AdamW(self.model.parameters())
        self.entries = {"model": self.model, "optimizer": self.optimizer}

    def step(self) -> float:
        import torch

        loss = self.model(torch.randn(2, 4, device="cuda")).square().mean()
        loss.backward()
        self.optimizer.step()
        self.optimizer.zero_grad()
        return loss.item()

    def train(self, steps: Iterable[int], *, deadly_step: int | None = None) -> list[float]:
        """Make the steps, and return the weights. In the first generation, rank 1 dies before `deadly_step`."""
        import torch
        from torch.distributed.tensor import DTensor

        context = raylaunch.get_context()
        for step in steps:
            if step == deadly_step and context.generation == 1 and context.rank == 1:
                os.kill(os.getpid(), signal.SIGKILL)
            self.step()
        weights = [
            weight.full_tensor() if isinstance(weight, DTensor) else weight for weight in self.model.parameters()
        ]
        return torch.cat([weight.flatten() for weight in weights]).tolist()


def train_with_state(parallelism: str, *, steps: int, path: Path | None = None, deadly_step: int | None = None) -> dict:
    """Train with State. Then repeat the whole training without State, for comparison."""
    training = Training(parallelism)
    with raylaunch.State(training.entries, path=path, overhead="every_step") as state:
        first_step = state.step
        weights = training.train(state.steps(steps), deadly_step=deadly_step)
    return {
        "first_step": first_step,
        "weights": weights,
        "initial_weights": Training(parallelism).train(range(0)),
        "undisturbed_weights": Training(parallelism).train(range(steps)),
    }


def evaluate_a_background_checkpoint(path: Path) -> dict:
    """Save a step in the background, train on, and evaluate that step's weights, with rows that hold tensors."""
    import torch

    from raylaunch.state import evaluate

    weight = torch.zeros(4, device="cuda")
    with raylaunch.State({"weight": weight}, path=path) as state:
        for step in state.steps(4):
            weight += 1
            if step == 1:
                state.save(keep=True, wait=False)
    raylaunch.State.load(path, {"weight": weight}, step=2)

    def measure(batch):
        outputs = batch.cuda() * weight
        return {"sum": outputs.sum(), "rows": [{"output": output} for output in outputs]}

    result = evaluate(torch.ones(6, 4), measure, batch_size=2)
    return {
        "sum": result["sum"],
        "rows": [(row["output"].device.type, row["output"].tolist()) for row in result["rows"]],
    }


def train_until(stop_file: Path, *, slow_rank: int | None = None) -> dict:
    """Train until the file exists. Rank 0 reports the first step of each generation."""
    import ray
    import torch

    context = raylaunch.get_context()
    ranks = describe_ranks()
    training = Training("ddp")
    for step in itertools.count():
        training.step()
        if step == 0 and context.rank == 0:
            context.report({"ranks": ranks, "time": time.time()})
        should_stop = torch.tensor([float(stop_file.exists())], device="cuda")
        torch.distributed.all_reduce(should_stop)
        if should_stop.item():
            break
        time.sleep(0.3 if context.rank == slow_rank else 0.1)
    return {"actor": ray.get_runtime_context().get_actor_id(), "snapshot_seconds": measure_snapshot()}


def measure_snapshot() -> float:
    """Return the median duration of a step that only takes a snapshot of a replicated tensor, in seconds."""
    import torch

    tensor = torch.zeros(SNAPSHOT_MEGABYTES * 10**6 // 4, device="cuda")
    with raylaunch.State({"tensor": tensor}, overhead="every_step") as state:
        times = [time.monotonic() for _ in state.steps(8)]
    return statistics.median(later - earlier for earlier, later in itertools.pairwise(times))


def train_with_rays_helpers() -> dict:
    """Train as a program for Ray Train does, and return the gradient that the ranks have averaged."""
    import ray.train.torch
    import torch

    model = ray.train.torch.prepare_model(torch.nn.Linear(1, 1))
    loader = torch.utils.data.DataLoader(torch.tensor([[1.0], [3.0]]))
    for batch in ray.train.torch.prepare_data_loader(loader):
        assert batch.device == ray.train.torch.get_device() == torch.device("cuda", torch.cuda.current_device())
        model(batch).sum().backward()
    return {"ranks": describe_ranks(), "gradient": model.module.weight.grad.item()}
