"""Transformers' Trainer with a GPT-2 that is built from a config, in the manner of run_clm.py."""

from __future__ import annotations

import logging
import sys
from pathlib import Path

import transformers
from transformers import (
    AutoConfig,
    AutoModelForCausalLM,
    HfArgumentParser,
    Trainer,
    TrainingArguments,
    default_data_collator,
    set_seed,
)

from benchmarks.programs.first_step import record_first_step
from benchmarks.programs.model import BLOCK_SIZE, HEADS, LAYERS, VOCABULARY, WIDTH, load_blocks

logger = logging.getLogger(__name__)


def last_checkpoint(folder: str) -> str | None:
    # trainer_state.json is written last: a checkpoint without it is incomplete.
    complete = [path.parent for path in Path(folder).glob("checkpoint-*/trainer_state.json") if path.stat().st_size]
    return str(max(complete, key=lambda path: int(path.name.split("-")[1]))) if complete else None


def parse_arguments() -> TrainingArguments:
    parser = HfArgumentParser(TrainingArguments)
    parser.set_defaults(use_cpu=True, max_steps=100_000, save_steps=50, save_total_limit=2, logging_steps=50)
    (args,) = parser.parse_args_into_dataclasses()
    return args


def build_trainer(args: TrainingArguments) -> Trainer:
    logging.basicConfig(format="%(asctime)s - %(levelname)s - %(name)s - %(message)s", stream=sys.stdout)
    transformers.utils.logging.set_verbosity(args.get_process_log_level())
    logger.warning("Process rank: %s of %s, device: %s", args.process_index, args.world_size, args.device)
    set_seed(args.seed)

    config = AutoConfig.for_model(
        "gpt2",
        vocab_size=VOCABULARY,
        n_positions=BLOCK_SIZE,
        n_embd=WIDTH,
        n_head=HEADS,
        n_layer=LAYERS,
        bos_token_id=0,
        eos_token_id=0,
    )
    return Trainer(
        model=AutoModelForCausalLM.from_config(config),
        args=args,
        train_dataset=[{"input_ids": block, "labels": block} for block in load_blocks()],
        data_collator=default_data_collator,
    )


def main() -> None:
    args = parse_arguments()
    record_first_step(args.output_dir)
    trainer = build_trainer(args)
    result = trainer.train(resume_from_checkpoint=last_checkpoint(args.output_dir))
    trainer.save_model()
    trainer.log_metrics("train", result.metrics)


if __name__ == "__main__":
    main()
