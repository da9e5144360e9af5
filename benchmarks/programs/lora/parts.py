"""The project's model and data, and the callback through which the benchmark observes the training run."""

import os
import time
from pathlib import Path
from typing import Any

from datasets import Dataset
from peft import LoraConfig, get_peft_model
from transformers import AutoConfig, AutoModelForCausalLM, TrainerCallback

from benchmarks.programs.train_ddp import IDLE_SECONDS, all_see, note_first_step, write


def build_model() -> Any:
    config = AutoConfig.for_model(
        "llama", vocab_size=256, hidden_size=64, intermediate_size=128, num_hidden_layers=2, num_attention_heads=4
    )
    adapter = LoraConfig(task_type="CAUSAL_LM", target_modules=["q_proj", "v_proj"])
    return get_peft_model(AutoModelForCausalLM.from_config(config), adapter)


def build_dataset() -> Any:
    def tokenize(row: dict[str, str]) -> dict[str, list[int]]:
        tokens = list(row["text"].encode())
        return {"input_ids": tokens, "labels": tokens}

    texts = [f"The square of {number:3} is {number**2:5}." for number in range(256)]
    return Dataset.from_dict({"text": texts}).map(tokenize, remove_columns="text")


class BenchmarkCallback(TrainerCallback):  # type: ignore[misc]
    """Records the first step of each process. After a checkpoint, the ranks wait until they are killed or stopped."""

    def __init__(self, folder: str) -> None:
        self._folder = folder
        self._has_stepped = False

    def on_step_end(self, _arguments: Any, state: Any, _control: Any, **_: Any) -> None:
        if not self._has_stepped:
            note_first_step(self._folder, step=state.global_step)
        self._has_stepped = True

    def on_save(self, _arguments: Any, state: Any, control: Any, **_: Any) -> None:
        write(f"{self._folder}/saved-{os.environ['RANK']}.json", state.global_step)
        while not all_see(Path(self._folder, "stop")):
            time.sleep(IDLE_SECONDS)
        control.should_training_stop = True
        write(f"{self._folder}/last-{os.environ['RANK']}.json", time.monotonic())
