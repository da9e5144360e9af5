"""`Loader.steps` gives each step the gradient of one process with the whole global batch."""

from __future__ import annotations

import contextlib
import random
from dataclasses import dataclass

import pytest
import torch
import torch.distributed as dist
from torch import nn
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.fsdp import fully_shard
from torch.distributed.tensor import DTensor
from torch.nn.parallel import DistributedDataParallel
from torch.utils.data import TensorDataset

import raylaunch
from raylaunch import StateError

EPOCHS = 3


@dataclass(frozen=True)
class Task:
    """A small language model in float64, whose sequences often have no target tokens."""

    seed: int = 0
    length: int = 23
    global_batch_size: int = 7
    counts_tokens: bool = True
    drop_last: bool = False
    is_endless: bool = False

    def data(self):
        generator = torch.Generator().manual_seed(self.seed)
        inputs = torch.randint(20, (self.length, 6), generator=generator)
        mask = torch.arange(6) < torch.randint(-4, 7, (self.length, 1), generator=generator)
        return TensorDataset(inputs, mask)

    def model(self):
        torch.manual_seed(self.seed)
        return nn.Sequential(nn.Embedding(20, 4), nn.Tanh(), nn.Linear(4, 20)).double()

    def loss(self, model, batch):
        inputs, mask = batch
        losses = nn.functional.cross_entropy(model(inputs).transpose(1, 2), (3 * inputs + 1) % 20, reduction="none")
        return (losses * mask).sum() / mask.sum() if self.counts_tokens else losses.mean()

    def global_batches(self):
        indices, size = torch.arange(self.length), self.global_batch_size
        batches = indices.repeat(EPOCHS).split(size) if self.is_endless else EPOCHS * indices.split(size)
        return [batch for batch in batches if len(batch) == size or not (self.drop_last or self.is_endless)]

    def weights_of_one_process(self):
        model = self.model()
        optimizer = torch.optim.SGD(model.parameters(), lr=0.3, momentum=0.9)
        for indices in self.global_batches():
            batch = self.data()[indices]
            if batch[1].any() or not self.counts_tokens:
                self.loss(model, batch).backward()
            nn.utils.clip_grad_norm_(model.parameters(), 0.5)
            optimizer.step()
            optimizer.zero_grad()
        return weights_of(model)

    def train(self, path, *, micro_batch_size, pause_at=None, variant="ddp"):
        model = self.model()
        group = dist.new_subgroups(1)[0] if variant == "group" else None
        if variant == "fsdp2":
            fully_shard(model, mesh=init_device_mesh("cpu", (dist.get_world_size(),)))
        else:
            model = DistributedDataParallel(model, process_group=group)
        forward = torch.compile(model, backend="aot_eager") if variant == "compile" else model
        optimizer = torch.optim.SGD(model.parameters(), lr=0.3, momentum=0.9)
        scaler = torch.amp.GradScaler("cpu", enabled=variant == "scaler")
        entries = {"model": model, "optimizer": optimizer, "scaler": scaler}
        with contextlib.suppress(raylaunch.PlannedExit), raylaunch.State(entries, path=path) as state:
            options = {"micro_batch_size": micro_batch_size, "drop_last": self.drop_last, "group": group}
            steps = state.loader(self.data(), self.global_batch_size, shuffle=False, **options).steps(
                count=(lambda batch: batch[1].sum()) if self.counts_tokens else None,
                no_sync=None if variant == "fsdp2" else forward,
            )

            def train_step(batches):
                for batch, weight in batches:
                    scaler.scale(self.loss(forward, batch) * weight).backward()
                scaler.unscale_(optimizer)
                nn.utils.clip_grad_norm_(model.parameters(), 0.5)
                scaler.step(optimizer)
                scaler.update()
                optimizer.zero_grad()
                if state.step == pause_at:
                    state.pause()

            if self.is_endless:
                endless = steps.endless()
                for _ in state.steps(len(self.global_batches())):
                    train_step(next(endless))
            else:
                assert EPOCHS * len(steps) == len(self.global_batches())
                for _ in state.epochs(EPOCHS):
                    for index, batches in steps:
                        assert index == state.step % len(steps)
                        train_step(batches)
        return weights_of(model)


def weights_of(model):
    tensors = [tensor.full_tensor() if isinstance(tensor, DTensor) else tensor for tensor in model.parameters()]
    return torch.cat([tensor.detach().flatten() for tensor in tensors]).tolist()


@pytest.mark.parametrize("seed", [*range(3), *(pytest.param(seed, marks=pytest.mark.nightly) for seed in range(3, 12))])
def test_any_sizes_token_counts_and_resizes_give_the_weights_of_one_process(cluster, tmp_path, seed):
    choices = random.Random(seed)
    task = Task(
        seed=seed,
        length=choices.randint(12, 30),
        global_batch_size=choices.randint(3, 11),
        counts_tokens=seed % 3 != 1,
        drop_last=seed % 4 == 3,
        is_endless=seed % 5 == 2,
    )
    pauses = sorted(choices.sample(range(len(task.global_batches()) - 1), 2))
    for pause_at, size in zip([*pauses, None], choices.sample([1, 2, 3], 3), strict=True):
        limit = choices.choice([1, 2, 3, None])
        results = cluster.run("a" * size, task.train, tmp_path, micro_batch_size=limit, pause_at=pause_at, agents=False)
        assert all(isinstance(result, list) for result in results), results
    assert results == [pytest.approx(task.weights_of_one_process(), abs=1e-12)] * size


@pytest.mark.nightly
@pytest.mark.parametrize("variant", ["fsdp2", "scaler", "compile", "group"])
def test_other_ways_to_train_give_the_weights_of_one_process(cluster, tmp_path, variant):
    task = Task(length=24, global_batch_size=9)
    cluster.run("aaa", task.train, tmp_path, micro_batch_size=1, pause_at=3, variant=variant, agents=False)
    results = cluster.run("aa", task.train, tmp_path, micro_batch_size=2, variant=variant, agents=False)
    tolerance = 1e-6 if variant == "scaler" else 1e-12  # The scaler unscales in float32.
    assert results == [pytest.approx(task.weights_of_one_process(), abs=tolerance)] * 2


def test_overlapping_iterations_with_no_sync_average_the_gradients_in_the_last_batch(cluster):
    def gradients(pattern):
        model = DistributedDataParallel(nn.Linear(1, 1, bias=False))
        results = []
        with raylaunch.State({}) as state:
            data = torch.arange(16.0).unsqueeze(1)
            loaders = [state.loader(data, 8, micro_batch_size=2, shuffle=False) for _ in range(2)]
            first, second = (loader.steps(no_sync=model).endless() for loader in loaders)
            for _ in state.steps(2):
                batches = next(first)
                if pattern == "zip":
                    batches = (pair for pair, _ in zip(batches, next(second), strict=False))
                elif pattern == "peek":
                    next(iterator := iter(batches))  # noqa: F841  # The variable keeps the iteration open.
                else:
                    batches = list(batches)
                for batch, weight in batches:
                    (model(batch).mean() * weight).backward()
                results.append(model.module.weight.grad.item())
                model.zero_grad()
        return results

    results = cluster.run("aa", lambda: [gradients(pattern) for pattern in ("zip", "peek", "list")], agents=False)
    assert results == [[[3.5, 11.5]] * 3] * 2


def test_a_constant_number_of_batches_is_refused_after_a_growth(cluster, tmp_path):
    def read(name, total, count):
        with raylaunch.State({}, path=tmp_path / name) as state:
            loader = state.loader(range(400), global_batch_size=8, micro_batch_size=2)
            batches = loader.endless()
            for step in state.steps(total):
                for _ in range(count(step, loader.batches_per_step)):
                    next(batches)

    def read_all(total):
        read("two global batches", total, lambda _, per_step: 2 * per_step)
        read("varied on purpose", total, lambda step, per_step: (1 + step) * per_step)
        try:
            return read("constant", total, lambda *_: 4)
        except StateError as error:
            return str(error)

    assert cluster.run("a", read_all, 3, agents=False) == [None]
    for message in cluster.run("aa", read_all, 9, agents=False):
        assert "took 1 global batches at size 1, and takes 2 at size 2" in message
    assert raylaunch.State.peek(tmp_path / "constant").step == 3


def test_a_step_may_take_fewer_global_batches_if_they_grow_with_the_world_size(cluster, tmp_path):
    def read(total):
        size = dist.get_world_size()
        with raylaunch.State({}, path=tmp_path / "run", ignore_warnings=["total"]) as state:
            batches = state.loader(range(400), global_batch_size=4 * size, shuffle=False).endless()
            return [torch.cat([next(batches) for _ in range(2 // size)]).tolist() for _ in state.steps(total)]

    cluster.run("a", read, 2)
    (first,), (second,) = cluster.run("aa", read, 3)
    assert sorted(first + second) == list(range(16, 24))


@pytest.mark.slow
@pytest.mark.parametrize(
    ("mistake", "micro_batch_size", "advice"),
    [("break", 2, "Move the break"), ("update", 2, "Move optimizer"), ("update", 4, "Move optimizer")],
)
def test_a_break_or_an_update_among_the_batches_is_refused(tmp_path, mistake, micro_batch_size, advice):
    model = nn.Linear(1, 1)
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1)

    def train():
        with raylaunch.State({"model": model, "optimizer": optimizer}, path=tmp_path) as state:
            steps = state.loader(torch.ones(40, 1), 4, micro_batch_size=micro_batch_size).steps()
            for _ in state.epochs(1):
                for _, batches in steps:
                    for batch, weight in batches:
                        (model(batch).mean() * weight).backward()
                        if mistake == "break":
                            break
                        optimizer.step()
                    optimizer.step()

    with pytest.raises(StateError, match=advice):
        train()
    assert raylaunch.State.peek(tmp_path) is None


def test_several_loaders_a_second_pass_and_a_break_between_steps():
    model = nn.Linear(1, 1)
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
    with raylaunch.State({"model": model, "optimizer": optimizer}) as state:
        first = state.loader(range(50), 5, micro_batch_size=2).steps()
        second = state.loader(range(50), 2).steps()
        third = state.loader(range(9), batch_sampler=[[0, 1, 2, 3]]).steps().endless()
        for _ in state.epochs(1):
            for (index, batches), (_, others) in zip(first, second, strict=False):
                next(iter(batches))
                weights = [(one[1], other[1]) for one, other in zip(batches, others, strict=False)]
                assert weights == [(0.4, 0.5), (0.4, 0.5), (0.2, 0)]
                optimizer.step()
                assert [len(batch) for batch, _ in batches] == [2, 2, 1]
                assert [weight for _, weight in next(third)] == [0.5, 0.25, 0.25]
                if index == 3:
                    break
    assert state.step == 4


def test_a_step_without_tokens_has_no_batches():
    with raylaunch.State({}) as state:
        steps = state.loader([0, 0, 0, 3], 2, micro_batch_size=1, shuffle=False).steps(count=torch.sum).endless()
        pairs = [[(batch.item(), weight) for batch, weight in next(steps)] for _ in state.steps(2)]
    assert pairs == [[], [(3, 0), (3, 1)]]


@pytest.mark.slow
@pytest.mark.parametrize(("length", "limit"), [(6, 3), (1000, 100)])
def test_a_training_without_tokens_is_refused(tmp_path, length, limit):
    def train(data):
        with raylaunch.State({}, path=tmp_path) as state:
            steps = state.loader(data, 2, shuffle=False).steps(count=torch.sum)
            for _ in state.epochs(2):
                for _ in steps:
                    pass
        return state.step

    with pytest.raises(StateError, match=f"first {limit} steps"):
        train([0] * length)
    assert raylaunch.State.peek(tmp_path) is None
    assert train([1] + [0] * (length - 1)) == length


@pytest.mark.parametrize(
    "arguments",
    [{"count": 5}, {"count": lambda batch: batch}, {"count": lambda _: -1}, {"no_sync": nn.Linear(1, 1)}],
)
def test_an_invalid_argument_is_named(arguments):
    def read(loader):
        return [list(loader.steps(**arguments)) for _ in state.epochs(1)]

    with raylaunch.State({}) as state, pytest.raises(StateError, match=f"^{next(iter(arguments))}"):
        read(state.loader(range(8), 4))


@pytest.mark.nightly
def test_a_static_graph_and_a_pipeline_are_refused(cluster):
    def refusals():
        model = DistributedDataParallel(nn.Linear(1, 1), static_graph=True)
        with raylaunch.State({"model": model}) as state, pytest.raises(StateError, match="static_graph"):
            state.loader(range(8), 4).steps(no_sync=model)
        stage = nn.ModuleDict({f"layer{dist.get_rank()}": nn.Linear(1, 1)})
        group, _ = dist.new_subgroups(1)
        state = raylaunch.State({"model": stage}, pipeline_stage=dist.get_rank())
        with state, pytest.raises(StateError, match="pipeline's schedule"):
            state.loader(range(8), 4, group=group).steps()

    assert cluster.run("aa", refusals, agents=False) == [None, None]
