"""Programs whose loops do more than the guide's: they skip steps, average weights, stop early or change their data."""

from __future__ import annotations

import copy
import math

import torch
import torch.distributed as dist
from torch import nn
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.fsdp import fully_shard
from torch.nn.parallel import DistributedDataParallel
from torch.optim import lr_scheduler, swa_utils
from torch.utils.data import ConcatDataset, Subset, TensorDataset, WeightedRandomSampler

import raylaunch
from tests.unit.state.correct_programs import parts
from tests.unit.state.correct_programs.parts import BATCH, backward, network, samples, train_epoch, validation_loss


def set_up():
    torch.manual_seed(0)
    model = DistributedDataParallel(network())
    optimizer = torch.optim.AdamW(model.parameters(), lr=0.02)
    return model, optimizer, {"model": model, "optimizer": optimizer}


def damaged_samples():
    inputs, targets = parts.table(64)
    targets[[5, 40]] = math.nan
    return TensorDataset(inputs, targets)


def skips_a_nan_loss(job):
    model, optimizer, entries = set_up()
    with raylaunch.State(entries, path=job.checkpoints, overhead=job.overhead) as state:
        loader = state.loader(damaged_samples(), global_batch_size=BATCH)
        for _ in state.epochs(3):
            for _, batch in loader:
                loss = parts.regression_loss(model, batch)
                total = loss.detach().clone()
                dist.all_reduce(total)
                if not total.isfinite():
                    continue
                loss.backward()
                optimizer.step()
                optimizer.zero_grad()
    return model.module.state_dict()


def skips_nan_gradients(job):
    """The dropped gradients stay until the next step clears them."""
    model, optimizer, entries = set_up()
    with raylaunch.State(entries, path=job.checkpoints, overhead=job.overhead) as state:
        loader = state.loader(damaged_samples(), global_batch_size=BATCH, micro_batch_size=2)
        for _ in state.epochs(3):
            for _, batches in loader.steps():
                optimizer.zero_grad()
                backward(model, batches)
                if nn.utils.clip_grad_norm_(model.parameters(), max_norm=1.0).isfinite():
                    optimizer.step()
    return model.module.state_dict()


def leaves_a_step_at_a_nan_loss(job):
    """A late step is given up at its first bad micro-batch."""
    model, optimizer, entries = set_up()
    inputs, targets = parts.table(160)
    targets[8 * 16] = math.nan
    with raylaunch.State(entries, path=job.checkpoints, overhead=job.overhead) as state:
        dataset = TensorDataset(inputs, targets)
        loader = state.loader(dataset, global_batch_size=BATCH, micro_batch_size=2, shuffle=False)
        for _ in state.epochs(1):
            for _, batches in loader.steps():
                for batch, weight in batches:
                    loss = parts.regression_loss(model, batch)
                    total = loss.detach().clone()
                    dist.all_reduce(total)
                    if not total.isfinite():
                        break
                    (loss * weight).backward()
                else:
                    optimizer.step()
                optimizer.zero_grad()
    return model.module.state_dict()


def gradient_scaler(job):
    """The scale grows until the gradients overflow, and the scaler then skips the update."""
    model, optimizer, entries = set_up()
    scaler = torch.amp.GradScaler("cpu", init_scale=2.0**10, growth_interval=3)
    with raylaunch.State({**entries, "scaler": scaler}, path=job.checkpoints, overhead=job.overhead) as state:
        loader = state.loader(damaged_samples(), global_batch_size=BATCH)
        for _ in state.epochs(3):
            for _, batches in loader.steps():
                for batch, weight in batches:
                    scaler.scale(parts.regression_loss(model, batch) * weight).backward()
                scaler.step(optimizer)
                scaler.update()
                optimizer.zero_grad()
    return model.module.state_dict()


def gan(job):
    """The generator is updated in every second step, and leaves gradients in the critic."""
    torch.manual_seed(0)
    generator = DistributedDataParallel(network(inputs=2, outputs=4))
    critic = DistributedDataParallel(nn.Sequential(nn.utils.spectral_norm(nn.Linear(4, 4)), network()))
    generator_optimizer = torch.optim.Adam(generator.parameters(), lr=0.01, betas=(0.5, 0.999))
    critic_optimizer = torch.optim.RMSprop(critic.parameters(), lr=0.01)
    entries = {"generator": generator, "critic": critic, "optimizers": [generator_optimizer, critic_optimizer]}
    with raylaunch.State(entries, path=job.checkpoints, overhead=job.overhead) as state:
        loader = state.loader(samples(), global_batch_size=BATCH)
        for _ in state.epochs(3):
            for index, (real, _) in loader:
                with torch.no_grad():
                    fake = generator(torch.randn(len(real), 2))
                critic_optimizer.zero_grad()
                real_scores, fake_scores = critic(torch.cat([real, fake])).chunk(2)
                (nn.functional.softplus(-real_scores) + nn.functional.softplus(fake_scores)).mean().backward()
                critic_optimizer.step()
                if index % 2 == 1:
                    generator_optimizer.zero_grad()
                    nn.functional.softplus(-critic(generator(torch.randn(len(real), 2)))).mean().backward()
                    generator_optimizer.step()
    return generator.module.state_dict()


def moving_average(job):
    model, optimizer, entries = set_up()
    average = swa_utils.AveragedModel(model.module, multi_avg_fn=swa_utils.get_ema_multi_avg_fn(0.9))
    warm_up = lr_scheduler.LinearLR(optimizer, start_factor=0.1, total_iters=4)
    decay = lr_scheduler.CosineAnnealingLR(optimizer, T_max=14)
    scheduler = lr_scheduler.SequentialLR(optimizer, [warm_up, decay], milestones=[4])
    entries |= {"average": average, "scheduler": scheduler}
    with raylaunch.State(entries, path=job.checkpoints, overhead=job.overhead) as state:
        loader = state.loader(samples(), global_batch_size=BATCH)
        for _ in state.epochs(3):
            for _, batches in loader.steps():
                backward(model, batches)
                optimizer.step()
                optimizer.zero_grad()
                scheduler.step()
                average.update_parameters(model.module)
    return average.state_dict()


def early_stopping(job):
    """The validation set has the opposite targets, so its loss soon rises. Each best epoch is saved."""
    model, optimizer, entries = set_up()
    inputs, targets = parts.table(13, seed=1)
    scheduler = lr_scheduler.ReduceLROnPlateau(optimizer, factor=0.5, patience=0)
    best_model = copy.deepcopy(model.module)
    entries |= {"scheduler": scheduler, "best_model": best_model, "best_loss": math.inf, "bad_epochs": 0}
    with raylaunch.State(entries, path=job.checkpoints, overhead=job.overhead) as state:
        loader = state.loader(samples(), global_batch_size=BATCH)
        for _ in state.epochs(50):
            model.train()
            train_epoch(model, optimizer, loader)
            model.eval()
            loss = validation_loss(model.module, TensorDataset(inputs, -targets))
            scheduler.step(loss)
            state["bad_epochs"] += 1
            if loss < state["best_loss"]:
                state["best_loss"] = loss
                state["bad_epochs"] = 0
                best_model.load_state_dict(model.module.state_dict())
                state.save()
            if state["bad_epochs"] == 3:
                break
    return {**best_model.state_dict(prefix="best."), **model.module.state_dict()}


def saves_each_epoch_and_stops_at_a_target(job):
    """The last epoch has a `save()` just before the `break`."""
    model, optimizer, entries = set_up()
    with raylaunch.State(entries, path=job.checkpoints, overhead=job.overhead) as state:
        loader = state.loader(samples(), global_batch_size=BATCH)
        for _ in state.epochs(50):
            train_epoch(model, optimizer, loader)
            state.save(keep=True)
            if validation_loss(model.module, samples()) < 0.33:
                break
    return model.module.state_dict()


def curriculum(job):
    model, optimizer, entries = set_up()
    dataset = samples()
    easiest_first = dataset.tensors[0].norm(dim=1).argsort().tolist()
    subset = Subset(dataset, easiest_first)
    with raylaunch.State(entries, path=job.checkpoints, overhead=job.overhead) as state:
        loader = state.loader(subset, global_batch_size=BATCH)
        for epoch in state.epochs(4):
            subset.indices = easiest_first[: 24 + 8 * epoch]
            train_epoch(model, optimizer, loader)
    return model.module.state_dict()


def active_learning(job):
    """The labeled indices depend on the model, so their list is an entry."""
    model, optimizer, entries = set_up()
    inputs, targets = parts.table()
    labeled = list(range(16))
    with raylaunch.State({**entries, "labeled": labeled}, path=job.checkpoints, overhead=job.overhead) as state:
        loader = state.loader(Subset(TensorDataset(inputs, targets), labeled), global_batch_size=BATCH)
        for _ in state.epochs(4):
            train_epoch(model, optimizer, loader)
            least_certain_first = model.module(inputs).detach().abs().flatten().argsort().tolist()
            labeled.extend([index for index in least_certain_first if index not in labeled][:BATCH])
    return model.module.state_dict()


def hard_example_mining(job):
    model, optimizer, entries = set_up()
    inputs, targets = parts.table()
    sampler = WeightedRandomSampler(torch.ones(len(inputs)), num_samples=len(inputs))
    with raylaunch.State({**entries, "weights": sampler.weights}, path=job.checkpoints, overhead=job.overhead) as state:
        loader = state.loader(TensorDataset(inputs, targets), global_batch_size=BATCH, sampler=sampler)
        for _ in state.epochs(3):
            train_epoch(model, optimizer, loader)
            with torch.no_grad():
                sampler.weights.copy_(1 + 3 * ((model.module(inputs) - targets).abs().flatten() > 0.5))
    return model.module.state_dict()


def annealed_module_setting(job):
    """The loop sets an attribute that the module prints, as a schedule for dropout or a temperature does."""
    torch.manual_seed(0)
    activation = nn.LeakyReLU(0.5)
    model = DistributedDataParallel(nn.Sequential(nn.Linear(4, 8), activation, nn.Linear(8, 1)))
    optimizer = torch.optim.SGD(model.parameters(), lr=0.05, momentum=0.9)
    with raylaunch.State(
        {"model": model, "optimizer": optimizer}, path=job.checkpoints, overhead=job.overhead
    ) as state:
        loader = state.loader(samples(), global_batch_size=BATCH)
        for epoch in state.epochs(3):
            activation.negative_slope = 0.5 / (1 + epoch)
            train_epoch(model, optimizer, loader)
    return model.module.state_dict()


def accumulation_with_one_cycle(job):
    """The last step of each epoch is incomplete."""
    model, optimizer, entries = set_up()
    with raylaunch.State(entries, path=job.checkpoints, overhead=job.overhead) as state:
        loader = state.loader(samples(45), global_batch_size=BATCH, micro_batch_size=2, drop_last=False)
        steps = loader.steps(no_sync=model)
        scheduler = lr_scheduler.OneCycleLR(optimizer, max_lr=0.05, epochs=3, steps_per_epoch=len(steps))
        state["scheduler"] = scheduler
        for _ in state.epochs(3):
            for _, batches in steps:
                backward(model, batches)
                nn.utils.clip_grad_norm_(model.parameters(), max_norm=0.5)
                optimizer.step()
                optimizer.zero_grad()
                scheduler.step()
    return model.module.state_dict()


def random_windows_of_tokens(job):
    """A loop without a loader, which sets the rate by hand, and has two groups of parameters."""
    torch.manual_seed(1337 + dist.get_rank())
    tokens = torch.tensor([parts.WORDS.index(word) for line in parts.sentences() for word in line.split()])
    model = DistributedDataParallel(parts.language_model())
    matrices = [parameter for parameter in model.parameters() if parameter.dim() > 1]
    vectors = [parameter for parameter in model.parameters() if parameter.dim() == 1]
    optimizer = torch.optim.AdamW([{"params": matrices}, {"params": vectors, "weight_decay": 0.0}], lr=0.02)
    accumulation = 2 // dist.get_world_size()
    with raylaunch.State(
        {"model": model, "optimizer": optimizer}, path=job.checkpoints, overhead=job.overhead
    ) as state:
        for step in state.steps(18):
            for group in optimizer.param_groups:
                group["lr"] = 0.01 * (1 + math.cos(math.pi * step / 18))
            for _ in range(accumulation):
                starts = torch.randint(len(tokens) - 6, size=(4, 1))
                (parts.next_token_loss(model, tokens[starts + torch.arange(6)]) / accumulation).backward()
            optimizer.step()
            optimizer.zero_grad()
    return model.module.state_dict()


def mean_teacher_on_two_data_sets(job):
    model, optimizer, entries = set_up()
    teacher = copy.deepcopy(model.module).requires_grad_(False)
    with raylaunch.State({**entries, "teacher": teacher}, path=job.checkpoints, overhead=job.overhead) as state:
        labeled = state.loader(ConcatDataset([samples(24), samples(24, seed=1)]), global_batch_size=BATCH)
        unlabeled = state.loader(parts.table(40, seed=2)[0], global_batch_size=BATCH).endless()
        for _ in state.epochs(3):
            for _, (inputs, targets) in labeled:
                extra = next(unlabeled)
                batch = torch.cat([inputs, extra]), torch.cat([targets, teacher(extra)])
                parts.regression_loss(model, batch).backward()
                optimizer.step()
                optimizer.zero_grad()
                for old, new in zip(teacher.parameters(), model.parameters(), strict=True):
                    old.lerp_(new.detach(), weight=0.2)
    return teacher.state_dict()


def sharded_with_counted_steps(job):
    torch.manual_seed(0)
    model = network()
    mesh = init_device_mesh("cpu", (dist.get_world_size(),))
    fully_shard(model[0], mesh=mesh)
    fully_shard(model, mesh=mesh)
    optimizer = torch.optim.AdamW(model.parameters(), lr=0.02)
    scheduler = lr_scheduler.LambdaLR(optimizer, lambda step: min((step + 1) / 4, 1 - step / 20))
    entries = {"model": model, "optimizer": optimizer, "scheduler": scheduler}
    with raylaunch.State(entries, path=job.checkpoints, overhead=job.overhead) as state:
        steps = state.loader(samples(), global_batch_size=BATCH, micro_batch_size=4).steps().endless()
        for _ in state.steps(16):
            backward(model, next(steps))
            optimizer.step()
            optimizer.zero_grad()
            scheduler.step()
    return {name: tensor.full_tensor() for name, tensor in model.state_dict().items()}


def initializes_below_the_state(job):
    """The set-up loads weights, synchronizes the average, keeps the initial checkpoint, and adds a scheduler."""
    model, optimizer, entries = set_up()
    average = copy.deepcopy(model.module).requires_grad_(False)
    with raylaunch.State(entries | {"average": average}, path=job.checkpoints, overhead=job.overhead) as state:
        loader = state.loader(samples(), global_batch_size=BATCH)
        scheduler = state["scheduler"] = lr_scheduler.ExponentialLR(optimizer, gamma=0.5)
        torch.manual_seed(1)
        model.module.load_state_dict(network().state_dict())
        state.save(keep=True)
        average.load_state_dict(model.module.state_dict())
        for _ in state.epochs(3):
            train_epoch(model, optimizer, loader)
            scheduler.step()
            for mean, parameter in zip(average.parameters(), model.parameters(), strict=True):
                mean.lerp_(parameter.detach(), 0.5)
    return average.state_dict()
