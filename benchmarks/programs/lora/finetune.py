"""Fine-tunes a tiny Llama with `Trainer` and LoRA, and resumes from its last checkpoint. It doesn't import raylaunch.

torchrun --standalone --nproc-per-node=2 finetune.py FOLDER
"""
# ruff: noqa: E402 - The libraries must see the variables from the `.env` file.

import os
import sys
from pathlib import Path

from dotenv import load_dotenv

load_dotenv(Path(__file__).with_name(".env"))

from transformers import Trainer, TrainingArguments, set_seed
from transformers.trainer_utils import get_last_checkpoint

from benchmarks.programs.lora.parts import BenchmarkCallback, build_dataset, build_model


def train(folder: str, *, compiles: bool = False) -> None:
    set_seed(0)
    arguments = TrainingArguments(
        output_dir=f"{folder}/output",
        learning_rate=float(os.environ["LEARNING_RATE"]),
        max_steps=100,
        per_device_train_batch_size=2,
        logging_steps=1,
        save_steps=2,
        report_to="tensorboard",
        use_cpu=True,
        ddp_backend="gloo",
        torch_compile=compiles,
    )
    trainer = Trainer(build_model(), arguments, train_dataset=build_dataset(), callbacks=[BenchmarkCallback(folder)])
    os.makedirs(arguments.output_dir, exist_ok=True)
    trainer.train(resume_from_checkpoint=get_last_checkpoint(arguments.output_dir))


if __name__ == "__main__":
    train(sys.argv[1])
