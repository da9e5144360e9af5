"""The functions that the ranks run. They import torch themselves, because the tests' own process doesn't need it."""

from __future__ import annotations

import itertools
import os
import signal
import time
from collections.abc import Callable, Iterable
from pathlib import Path

import raylaunch

STEPS = 8
DEADLY_STEP = 6
#: The last snapshot before a failure may not have been committed.
SURVIVING_STEPS = (DEADLY_STEP - 1, DEADLY_STEP)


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


def assert_nccl(ranks: list[dict], *, world_size: int, gpu_count: int) -> None:
    """Check that the ranks have communicated through NCCL, and have shared GPUs only if the machine has too few."""
    assert len({rank["gpu"] for rank in ranks}) == min(world_size, gpu_count), ranks
    assert all("nccl" in rank["backend"] for rank in ranks), ranks
    assert [rank["total"] for rank in ranks] == [world_size] * world_size, ranks


def assert_resumed_exactly(ranks: Iterable[dict], *, first_steps: tuple[int, ...] = SURVIVING_STEPS) -> None:
    first_rank, *_ = ranks
    for rank in ranks:
        assert rank["first_step"] in first_steps
        assert rank["weights"] == rank["undisturbed_weights"] == first_rank["weights"]
        assert rank["weights"] != rank["initial_weights"]


def kill() -> None:
    os.kill(os.getpid(), signal.SIGKILL)


def is_deadly(step: int) -> bool:
    """Return whether this rank fails now. The last rank does, once."""
    context = raylaunch.get_context()
    return step == DEADLY_STEP and context.generation == 1 and context.rank == context.world_size - 1


def weights_of(model) -> list[float]:
    import torch
    from torch.distributed.tensor import DTensor

    weights = [weight.full_tensor() if isinstance(weight, DTensor) else weight for weight in model.parameters()]
    return torch.cat([weight.flatten() for weight in weights]).tolist()


class Training:
    """A model with dropout and AdamW, whose weights also depend on the GPU's generator and on the optimizer's state."""

    def __init__(self) -> None:
        import torch
        import torch.distributed as dist

        torch.manual_seed(0)
        torch.cuda.manual_seed(dist.get_rank())
        layers = torch.nn.Sequential(torch.nn.Linear(4, 7), torch.nn.Dropout(), torch.nn.Linear(7, 4)).cuda()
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

    def train(self, steps: Iterable[int], *, fault: Callable[[], None] | None = None) -> list[float]:
        """Make the steps, and return the weights. The last rank calls `fault` once, before `DEADLY_STEP`."""
        for step in steps:
            if fault is not None and is_deadly(step):
                fault()
            self.step()
        return weights_of(self.model)


def train_with_state(*, steps: int = STEPS, path: Path | None = None, fault: Callable[[], None] | None = kill) -> dict:
    """Train with State. Then repeat the whole training without State, for comparison."""
    training = Training()
    with raylaunch.State(training.entries, path=path, overhead="every_step") as state:
        first_step = state.step
        weights = training.train(state.steps(steps), fault=fault)
    return {
        "ranks": describe_ranks(),
        "first_step": first_step,
        "weights": weights,
        "initial_weights": Training().train(range(0)),
        "undisturbed_weights": Training().train(range(steps)),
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


def train_until(stop_file: Path, *, slow_rank: int | None = None) -> str | None:
    """Train until the file exists, and return the actor's id. Rank 0 reports the first step of each generation."""
    import ray
    import torch

    context = raylaunch.get_context()
    ranks = describe_ranks()
    training = Training()
    for step in itertools.count():
        training.step()
        if step == 0 and context.rank == 0:
            context.report({"ranks": ranks})
        should_stop = torch.tensor([float(stop_file.exists())], device="cuda")
        torch.distributed.all_reduce(should_stop)
        if should_stop.item():
            break
        time.sleep(0.3 if context.rank == slow_rank else 0.1)
    return ray.get_runtime_context().get_actor_id()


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
