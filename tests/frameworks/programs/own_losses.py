"""Trainers that compute their loss in different ways. test_own_losses.py runs them."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import torch
import torch.distributed as dist
from transformers import Trainer, TrainingArguments

from raylaunch.integrations.transformers import train
from tests.frameworks.programs.trainer_scenarios import Leave, OwnLoading, language_model, samples, tokenizer


def token_loss(outputs: Any, labels: torch.Tensor, reduction: str = "mean") -> torch.Tensor:
    logits = outputs.logits[:, :-1].flatten(0, 1)
    return torch.nn.functional.cross_entropy(logits, labels[:, 1:].flatten(), reduction=reduction)


def batch_loss(model: Any, inputs: dict[str, Any], reduction: str = "mean") -> torch.Tensor:
    return token_loss(model(input_ids=inputs["input_ids"]), inputs["labels"], reduction)


class Mean(Trainer):
    def compute_loss(self, model: Any, inputs: Any, **_: Any) -> Any:
        self.mean_length = self.accelerator.gather(torch.tensor([inputs["labels"].shape[1] * 1.0])).mean()
        return batch_loss(model, inputs)


class DeclaredMean(Mean):
    loss_is_scaled_for_ga = False


class DividedMean(Trainer):
    def compute_loss(self, model: Any, inputs: Any, **_: Any) -> Any:
        return batch_loss(model, inputs) / self.current_gradient_accumulation_steps


class Auxiliary(Trainer):
    def compute_loss(self, model: Any, inputs: Any, num_items_in_batch: Any = None) -> Any:
        loss, outputs = super().compute_loss(model, inputs, return_outputs=True, num_items_in_batch=num_items_in_batch)
        return loss + outputs.logits.square().mean()


class AuxiliaryWithLog(Auxiliary):
    def compute_loss(self, model: Any, inputs: Any, num_items_in_batch: Any = None) -> Any:
        self.last_line = f"a batch on one of {self.args.world_size} ranks"
        return super().compute_loss(model, inputs, num_items_in_batch)


class Counted(Trainer):
    def compute_loss(self, model: Any, inputs: Any, num_items_in_batch: Any = None) -> Any:
        return batch_loss(model, inputs, "sum") / num_items_in_batch * dist.get_world_size()


class CountedWithoutSize(Trainer):
    def compute_loss(self, model: Any, inputs: Any, num_items_in_batch: Any = None) -> Any:
        return batch_loss(model, inputs, "sum") / num_items_in_batch


class CountedByAccelerator(Trainer):
    def compute_loss(self, model: Any, inputs: Any, num_items_in_batch: Any = None) -> Any:
        assert len(self.accelerator.gather(torch.ones(1))) == self.accelerator.num_processes
        return batch_loss(model, inputs, "sum") / num_items_in_batch * self.accelerator.num_processes


def share_of_rank(count: Any) -> Any:
    return count / dist.get_world_size()


class CountedInHelper(Trainer):
    def compute_loss(self, model: Any, inputs: Any, num_items_in_batch: Any = None) -> Any:
        return batch_loss(model, inputs, "sum") / share_of_rank(num_items_in_batch)


class CountedWithoutName(Trainer):
    def compute_loss(self, model: Any, inputs: Any, num_items_in_batch: Any = None) -> Any:
        return batch_loss(model, inputs, "sum") / num_items_in_batch * dist.group.WORLD.size()


class DeclaredCounted(CountedWithoutSize):
    loss_is_scaled_for_ga = True


class OwnStep(Trainer):
    def training_step(self, model: Any, inputs: Any, _count: Any = None) -> Any:
        loss = batch_loss(model, inputs)
        self.accelerator.backward(loss)
        return loss.detach()


class OwnDividedStep(Trainer):
    def training_step(self, model: Any, inputs: Any, _count: Any = None) -> Any:
        loss = batch_loss(model, inputs) / self.args.gradient_accumulation_steps
        loss.backward()
        return loss.detach()


class OwnBatches(Mean):
    def get_train_dataloader(self) -> Any:
        return super().get_train_dataloader()

    def _prepare_inputs(self, inputs: Any) -> Any:
        return super()._prepare_inputs(inputs)


MULTIPLIED_BY_SIZE = ("Counted", "CountedByAccelerator", "CountedInHelper", "CountedWithoutName")
#: These losses need no `loss_multiplies_by_world_size`.
STANDARD = ("Trainer", "SFT", "DPO", "mean_function", "counted_function")
LOSS_FUNCTIONS = {
    "mean_function": lambda outputs, labels, **_: token_loss(outputs, labels),
    "counted_function": lambda outputs, labels, num_items_in_batch: (
        token_loss(outputs, labels, "sum") / num_items_in_batch
    ),
}


def add_auxiliary_loss(_model: Any, _inputs: Any, outputs: Any) -> None:
    """Add a batch's mean inside the model, as a mixture of experts does."""
    outputs.loss = outputs.loss + outputs.logits.square().mean()


def trl_trainer(kind: str, model: Any, arguments: dict[str, Any]) -> Trainer:
    import trl
    from datasets import Dataset

    rows = samples(24)
    if kind != "SFT":
        rows = [{"prompt": "1", "chosen": f" {number} 2", "rejected": f" 3 {number}"} for number in range(1, 25)]
    models = [model, language_model(dropout=0.0)] if kind == "DPO" else [model]
    args = getattr(trl, f"{kind}Config")(**arguments, bf16=False)
    trainer_class = getattr(trl, f"{kind}Trainer")
    return trainer_class(*models, args=args, train_dataset=Dataset.from_list(rows), processing_class=tokenizer())


def run(
    folder: Path,
    kind: str,
    *,
    plain: bool = False,
    declares_scale: bool = True,
    leave_at: int | None = None,
    falls_back: bool = False,
    has_loss_kwargs: bool = True,
    has_auxiliary_loss: bool = False,
    **arguments: Any,
) -> list[float]:
    """Return each step's loss and gradient norm, followed by the weights. Unlike Adam, SGD reveals any scale."""
    arguments = {"per_device_train_batch_size": 2, "gradient_accumulation_steps": 2, **arguments}
    arguments |= {"output_dir": str(folder), "max_steps": 4, "logging_steps": 1}
    arguments |= {"optim": "sgd", "learning_rate": 0.1, "save_strategy": "no", "use_cpu": True, "disable_tqdm": True}
    model = language_model(dropout=0.0)
    model.accepts_loss_kwargs = has_loss_kwargs
    if has_auxiliary_loss:
        model.register_forward_hook(add_auxiliary_loss)
    if kind in ("SFT", "DPO"):
        trainer = trl_trainer(kind, model, arguments)
    else:
        trainer_class = Trainer if kind in LOSS_FUNCTIONS else globals()[kind]
        if falls_back:
            trainer_class = type(kind, (OwnLoading, trainer_class), {})
        args = TrainingArguments(**arguments)
        # With a global batch of 8, the third step is an epoch's last, and has half as many batches.
        trainer = trainer_class(model, args, train_dataset=samples(20), compute_loss_func=LOSS_FUNCTIONS.get(kind))
    trainer.add_callback(Leave(leave_at))
    if plain:
        trainer.train()
    elif declares_scale and kind not in STANDARD:
        train(trainer, loss_multiplies_by_world_size=kind in MULTIPLIED_BY_SIZE)
    else:
        train(trainer)
    logged = [row[key] for row in trainer.state.log_history if "loss" in row for key in ("loss", "grad_norm")]
    return logged + torch.nn.utils.parameters_to_vector(model.parameters()).tolist()
