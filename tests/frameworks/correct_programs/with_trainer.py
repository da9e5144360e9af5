"""Programs that train through the integration for Transformers' `Trainer`."""

from __future__ import annotations

import json
import os
import random
import shutil

import datasets
import peft
import torch
import torch.distributed as dist
import transformers
from torch.utils.data import Subset
from transformers import EarlyStoppingCallback, LlamaConfig, LlamaForCausalLM, Trainer, TrainingArguments

from raylaunch.integrations.transformers import train
from tests.unit.state.correct_programs import parts


class Regressor(torch.nn.Module):
    def __init__(self):
        super().__init__()
        self.layers = parts.network()

    def forward(self, inputs, labels):
        outputs = self.layers(inputs)
        return {"loss": torch.nn.functional.mse_loss(outputs, labels), "logits": outputs}


def rows(length=parts.SAMPLES, *, seed=0, sign=1):
    inputs, targets = parts.table(length, seed=seed)
    return [{"inputs": row, "labels": sign * target} for row, target in zip(inputs, targets, strict=True)]


def arguments(output_dir, **changes):
    defaults = {
        "num_train_epochs": 3,
        "per_device_train_batch_size": 4,
        "gradient_accumulation_steps": 2,
        "learning_rate": 0.02,
        "save_strategy": "no",
        "report_to": "none",
        "use_cpu": True,
        "disable_tqdm": True,
    }
    return TrainingArguments(output_dir=str(output_dir), **(defaults | changes))


def tiny_llama():
    sizes = {"hidden_size": 8, "intermediate_size": 8, "num_hidden_layers": 1, "num_attention_heads": 2}
    return LlamaForCausalLM(LlamaConfig(vocab_size=len(parts.WORDS), **sizes))


def tokenize(row):
    ids = [parts.WORDS.index(word) for word in row["text"].split()[:5]]
    return {"input_ids": ids, "labels": ids}


def trainer_with_a_dated_run_name(job):
    """The program derives its accumulation from the world size, and evaluates after training."""
    transformers.set_seed(0)
    training_arguments = arguments(
        job.checkpoints,
        run_name=f"baseline-{job.now:%Y%m%d-%H%M}",
        gradient_accumulation_steps=2 // dist.get_world_size(),
        ddp_find_unused_parameters=False if dist.get_world_size() > 1 else None,
        lr_scheduler_type="cosine",
        warmup_steps=3,
    )
    trainer = Trainer(Regressor(), training_arguments, train_dataset=rows(), eval_dataset=rows(16, seed=1))
    train(trainer, overhead=job.overhead)
    return {**trainer.model.state_dict(), "test_loss": torch.tensor(trainer.evaluate()["eval_loss"])}


def trainer_with_a_tokenized_cache(job):
    """The first job trains on the table that it has built in memory, and later jobs on the saved table."""
    transformers.set_seed(0)
    training_arguments = arguments(
        job.checkpoints, max_steps=14, learning_rate=0.005, save_strategy="steps", save_steps=5
    )
    cache = job.shared / "tokenized"
    with training_arguments.main_process_first():
        if cache.exists():
            dataset = datasets.load_from_disk(cache)
        else:
            texts = datasets.Dataset.from_dict({"text": parts.sentences()})
            dataset = texts.shuffle(seed=0).map(tokenize, remove_columns=["text"])
            dataset.save_to_disk(cache)
    trainer = Trainer(tiny_llama(), training_arguments, train_dataset=dataset)
    train(trainer, overhead=job.overhead)
    return trainer.model.state_dict()


def trainer_with_lora(job):
    """Each job copies the base to its node, and collects the target modules in a set."""
    local_base = os.path.abspath("base")
    with parts.rank_zero_first():
        if not (job.shared / "base").exists():
            transformers.set_seed(1)
            tiny_llama().save_pretrained(job.shared / "base")
        if not os.path.exists(local_base):
            shutil.copytree(job.shared / "base", local_base)
    transformers.set_seed(0)
    base = LlamaForCausalLM.from_pretrained(local_base)
    targets = {name.rpartition(".")[2] for name, _ in base.named_modules() if name.endswith("_proj")}
    model = peft.get_peft_model(base, peft.LoraConfig(r=2, lora_alpha=4, target_modules=list(targets)))
    dataset = [tokenize({"text": text}) for text in parts.sentences()]
    trainer = Trainer(model, arguments(job.checkpoints, num_train_epochs=2), train_dataset=dataset)
    train(trainer, overhead=job.overhead)
    return model.merge_and_unload().state_dict()


def trainer_that_stops_early(job):
    transformers.set_seed(0)
    training_arguments = arguments(
        job.checkpoints,
        num_train_epochs=20,
        eval_strategy="epoch",
        save_strategy="epoch",
        save_total_limit=1,
        load_best_model_at_end=True,
    )
    trainer = Trainer(
        Regressor(),
        training_arguments,
        train_dataset=rows(),
        eval_dataset=rows(16, seed=1, sign=-1),
        callbacks=[EarlyStoppingCallback(early_stopping_patience=2)],
    )
    train(trainer, overhead=job.overhead)
    return {**trainer.model.state_dict(), "steps": torch.tensor(trainer.state.global_step)}


def trainer_with_a_drawn_seed(job):
    seeds = [random.randint(1, 10_000)]
    dist.broadcast_object_list(seeds)
    transformers.set_seed(seeds[0])
    trainer = Trainer(Regressor(), arguments(job.checkpoints, seed=seeds[0]), train_dataset=rows())
    train(trainer, overhead=job.overhead)
    return trainer.model.state_dict()


class Records(torch.utils.data.Dataset):
    def __init__(self, options):
        self.options = options
        self.lines = options["file"].read_text().splitlines()

    def __len__(self):
        return len(self.lines)

    def __getitem__(self, index):
        return {name: torch.tensor(values) for name, values in json.loads(self.lines[index]).items()}


def trainer_for_each_fold(job):
    file = job.shared / "records.jsonl"
    with parts.rank_zero_first():
        if not file.exists():
            file.write_text("\n".join(json.dumps(row, default=torch.Tensor.tolist) for row in rows()))
    dataset = Records({"file": file, "log_dir": os.path.abspath(f"logs/{job.now:%d-%H%M}")})
    weights = {}
    for fold in range(2):
        trainer = Trainer(
            model_init=lambda: Regressor(),
            args=arguments(job.checkpoints / f"fold-{fold}"),
            train_dataset=Subset(dataset, range(fold, len(dataset), 2)),
        )
        train(trainer, overhead=job.overhead)
        weights |= trainer.model.state_dict(prefix=f"{fold}.")
    return weights
