"""Programs with several stages, folds or trials, in one State or in several."""

from __future__ import annotations

import torch
from torch import nn
from torch.nn.parallel import DistributedDataParallel
from torch.utils.data import Subset, TensorDataset

import raylaunch
from tests.unit.state.correct_programs import parts
from tests.unit.state.correct_programs.parts import BATCH, fit, network, samples, train_epoch, validation_loss


def pretrain_then_fine_tune(job):
    """The second stage has another head, data set and rate."""
    torch.manual_seed(0)
    inputs, _ = parts.table()
    model = network(outputs=4)
    fit(job, model, TensorDataset(inputs, inputs), path=job.checkpoints / "pretraining")
    model[2] = nn.Linear(8, 1)
    return fit(job, model, samples(seed=1), rate=0.005, path=job.checkpoints / "fine_tuning")


def stages_on_one_path(job):
    """Each stage opens a State with a higher total."""
    torch.manual_seed(0)
    model = DistributedDataParallel(network())
    optimizer = torch.optim.Adam(model.parameters(), lr=0.02)
    entries = {"model": model, "optimizer": optimizer}
    for total, loss in [(1, parts.regression_loss), (3, absolute_loss)]:
        with raylaunch.State(entries, path=job.checkpoints, overhead=job.overhead) as state:
            loader = state.loader(samples(), global_batch_size=BATCH)
            for _ in state.epochs(total):
                train_epoch(model, optimizer, loader, loss)
    return model.module.state_dict()


def stages_that_lower_the_rate(job):
    """Each stage on the path lowers the rate below its State."""
    torch.manual_seed(0)
    model = DistributedDataParallel(network())
    optimizer = torch.optim.Adam(model.parameters(), lr=0.04)
    entries = {"model": model, "optimizer": optimizer}
    for total in (1, 3):
        with raylaunch.State(
            entries, path=job.checkpoints, overhead=job.overhead, hyperparameter_policy="saved"
        ) as state:
            loader = state.loader(samples(), global_batch_size=BATCH)
            optimizer.param_groups[0]["lr"] /= 2
            for _ in state.epochs(total):
                train_epoch(model, optimizer, loader)
    return model.module.state_dict()


def absolute_loss(model, batch):
    inputs, targets = batch
    return nn.functional.smooth_l1_loss(model(inputs), targets, beta=0.2)


def stages_with_a_drawn_seed(job):
    """A job that is requeued in the second stage finds the first one finished under another seed."""
    torch.manual_seed(int(job.now.timestamp()))
    model = network()
    fit(job, model, samples(), path=job.checkpoints / "first")
    return fit(job, model, samples(seed=1), rate=0.005, path=job.checkpoints / "second")


def unfreezes_in_a_later_epoch(job):
    torch.manual_seed(0)
    model = DistributedDataParallel(network(), find_unused_parameters=True)
    backbone, _, head = model.module
    groups = [{"params": backbone.parameters(), "lr": 0.005}, {"params": head.parameters()}]
    optimizer = torch.optim.AdamW(groups, lr=0.02)
    with raylaunch.State(
        {"model": model, "optimizer": optimizer}, path=job.checkpoints, overhead=job.overhead
    ) as state:
        loader = state.loader(samples(), global_batch_size=BATCH)
        for epoch in state.epochs(3):
            backbone.requires_grad_(epoch >= 2)
            train_epoch(model, optimizer, loader)
    return model.module.state_dict()


def linear_probe_then_all_layers(job):
    torch.manual_seed(0)
    model = network()
    for stage, rate in [("probe", 0.05), ("all_layers", 0.005)]:
        model[0].requires_grad_(stage == "all_layers")
        wrapped = DistributedDataParallel(model)
        optimizer = torch.optim.Adam([weight for weight in model.parameters() if weight.requires_grad], lr=rate)
        entries = {"model": wrapped, "optimizer": optimizer}
        with raylaunch.State(entries, path=job.checkpoints / stage, overhead=job.overhead) as state:
            loader = state.loader(samples(), global_batch_size=BATCH)
            for _ in state.epochs(2):
                train_epoch(wrapped, optimizer, loader)
    return model.state_dict()


def second_optimizer_for_the_last_epochs(job):
    torch.manual_seed(0)
    model = DistributedDataParallel(network())
    adam = torch.optim.Adam(model.parameters(), lr=0.02)
    sgd = torch.optim.SGD(model.parameters(), lr=0.02, momentum=0.9)
    entries = {"model": model, "adam": adam, "sgd": sgd}
    with raylaunch.State(entries, path=job.checkpoints, overhead=job.overhead) as state:
        loader = state.loader(samples(), global_batch_size=BATCH)
        for epoch in state.epochs(3):
            train_epoch(model, adam if epoch < 1 else sgd, loader)
    return model.module.state_dict()


def cross_validation(job):
    dataset = samples()
    weights = {}
    for fold in range(3):
        torch.manual_seed(fold)
        model = network()
        indices = [index for index in range(len(dataset)) if index % 3 != fold]
        fit(job, model, Subset(dataset, indices), path=job.checkpoints / f"fold-{fold}")
        weights |= model.state_dict(prefix=f"{fold}.")
    return weights


def distillation(job):
    """The student's data set holds what the trained teacher predicts."""
    torch.manual_seed(0)
    teacher = network()
    fit(job, teacher, samples(), path=job.checkpoints / "teacher")
    inputs, _ = parts.table(seed=1)
    with torch.no_grad():
        dataset = TensorDataset(inputs, teacher(inputs))
    return fit(job, nn.Linear(4, 1), dataset, path=job.checkpoints / "student")


def train_then_evaluate(job):
    """The script's second half loads the result into a new model, as a separate command would."""
    torch.manual_seed(0)
    fit(job, network(), samples())
    model = network().eval()
    raylaunch.State.load(job.checkpoints, {"model": model})
    return {**model.state_dict(), "test_loss": torch.tensor(validation_loss(model, samples(13, seed=1)))}


class LowRankLinear(nn.Module):
    def __init__(self, base, *, rank, alpha):
        super().__init__()
        self.base = base.requires_grad_(False)
        self.down = nn.Parameter(torch.randn(base.in_features, rank) / rank)
        self.up = nn.Parameter(torch.zeros(rank, base.out_features))
        self.scale = alpha / rank

    def extra_repr(self):
        return f"scale={self.scale}"

    def forward(self, inputs):
        return self.base(inputs) + self.scale * inputs @ self.down @ self.up


def adapters_that_are_merged_afterwards(job):
    torch.manual_seed(0)
    base = network().requires_grad_(False)
    adapter = base[0] = LowRankLinear(base[0], rank=2, alpha=4)
    model = DistributedDataParallel(base)
    optimizer = torch.optim.AdamW([adapter.down, adapter.up], lr=0.02)
    entries = {"model": model, "optimizer": optimizer}
    with raylaunch.State(entries, path=job.checkpoints, skip_frozen=["model"], overhead=job.overhead) as state:
        loader = state.loader(samples(), global_batch_size=BATCH)
        for _ in state.epochs(3):
            train_epoch(model, optimizer, loader)
    adapter.base.weight += adapter.scale * (adapter.down @ adapter.up).detach().T
    return adapter.base.state_dict()
