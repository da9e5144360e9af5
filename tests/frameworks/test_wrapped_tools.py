"""Unmodified tools under `raylaunch wrap --resume-trainer` lose a rank, and end with the weights of a plain run.

LLaMA-Factory pins old libraries, so it has its own environment: `python3 -m tests.matrix tools`.
"""

from __future__ import annotations

import importlib.util
import json
import os
import subprocess
import sys
from pathlib import Path

import psutil
import pytest
import yaml

from tests.frameworks.launchers import PATIENCE_SECONDS, PROGRAMS
from tests.helpers.command_lines import CommandLine
from tests.helpers.harness import eventually

pytestmark = [pytest.mark.nightly, pytest.mark.frameworks, pytest.mark.timeout(1200)]

#: With this recipe, LLaMA-Factory itself would begin at step 0 after a restart.
RECIPE = {
    "model_name_or_path": "model",
    "stage": "sft",
    "do_train": True,
    "finetuning_type": "lora",
    "lora_dropout": 0.1,
    "dataset_dir": ".",
    "dataset": "sums",
    "template": "empty",
    "per_device_train_batch_size": 2,
    "gradient_accumulation_steps": 2,
    "learning_rate": 0.01,
    "max_steps": 60,
    "logging_steps": 7,
    "save_steps": 10,
    "overwrite_output_dir": True,
    "use_cpu": True,
    "report_to": "none",
}


@pytest.fixture
def wrap(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("PATH", os.path.dirname(sys.executable), prepend=os.pathsep)
    monkeypatch.setenv("HF_HOME", str(tmp_path / "cache"))
    monkeypatch.setenv("HF_HUB_OFFLINE", "1")
    monkeypatch.setenv("OMP_NUM_THREADS", "1")
    started = []

    def start(*command: str) -> CommandLine:
        options = ["--resume-trainer", "--max-restarts=1", "--log-dir=runs"]
        started.append(CommandLine(None, tmp_path, [*options, "--", *command], module=("raylaunch", "wrap")))
        return started[-1]

    yield start
    for line in started:
        line.end()


def kill_a_rank_and_finish(line: CommandLine, *, after: Path) -> None:
    eventually(lambda: after.exists() or line.process.poll() is not None, f"{after} exists", PATIENCE_SECONDS)
    assert after.exists(), line.stderr
    for process in psutil.process_iter(["cmdline", "cwd"]):
        if process.info["cwd"] == os.getcwd() and "rank 1 of 2" in " ".join(process.info["cmdline"] or []):
            process.kill()
    assert line.process.wait(PATIENCE_SECONDS) == 0, line.stderr
    assert "continuing from" in line.stderr


def logged_losses(output_dir: str) -> list[float]:
    history = json.loads(Path(output_dir, "trainer_state.json").read_text())["log_history"]
    return [entry["loss"] for entry in history if "loss" in entry]


@pytest.mark.matrix
@pytest.mark.skipif(importlib.util.find_spec("llamafactory") is None, reason="LLaMA-Factory isn't installed")
def test_llama_factory(wrap, monkeypatch):
    monkeypatch.setenv("FORCE_TORCHRUN", "1")
    monkeypatch.setenv("NPROC_PER_NODE", "2")
    subprocess.run([sys.executable, PROGRAMS / "tiny_llama.py", "model"], check=True)
    samples = [{"instruction": f"{number} 1", "input": "", "output": f"{number + 1}"} for number in range(60)]
    Path("sums.json").write_text(json.dumps(samples))
    Path("dataset_info.json").write_text(json.dumps({"sums": {"file_name": "sums.json"}}))
    Path("lora.yaml").write_text(yaml.safe_dump(RECIPE))
    command = ["llamafactory-cli", "train", "lora.yaml"]
    subprocess.run([*command, "output_dir=plain"], check=True)
    weights = Path("plain/adapter_model.safetensors").read_bytes()

    # Without overwrite_output_dir, the restarted tool inspects the directory, and passes its own last checkpoint.
    for output_dir, options in {"overwritten": [], "inspected": ["overwrite_output_dir=false"]}.items():
        line = wrap(*command, f"output_dir={output_dir}", *options)
        kill_a_rank_and_finish(line, after=Path(output_dir, "checkpoint-20"))
        assert Path(output_dir, "adapter_model.safetensors").read_bytes() == weights
        assert logged_losses(output_dir) == logged_losses("plain")
        assert not list(Path(output_dir).glob("_raylaunch*"))


def test_zero3(wrap):
    command = ["torchrun", "--standalone", "--nproc-per-node=2", str(PROGRAMS / "zero3_trainer.py")]
    subprocess.run([*command, "plain"], check=True)

    kill_a_rank_and_finish(wrap(*command, "killed"), after=Path("killed/out/checkpoint-20"))
    assert Path("killed/weights-0").read_text() == Path("plain/weights-0").read_text()
    assert sorted(os.listdir("killed/out")) == sorted(os.listdir("plain/out"))
