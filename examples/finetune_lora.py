r"""Fine-tune a language model with LoRA and Transformers' Trainer. One changed line makes the script survive failures.

    pip install ".[frameworks]"
    raylaunch run --standalone --nproc-per-node=2 --max-restarts=3 examples/finetune_lora.py --output_dir lora-run

Each rank takes a GPU if the machine has GPUs. So with a single GPU, write --nproc-per-node=1.

On a cluster, the run can shrink and grow. `output_dir` must then be a directory that all nodes share:

    raylaunch run --nnodes=1:4 --nproc-per-node=2 --world-sizes=2,4,8 --max-restarts=3 \
        examples/finetune_lora.py --output_dir /shared/lora-run

If you kill a rank, the run recovers and repeats a few steps. The script also runs under torchrun and plain Python.
It accepts `--model`, `--text` and all options of `TrainingArguments`; `--help` lists them.

By default, distilgpt2 (350 MB, from the Hugging Face hub) learns to write like the first act of Shakespeare's
"Richard III", which is in the public domain. That takes some minutes on two CPU cores.
"""

from __future__ import annotations

import math
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

import torch
from peft import LoraConfig, get_peft_model
from transformers import AutoModelForCausalLM, AutoTokenizer, HfArgumentParser, Trainer, TrainingArguments, set_seed

from raylaunch.integrations.transformers import train

PROMPT = "GLOUCESTER:\nWhat news"


@dataclass
class TaskArguments:
    """The command-line options that this script adds to `TrainingArguments`."""

    model: str = field(
        default="distilbert/distilgpt2", metadata={"help": "a causal language model, by name or directory"}
    )
    text: str = field(default=str(Path(__file__).with_name("richard_iii.txt")), metadata={"help": "a text file"})
    block_size: int = field(default=64, metadata={"help": "the number of tokens in a sample"})
    global_batch_size: int = field(default=8, metadata={"help": "the number of samples in a step, on all ranks"})


def main() -> None:
    parser = HfArgumentParser((TaskArguments, TrainingArguments))
    parser.set_defaults(
        num_train_epochs=2,
        per_device_train_batch_size=1,
        learning_rate=1e-3,
        warmup_steps=4,
        logging_steps=2,
        use_cpu=not torch.cuda.is_available(),
        ddp_find_unused_parameters=False,
    )
    task, arguments = parser.parse_args_into_dataclasses()

    # Choose the gradient accumulation so that the global batch size is the same for any initial world size.
    samples_per_pass = arguments.world_size * arguments.per_device_train_batch_size
    if task.global_batch_size % samples_per_pass:
        parser.error(f"--global_batch_size must be a multiple of {samples_per_pass}, the ranks times their batch size")
    arguments.gradient_accumulation_steps = task.global_batch_size // samples_per_pass

    set_seed(arguments.seed)
    tokenizer = AutoTokenizer.from_pretrained(task.model)
    model = load_model(task.model)
    samples = load_samples(task, tokenizer)
    test_size = task.global_batch_size
    steps_per_epoch = (len(samples) - test_size) // task.global_batch_size
    train_size = steps_per_epoch * task.global_batch_size
    trainer = Trainer(
        model=model, args=arguments, train_dataset=samples[:train_size], eval_dataset=samples[-test_size:]
    )

    train(trainer)  # This line replaces trainer.train().

    # The following code runs only when the training is complete.
    trainer.save_model()
    trainer.save_state()
    perplexity = math.exp(trainer.evaluate()["eval_loss"])
    if trainer.is_world_process_zero():
        print(f"Perplexity on unseen text: {perplexity:.1f}. The adapter is in {arguments.output_dir}.")
        print(continue_text(PROMPT, model, tokenizer))


def load_model(name: str) -> Any:
    """Return the pretrained model with a LoRA adapter. raylaunch leaves the frozen weights out of its snapshots."""
    base = AutoModelForCausalLM.from_pretrained(name)
    # Each rank draws its own dropout masks. Disable dropout, so that the result is the same at every world size.
    for module in base.modules():
        if isinstance(module, torch.nn.Dropout):
            module.p = 0.0
    is_gpt2 = base.config.model_type == "gpt2"  # GPT-2 stores its weight matrices transposed.
    return get_peft_model(base, LoraConfig(task_type="CAUSAL_LM", r=8, lora_alpha=16, fan_in_fan_out=is_gpt2))


def load_samples(task: TaskArguments, tokenizer: Any) -> list[dict[str, torch.Tensor]]:
    """Split the text into blocks of tokens. The labels equal the inputs, because the model shifts the labels itself."""
    text = Path(task.text).read_text(encoding="utf-8")
    tokens = tokenizer(text, verbose=False, return_tensors="pt").input_ids[0]
    blocks = tokens.split(task.block_size)
    return [{"input_ids": block, "labels": block} for block in blocks if len(block) == task.block_size]


def continue_text(prompt: str, model: Any, tokenizer: Any) -> str:
    """Return the prompt with the model's continuation."""
    inputs = tokenizer(prompt, return_tensors="pt").to(model.device)
    tokens = model.generate(**inputs, max_new_tokens=40, do_sample=True, pad_token_id=tokenizer.eos_token_id)
    return str(tokenizer.decode(tokens[0]))


if __name__ == "__main__":
    main()
