"""Trainers that load their weights and form their batches themselves. test_trainer_subclasses.py runs them."""

from __future__ import annotations

import random
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import torch
from transformers import BertConfig, BertModel, Trainer, TrainingArguments

from raylaunch.integrations import transformers as integration
from raylaunch.integrations.transformers import _support
from tests.frameworks.programs.trainer_scenarios import (
    Failure,
    Failures,
    full_weights,
    language_model,
    samples,
    tokenizer,
)


class Batches:
    """Chooses the samples by the epoch, and the order of the batches with the global generator."""

    batch_size = 2
    drop_last = True

    def __init__(self, *, seed: int, missing: int) -> None:
        self.seed = seed
        self.missing = missing
        self.epoch = 0

    def set_epoch(self, epoch: int) -> None:
        self.epoch = epoch

    def __len__(self) -> int:
        return 8

    def __iter__(self) -> Iterator[list[int]]:
        indices = random.Random(self.seed + self.epoch).sample(range(16), 16)
        for number in torch.randperm(len(self) - self.missing).tolist():
            yield indices[2 * number : 2 * number + 2]


class OwnFormat(Trainer):
    batches: Batches

    def _save(self, output_dir: str, state_dict: Any = None) -> None:
        Path(output_dir).mkdir(parents=True, exist_ok=True)
        torch.save(self.model.state_dict(), Path(output_dir, "own.bin"))

    def _load_from_checkpoint(self, checkpoint: str) -> None:
        self.model.load_state_dict(torch.load(Path(checkpoint, "own.bin")))

    def _load_best_model(self) -> None:
        self._load_from_checkpoint(self.state.best_model_checkpoint)

    def get_train_dataloader(self) -> Any:
        options = {"batch_sampler": self.batches, "collate_fn": self.data_collator}
        return self.accelerator.prepare(torch.utils.data.DataLoader(self.train_dataset, **options))


class WithAverage(OwnFormat):
    def _load_from_checkpoint(self, checkpoint: str) -> None:
        for module in (self.model, self.average):
            module.load_state_dict(torch.load(Path(checkpoint, "own.bin")))


class WithCounter(OwnFormat):
    def _load_from_checkpoint(self, checkpoint: str) -> None:
        self.model.load_state_dict(torch.load(Path(checkpoint, "own.bin")))
        self.model.counter = int(Path(checkpoint, "counter").read_text())


class Extending(OwnFormat):
    def _load_from_checkpoint(self, checkpoint: str) -> None:
        super()._load_from_checkpoint(checkpoint)
        self.model.teacher.load_state_dict(torch.load(Path(checkpoint, "teacher.bin")))


def own_trainer(kind: str, *, order_seed: int = 0, missing: int = 0, **arguments: Any) -> Trainer:
    args = TrainingArguments(**arguments)
    trainer = globals()[kind](language_model(), args, train_dataset=samples(16), eval_dataset=samples(4))
    trainer.batches = Batches(seed=order_seed, missing=missing)
    return trainer


def sentence_trainer(folder: Path, *, has_two_datasets: bool = False, **arguments: Any) -> Trainer:
    """Return a trainer for pairs of sentences, of which many share their first sentence."""
    from datasets import Dataset
    from sentence_transformers import (
        SentenceTransformer,
        SentenceTransformerTrainer,
        SentenceTransformerTrainingArguments,
    )
    from sentence_transformers.sentence_transformer.losses import MultipleNegativesRankingLoss

    args = SentenceTransformerTrainingArguments(**arguments)
    base = folder / "base"
    torch.manual_seed(0)
    sizes = {"hidden_size": 8, "intermediate_size": 8, "num_hidden_layers": 1, "num_attention_heads": 1}
    encoder = BertModel(BertConfig(vocab_size=64, **sizes))
    if args.process_index == 0:
        encoder.save_pretrained(base)
        tokenizer().save_pretrained(base)
    if args.world_size > 1:
        torch.distributed.barrier()

    model = SentenceTransformer(str(base), device="cpu")
    pairs = Dataset.from_list([{"anchor": f"1 {number % 5}", "positive": f"2 {number}"} for number in range(16)])
    data = {"first": pairs.take(8), "second": pairs.skip(8)} if has_two_datasets else pairs
    loss = MultipleNegativesRankingLoss(model)
    return SentenceTransformerTrainer(model, args, train_dataset=data, eval_dataset=pairs.take(4), loss=loss)


def run(
    folder: Path,
    *,
    kind: str = "OwnFormat",
    plain: bool = False,
    falls_back: bool = False,
    fails_at: int | None = None,
    options: dict[str, Any] | None = None,
    **arguments: Any,
) -> dict[str, Any] | None:
    """Train for three epochs, and return the steps and the weights, or None after a failure."""
    folder.mkdir(exist_ok=True)
    arguments = {
        "output_dir": str(folder / "out"),
        "per_device_train_batch_size": 2,
        "per_device_eval_batch_size": 2,
        "learning_rate": 0.05,
        "save_strategy": "no",
        "use_cpu": True,
        "report_to": "none",
        "disable_tqdm": True,
        **arguments,
    }
    trainer = sentence_trainer(folder, **arguments) if kind == "sentences" else own_trainer(kind, **arguments)
    watcher = Failures(folder, [("on_optimizer_step", fails_at)])
    trainer.add_callback(watcher)
    if falls_back:
        _support.REQUIRED_ATTRIBUTES += ("a_name_of_another_version",)
    try:
        trainer.train() if plain else integration.train(trainer, **{"overhead": "every_step", **(options or {})})
    except Failure:
        return None
    return {"steps": watcher.steps, "weights": full_weights(trainer)}
