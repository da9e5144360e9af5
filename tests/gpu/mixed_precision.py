"""Trainings of a small Llama in mixed precision, with dropout, a fused optimizer, and a loader with pinned memory.

Each function takes a folder for its files, and a `Progress`. Without `Progress.is_protected`, it doesn't use raylaunch.
"""

from __future__ import annotations

import functools
from collections.abc import Callable
from pathlib import Path

import lightning
import peft
import torch
import torch.distributed as dist
import transformers
from torch.distributed.fsdp import MixedPrecisionPolicy, fully_shard
from torch.utils.data import DataLoader

import raylaunch
from raylaunch.integrations import transformers as integration
from raylaunch.integrations.lightning import Snapshots
from tests.gpu.programs import STEPS, is_deadly, kill, weights_of

LOADER_OPTIONS = {"num_workers": 1, "pin_memory": True}
BATCH_SIZE = 2


class Progress:
    """Records the steps of a training, and kills the last rank of a protected training once."""

    def __init__(self, *, is_protected: bool) -> None:
        self.is_protected = is_protected
        self.steps: list[int] = []
        self.initial_weights: list[float] = []

    def begin_step(self, step: int) -> None:
        self.steps.append(step)
        if self.is_protected and is_deadly(step):
            kill()


def compare(name: str, folder: Path) -> dict:
    """Train with raylaunch's protection, and then again without it."""
    torch.use_deterministic_algorithms(True)
    train: Callable[[Path, Progress], torch.nn.Module] = TRAININGS[name]
    protected, undisturbed = Progress(is_protected=True), Progress(is_protected=False)
    return {
        "weights": weights_of(train(folder / "protected", protected)),
        "undisturbed_weights": weights_of(train(folder / "undisturbed", undisturbed)),
        "initial_weights": undisturbed.initial_weights,
        "first_step": protected.steps[0],
    }


def make_llama() -> torch.nn.Module:
    torch.manual_seed(0)
    torch.cuda.manual_seed(dist.get_rank())
    config = transformers.LlamaConfig(
        vocab_size=32,
        hidden_size=32,
        intermediate_size=32,
        num_hidden_layers=1,
        num_attention_heads=2,
        attention_dropout=0.1,
        use_cache=False,
    )
    return transformers.LlamaForCausalLM(config)


def make_rows() -> list[dict]:
    """Return the rows of five steps, so that the kill comes in the second epoch."""
    tokens = torch.randint(32, (5 * BATCH_SIZE * dist.get_world_size(), 8), generator=torch.Generator().manual_seed(0))
    return [{"input_ids": row, "labels": row} for row in tokens]


def train_with_fsdp2(folder: Path, progress: Progress) -> torch.nn.Module:
    model = make_llama().cuda()
    progress.initial_weights = weights_of(model)
    mesh = dist.init_device_mesh("cuda", (dist.get_world_size(),))
    for part in (*model.model.layers, model):
        fully_shard(part, mesh=mesh, mp_policy=MixedPrecisionPolicy(torch.bfloat16, reduce_dtype=torch.float32))
    optimizer = torch.optim.AdamW(model.parameters(), fused=True)

    def train(steps, batches):
        for step in steps:
            progress.begin_step(step)
            batch = {name: tensor.cuda(non_blocking=True) for name, tensor in next(batches).items()}
            model(**batch).loss.backward()
            torch.nn.utils.clip_grad_norm_(model.parameters(), max_norm=1.0)
            optimizer.step()
            optimizer.zero_grad()

    rows = make_rows()
    if progress.is_protected:
        with raylaunch.State({"model": model, "optimizer": optimizer}, path=folder, overhead="every_step") as state:
            loader = state.loader(rows, BATCH_SIZE * dist.get_world_size(), shuffle=False, **LOADER_OPTIONS)
            train(state.steps(STEPS), loader.endless())
    else:
        own_rows = rows[dist.get_rank() :: dist.get_world_size()]
        train(range(STEPS), iter(DataLoader(2 * own_rows, BATCH_SIZE, **LOADER_OPTIONS)))
    return model


def train_with_trainer(folder: Path, progress: Progress, *, uses_lora: bool) -> torch.nn.Module:
    class Callback(transformers.TrainerCallback):
        def on_step_begin(self, args, state, control, **_):
            progress.begin_step(state.global_step)

    model = make_llama()
    if uses_lora:
        model = peft.get_peft_model(model, peft.LoraConfig(target_modules=["q_proj", "v_proj"], lora_dropout=0.1))
    progress.initial_weights = weights_of(model)
    arguments = transformers.TrainingArguments(
        str(folder),
        max_steps=STEPS,
        per_device_train_batch_size=BATCH_SIZE,
        bf16=uses_lora,
        fp16=not uses_lora,
        optim="adamw_torch_fused",
        dataloader_num_workers=1,
        dataloader_pin_memory=True,
        ddp_find_unused_parameters=False,
        report_to=[],
        disable_tqdm=True,
    )
    trainer = transformers.Trainer(model, arguments, train_dataset=make_rows(), callbacks=[Callback()])
    if progress.is_protected:
        integration.train(trainer, overhead="every_step")
    else:
        trainer.train()
    return model


def train_with_lightning(folder: Path, progress: Progress) -> torch.nn.Module:
    class Module(lightning.LightningModule):
        def __init__(self):
            super().__init__()
            self.llama = make_llama()

        def training_step(self, batch):
            progress.begin_step(self.global_step)
            return self.llama(**batch).loss

        def configure_optimizers(self):
            return torch.optim.AdamW(self.parameters(), fused=True)

    module = Module()
    progress.initial_weights = weights_of(module)
    trainer = lightning.Trainer(
        devices=1,
        num_nodes=dist.get_world_size(),
        strategy="ddp",
        precision="16-mixed",
        max_steps=STEPS,
        callbacks=[Snapshots(folder / "state", overhead="every_step")] if progress.is_protected else [],
        default_root_dir=folder,
        logger=False,
        enable_progress_bar=False,
        enable_model_summary=False,
    )
    trainer.fit(module, DataLoader(make_rows(), BATCH_SIZE, shuffle=True, **LOADER_OPTIONS))
    return module


TRAININGS = {
    "fsdp2": train_with_fsdp2,
    "trainer_fp16": functools.partial(train_with_trainer, uses_lora=False),
    "trainer_lora_bf16": functools.partial(train_with_trainer, uses_lora=True),
    "lightning_fp16": train_with_lightning,
}
