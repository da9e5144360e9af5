"""Small Lightning trainings with many features, and a record of everything that a resume must leave unchanged."""

from __future__ import annotations

import copy
import itertools
import os
from collections.abc import Callable
from pathlib import Path
from typing import Any

import lightning
import torch
import torchmetrics
from lightning.pytorch import callbacks
from lightning.pytorch.loggers import Logger
from torch import nn
from torch.distributed.tensor import DTensor
from torch.utils.data import DataLoader, Dataset, IterableDataset

from raylaunch.integrations import _calls
from raylaunch.integrations.lightning import Snapshots

#: Called at the points at which a test may end the process, with the name of the point and `global_step`.
Point = Callable[[str, int], None]


class CrashError(Exception):
    """Simulates the death of the process."""


class Samples(Dataset):
    def __init__(self, length: int, *, is_noisy: bool = False) -> None:
        self.inputs = torch.randn(length, 4, generator=torch.Generator().manual_seed(1))
        self.is_noisy = is_noisy

    def __len__(self) -> int:
        return len(self.inputs)

    def __getitem__(self, index: int) -> tuple[int, torch.Tensor]:
        return index, self.inputs[index] + (torch.randn(4) / 10 if self.is_noisy else 0)


class Stream(IterableDataset):
    def __iter__(self):
        return (Samples(12)[index] for index in range(12))


class Record(Logger):
    """Appends the logged values to a file. Like most loggers, this logger has a new version in each process."""

    name = "record"

    def __init__(self, folder: Path) -> None:
        super().__init__()
        self.folder = folder
        self.number = os.urandom(4).hex()

    @property
    def version(self) -> str:
        return self.number

    def log_hyperparams(self, *_: Any) -> None:
        pass

    def log_metrics(self, metrics: dict[str, float], step: int) -> None:
        for name, value in metrics.items():
            note(self.folder, f"{name}@{step}", value)


def note(folder: Path, key: str, value: Any) -> None:
    with (folder / f"notes-{os.environ.get('RANK', '0')}").open("a") as file:
        file.write(f"{key}={value}\n")


def notes(folder: Path, rank: int = 0) -> dict[str, str]:
    """Return the last value of each key that a rank has noted."""
    return dict(line.split("=") for line in (folder / f"notes-{rank}").read_text().splitlines())


class Counter(callbacks.Callback):
    """Counts hooks, each of which must take effect exactly once."""

    def on_train_start(self, *_: Any) -> None:
        self.counts = getattr(self, "counts", {"epochs": 0, "batches": 0, "validations": 0})

    def on_train_epoch_start(self, *_: Any) -> None:
        self.counts["epochs"] += 1

    def on_train_batch_start(self, *_: Any) -> None:
        self.counts["batches"] += 1

    def on_validation_end(self, trainer: Any, _: Any) -> None:
        if trainer.state.fn == "fit" and not trainer.sanity_checking:
            self.counts["validations"] += 1

    def state_dict(self) -> dict[str, int]:
        return getattr(self, "counts", {})

    def load_state_dict(self, state: dict[str, int]) -> None:
        self.counts = state


class Model(lightning.LightningModule):
    """The base of all trainings. A subclass changes the model, the data and the arguments of the `Trainer`."""

    length = 20
    batch_size = 4
    is_random = True

    def __init__(self, folder: Path, point: Point) -> None:
        super().__init__()
        self.folder = folder
        self.point = point
        self.backbone = nn.Linear(4, 8)
        self.middle = nn.Sequential(nn.BatchNorm1d(8), nn.Dropout(0.2)) if self.is_random else nn.Tanh()
        self.head = nn.Linear(8, 1)
        self.scale = 1.0

    def arguments(self) -> dict[str, Any]:
        return {}

    def loss(self, inputs: torch.Tensor) -> torch.Tensor:
        outputs = self.head(self.middle(self.backbone(inputs))).float()
        return self.scale * nn.functional.mse_loss(outputs, inputs.sum(1, keepdim=True))

    def training_step(self, batch: Any, index: int) -> torch.Tensor:
        self.point("training", self.global_step)
        note(self.folder, f"samples {self.global_step} {index} of {self.trainer.world_size}", batch[0].tolist())
        loss = self.loss(batch[1])
        self.log("loss", loss)
        return loss

    def validation_step(self, batch: Any, _: int) -> None:
        self.point("validation", self.global_step)
        self.log("score", self.loss(batch[1]), batch_size=len(batch[1]))

    def on_train_end(self) -> None:
        self.point("end", self.global_step)

    def train_dataloader(self) -> Any:
        return DataLoader(Samples(self.length, is_noisy=self.is_random), batch_size=self.batch_size, shuffle=True)

    def val_dataloader(self) -> Any:
        return DataLoader(Samples(8), batch_size=4)

    def configure_optimizers(self) -> Any:
        return torch.optim.SGD([weight for weight in self.parameters() if weight.requires_grad], 0.05, momentum=0.9)


class Usual(Model):
    """Accumulation with a short last step, a schedule by step, an average of the weights, and hooks with effects."""

    def arguments(self) -> dict[str, Any]:
        best = callbacks.ModelCheckpoint(monitor="score", save_top_k=2)
        regular = callbacks.ModelCheckpoint(self.folder / "regular", every_n_train_steps=2, save_top_k=-1)
        others = [callbacks.EarlyStopping("score", patience=9), callbacks.WeightAveraging()]
        return {"accumulate_grad_batches": 2, "callbacks": [best, regular, *others]}

    def on_train_epoch_start(self) -> None:
        self.scale = 1 / (1 + self.current_epoch + torch.rand(()).item())
        self.head.weight.data *= 0.9 + torch.rand(()) / 10

    def configure_optimizers(self) -> Any:
        optimizer = super().configure_optimizers()
        steps = self.trainer.estimated_stepping_batches
        scheduler = torch.optim.lr_scheduler.OneCycleLR(optimizer, 0.05, total_steps=steps)
        return [optimizer], [{"scheduler": scheduler, "interval": "step"}]


class StopsEarly(Model):
    """Schedules by epoch and by plateau, a loader's generator, a scaler, and early stopping before `min_epochs`."""

    length = 8

    def arguments(self) -> dict[str, Any]:
        stopping = callbacks.EarlyStopping("score", patience=1, min_delta=100)
        scaler = torch.amp.GradScaler("cpu", init_scale=2.0**17, growth_interval=2)
        precision = lightning.pytorch.plugins.MixedPrecision("16-mixed", "cpu", scaler)
        return {"max_epochs": 9, "min_epochs": 3, "callbacks": [stopping], "plugins": [precision]}

    def train_dataloader(self) -> Any:
        return DataLoader(Samples(self.length), batch_size=4, shuffle=True, generator=torch.Generator().manual_seed(3))

    def configure_optimizers(self) -> Any:
        optimizer = super().configure_optimizers()
        plateau = torch.optim.lr_scheduler.ReduceLROnPlateau(optimizer, factor=0.5, patience=0, threshold=0.99)
        by_epoch = torch.optim.lr_scheduler.StepLR(optimizer, 1, gamma=0.8)
        return [optimizer], [{"scheduler": plateau, "monitor": "score"}, {"scheduler": by_epoch}]


class Workers(Model):
    """Persistent workers, `max_steps`, a limit, and validation that is counted across the epochs."""

    def arguments(self) -> dict[str, Any]:
        limits = {"max_epochs": None, "max_steps": 5, "limit_train_batches": 3}
        return {**limits, "val_check_interval": 2, "check_val_every_n_epoch": None}

    def train_dataloader(self) -> Any:
        return DataLoader(Samples(self.length), batch_size=4, shuffle=True, num_workers=1, persistent_workers=True)

    def val_dataloader(self) -> Any:
        return DataLoader(Samples(8), batch_size=4, num_workers=1, persistent_workers=True)


class Finetuning(Model):
    """Callbacks that unfreeze parameters and change the accumulation, and a loader that depends on the epoch."""

    def arguments(self) -> dict[str, Any]:
        changes = [callbacks.BackboneFinetuning(1), callbacks.GradientAccumulationScheduler({0: 1, 1: 2})]
        schedule = {"check_val_every_n_epoch": 2, "val_check_interval": 0.5, "reload_dataloaders_every_n_epochs": 2}
        return {**schedule, "max_epochs": 4, "callbacks": changes}

    def train_dataloader(self) -> Any:
        length = 8 + 2 * self.current_epoch
        sampler = torch.utils.data.WeightedRandomSampler(range(1, length + 1), length)
        return DataLoader(Samples(length), batch_size=4, sampler=sampler)


class Manual(Model):
    """Two optimizers, which accumulate by hand, and a frozen teacher that only the checkpoint's hooks know."""

    length = 16

    def __init__(self, folder: Path, point: Point) -> None:
        super().__init__(folder, point)
        self.automatic_optimization = False
        self.history = torch.zeros(3000)

    def training_step(self, batch: Any, index: int) -> None:
        loss = super().training_step(batch, index)
        self.history += loss.detach()
        self.manual_backward(loss + self.history[0] * self.head.bias.sum() / 100)
        if index % 2:
            for optimizer in self.optimizers():
                optimizer.step()
                optimizer.zero_grad()

    def on_save_checkpoint(self, checkpoint: dict[str, Any]) -> None:
        checkpoint["history"] = self.history

    def on_load_checkpoint(self, checkpoint: dict[str, Any]) -> None:
        self.history = checkpoint["history"]

    def configure_optimizers(self) -> Any:
        others = [*self.middle.parameters(), *self.head.parameters()]
        return [torch.optim.Adam(self.backbone.parameters(), 0.01), torch.optim.SGD(others, 0.01, momentum=0.9)]


class Lora(Model):
    """A PEFT model, and a frozen copy of it that follows the training."""

    length = 8

    def __init__(self, folder: Path, point: Point) -> None:
        import peft

        super().__init__(folder, point)
        self.backbone = peft.get_peft_model(nn.Sequential(self.backbone), peft.LoraConfig(r=2, target_modules=["0"]))
        self.teacher = copy.deepcopy(self.backbone).requires_grad_(False)

    def on_train_batch_end(self, *_: Any) -> None:
        for parameter in self.teacher.parameters():
            parameter.data += self.head.bias.data


class Averages(Model):
    """Metrics, an average whose start differs between the ranks, and an average that only rank 0 keeps."""

    length = 16

    def __init__(self, folder: Path, point: Point) -> None:
        super().__init__(folder, point)
        self.worst = torchmetrics.MaxMetric()
        self.losses = torchmetrics.CatMetric()
        self.teacher = nn.Parameter(torch.full((3000,), float(os.environ["RANK"])), requires_grad=False)
        self.average = torch.zeros(3000)

    def arguments(self) -> dict[str, Any]:
        return {"callbacks": [callbacks.EMAWeightAveraging(update_starting_at_step=3)]}

    def on_train_batch_end(self, outputs: Any, *_: Any) -> None:
        self.worst.update(outputs["loss"])
        self.losses.update(outputs["loss"])
        self.average += outputs["loss"]

    def on_save_checkpoint(self, checkpoint: dict[str, Any]) -> None:
        if self.trainer.is_global_zero:
            checkpoint["average"] = self.average

    def on_load_checkpoint(self, checkpoint: dict[str, Any]) -> None:
        self.average = checkpoint["average"]

    def on_train_end(self) -> None:
        note(self.folder, "result", (self.worst.compute(), self.losses.compute().tolist(), self.average[0]))


class Compilable(Model):
    """Has a step that `torch.compile` can trace."""

    def on_train_batch_start(self, *_: Any) -> None:
        self.point("training", self.global_step)

    def training_step(self, batch: Any, index: int) -> torch.Tensor:
        return self.loss(batch[1])


class Resizable(Model):
    """Has no randomness, so the weights don't depend on the world size. The samples don't fill the last step."""

    length = 27
    batch_size = 2
    is_random = False

    def arguments(self) -> dict[str, Any]:
        return {"accumulate_grad_batches": 2, "val_check_interval": 4, "max_epochs": 3}

    def configure_optimizers(self) -> Any:
        optimizer = super().configure_optimizers()
        steps = self.trainer.estimated_stepping_batches
        scheduler = torch.optim.lr_scheduler.LambdaLR(optimizer, lambda step: 1 - step / steps)
        return [optimizer], [{"scheduler": scheduler, "interval": "step"}]


class Sharded(Resizable):
    def arguments(self) -> dict[str, Any]:
        strategy = lightning.pytorch.strategies.ModelParallelStrategy(int(os.environ["WORLD_SIZE"]), 1)
        return {**super().arguments(), "strategy": strategy}

    def configure_model(self) -> None:
        for layer in (self.backbone, self.head):
            torch.distributed.fsdp.fully_shard(layer, mesh=self.device_mesh["data_parallel"])


class Streaming(Model):
    def arguments(self) -> dict[str, Any]:
        return {"callbacks": [callbacks.ModelCheckpoint(self.folder / "own", every_n_train_steps=2)]}

    def train_dataloader(self) -> Any:
        return DataLoader(Stream(), batch_size=4)


def never_crashes(_name: str, _step: int) -> None:
    pass


def build(
    name: str, folder: Path, point: Point = never_crashes, *, options: dict[str, Any] | None, **changes: Any
) -> tuple[Any, Model]:
    """Return a `Trainer` and a module. `options` are passed to `Snapshots`; with None, the callback is left out."""
    _calls.outcomes_by_path.clear()  # Each Trainer stands for a new process.
    folder.mkdir(exist_ok=True)
    torch.manual_seed(0)
    model = globals()[name](folder, point)
    arguments = {
        "accelerator": "cpu",
        "devices": int(os.environ.get("LOCAL_WORLD_SIZE", "1")),
        "num_nodes": int(os.environ.get("GROUP_WORLD_SIZE", "1")),
        "max_epochs": 2,
        "logger": Record(folder),
        "log_every_n_steps": 1,
        "default_root_dir": folder,
        "enable_progress_bar": False,
        "enable_model_summary": False,
        **model.arguments(),
        **changes,
    }
    own_callbacks = arguments.get("callbacks", [])
    arguments["enable_checkpointing"] = any(isinstance(item, callbacks.Checkpoint) for item in own_callbacks)
    arguments["callbacks"] = [Counter(), *own_callbacks]
    if options is not None:
        arguments["callbacks"].append(Snapshots(folder / "state", **options))
    return lightning.Trainer(**arguments), model


def train(name: str, folder: Path, *point: Point, ckpt_path: Any = None, **arguments: Any) -> dict[str, Any]:
    """Run a training run, and return the outcome. The arguments are passed to `build`."""
    trainer, model = build(name, folder, *point, **arguments)
    try:
        trainer.fit(model, ckpt_path=ckpt_path)
    finally:
        trainer.fit_loop.teardown()  # The garbage collector would wait five seconds for each persistent worker.
    return outcome(trainer, model)


def outcome(trainer: Any, model: Model) -> dict[str, Any]:
    tensors = [value.full_tensor() if isinstance(value, DTensor) else value for value in model.state_dict().values()]
    (counter,) = (callback for callback in trainer.callbacks if isinstance(callback, Counter))
    return {
        "weights": torch.cat([tensor.flatten().double() for tensor in tensors]).tolist(),
        "steps": (trainer.global_step, trainer.current_epoch),
        "rates": [group["lr"] for optimizer in trainer.optimizers for group in optimizer.param_groups],
        "counts": getattr(counter, "counts", None),
        "metrics": {name: value.item() for name, value in trainer.callback_metrics.items()},
        "patience": [callback.wait_count for callback in trainer.early_stopping_callbacks],
        "best": [
            (str(item.best_model_score), Path(item.best_model_path).name) for item in trainer.checkpoint_callbacks
        ],
        "scaler": trainer.precision_plugin.state_dict(),
    }


def crashes_at(*points: tuple[str, int]) -> Point:
    def point(name: str, step: int) -> None:
        if (name, step) in points:
            raise CrashError

    return point


def train_with_crashes(name: str, folder: Path, **arguments: Any) -> tuple[dict[str, Any], int]:
    """Crash once in each step, in each validation and at the end. Return the outcome and the number of crashes."""
    passed = set()

    def point(*place: Any) -> None:
        if place not in passed:
            passed.add(place)
            raise CrashError

    for crashes in itertools.count():
        try:
            return train(name, folder, point, options={}, **arguments), crashes
        except CrashError:
            continue
    raise AssertionError
