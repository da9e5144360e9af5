"""TRL's SFT through `accelerate launch`, which engages FSDP only on GPUs."""

from __future__ import annotations

import os
import sys

import pytest

from tests.cuda.simulated_gpus import gpu_environment
from tests.helpers.command_lines import PRELUDE, CommandLine, said
from tests.helpers.harness import nothing_is_left

pytestmark = pytest.mark.nightly

CONFIG = """
compute_environment: LOCAL_MACHINE
distributed_type: FSDP
mixed_precision: bf16
num_machines: 1
num_processes: 2
main_process_port: 0
fsdp_config:
  fsdp_version: 2
  fsdp_auto_wrap_policy: TRANSFORMER_BASED_WRAP
  fsdp_reshard_after_forward: true
  fsdp_cpu_ram_efficient_loading: false
  fsdp_state_dict_type: SHARDED_STATE_DICT
"""
IMPORTS = """
import torch
from datasets import Dataset
from tokenizers import Tokenizer, models
from transformers import LlamaConfig, LlamaForCausalLM, PreTrainedTokenizerFast, TrainerCallback
from trl import SFTConfig, SFTTrainer
"""
SFT = """
# The simulated GPUs have only the CPU's kernels, and TRL 1.20 has no option to avoid the others.
from trl.kernels import chunked_logprob
chunked_logprob._TRITON_AVAILABLE = False
chunked_logprob._MM_OUT_DTYPE = False

name = sys.argv[1]
steps = []

class Kill(TrainerCallback):
    def on_step_begin(self, args, state, control, **kwargs):
        steps.append(state.global_step)
        if (name, RANK, state.global_step) == ("wrapped", "1", 4) and not (OUT / "killed").exists():
            say("killed")
            os.kill(os.getpid(), signal.SIGKILL)

torch.manual_seed(0)
config = LlamaConfig(vocab_size=16, hidden_size=8, intermediate_size=8, num_hidden_layers=1, num_attention_heads=2,
                     attn_implementation="eager")
words = Tokenizer(models.WordLevel({str(number): number for number in range(16)}, unk_token="0"))
trainer = SFTTrainer(
    LlamaForCausalLM(config),
    args=SFTConfig(name, max_steps=6, per_device_train_batch_size=2, learning_rate=0.01, save_strategy="no",
                   optim="adamw_torch", disable_tqdm=True),
    train_dataset=Dataset.from_dict({"input_ids": torch.randint(2, 16, (32, 6)).tolist()}),
    processing_class=PreTrainedTokenizerFast(tokenizer_object=words, pad_token="0", eos_token="1"),
    callbacks=[Kill()],
)
trainer.train()

# Only a sharded parameter has `to_local`.
weights = torch.cat([parameter.to_local().detach().cpu().flatten() for parameter in trainer.model.parameters()])
say(f"{name}-{RANK}", {"weights": weights.tolist(), "steps": steps})
torch.distributed.destroy_process_group()
"""


def test_a_killed_rank_changes_no_weight(libraries, tmp_path, request):
    (tmp_path / "fsdp2.yaml").write_text(CONFIG)
    (tmp_path / "sft.py").write_text(IMPORTS + PRELUDE + SFT)
    line = ["--config_file", "fsdp2.yaml", "sft.py"]
    environment = {**gpu_environment(libraries, "wrapped", (0, 1)), "HF_HUB_OFFLINE": "1"}
    environment["TORCH_DISABLE_NATIVE_JIT"] = "1"  # torch 2.14 would use Triton for some operators.

    plain = CommandLine(None, tmp_path, [*line, "plain"], module=["accelerate.commands.launch"], **environment)
    request.addfinalizer(plain.process.terminate)
    assert plain.process.wait() == 0, plain.stderr

    options = ["--max-restarts=1", "--resume-trainer", "--address=local", f"--log-dir={tmp_path / 'runs'}"]
    options.append("--preload=trl.trainer.sft_trainer")  # The simulation prevents the automatic early imports.
    command = [os.path.join(os.path.dirname(sys.executable), "accelerate"), "launch", *line, "wrapped"]
    wrapped = CommandLine(None, tmp_path, [*options, "--", *command], module=["raylaunch", "wrap"], **environment)
    request.addfinalizer(wrapped.end)
    assert wrapped.process.wait() == 0, wrapped.stderr

    for rank in range(2):
        resumed = said(wrapped, f"wrapped-{rank}")
        assert resumed["steps"][0] > 0, wrapped.stdout + wrapped.stderr
        assert resumed["weights"] == said(plain, f"plain-{rank}")["weights"]
    nothing_is_left(tmp_path / "runs")
