"""The LoRA example, with the real distilgpt2, loses a rank and then a node, and ends like an undisturbed run."""

from __future__ import annotations

import json
import os
import re
import subprocess
import sys
from pathlib import Path

import pytest

from tests.frameworks.launchers import PATIENCE_SECONDS
from tests.helpers.command_lines import CommandLine
from tests.helpers.harness import eventually, nothing_is_left

pytestmark = [pytest.mark.nightly, pytest.mark.frameworks]

EXAMPLE = Path(__file__).parents[2] / "examples" / "finetune_lora.py"
STEPS = 24
OPTIONS = f"--max_steps={STEPS} --block_size=16 --global_batch_size=2 --logging_steps=1 --disable_tqdm=true".split()


def logged(folder: Path, name: str) -> list[float]:
    history = json.loads((folder / "trainer_state.json").read_text())["log_history"]
    return [line[name] for line in history if name in line]


def test_the_example_survives_a_killed_rank_and_a_lost_node(changing_nodes, tmp_path):
    from safetensors.torch import load_file

    undisturbed = tmp_path / "undisturbed"
    disturbed = tmp_path / "disturbed"
    one_thread = {**os.environ, "OMP_NUM_THREADS": "1"}  # On a busy machine, several threads are far slower.
    subprocess.run([sys.executable, EXAMPLE, *OPTIONS, f"--output_dir={undisturbed}"], env=one_thread, check=True)

    launcher = ["--nnodes=1:2", "--nproc-per-node=1", "--max-restarts=3", "--spares=0", "--rdzv-id=lora"]
    launcher.append(f"--log-dir={tmp_path / 'runs'}")
    command = CommandLine(changing_nodes, tmp_path, [*launcher, str(EXAMPLE), *OPTIONS, f"--output_dir={disturbed}"])

    def steps_made() -> int:
        logs_of_rank_0 = tmp_path.glob("runs/lora/latest/generation_*/0/stdout.log")
        return sum(log.read_text().count("'grad_norm'") for log in logs_of_rank_0)

    def wait_for_steps(count: int) -> None:
        has_ended = lambda: command.process.poll() is not None  # noqa: E731
        eventually(lambda: steps_made() >= count or has_ended(), f"{count} steps", PATIENCE_SECONDS)
        assert not has_ended(), command.stderr

    try:
        wait_for_steps(4)
        assert changing_nodes.status("lora").world_size == 2
        changing_nodes.kill_worker("lora", 1)
        wait_for_steps(steps_made() + 5)
        changing_nodes.kill_node(changing_nodes.nodes[1])
        assert command.process.wait(PATIENCE_SECONDS) == 0, command.stderr
    finally:
        command.end()

    assert "with 1 instead of 2 ranks" in command.stderr
    # Snapshots are paced by the clock, so the number of repeated steps depends on the machine's speed.
    first_snapshot, second_snapshot = map(
        int, re.findall(r"continuing from the snapshot of step (\d+)", command.stderr)
    )
    assert 0 < first_snapshot <= second_snapshot
    last_log = tmp_path / "runs/lora/latest/generation_3/0/stdout.log"
    assert last_log.read_text().count("'grad_norm'") == STEPS - second_snapshot
    assert logged(disturbed, "learning_rate") == logged(undisturbed, "learning_rate")
    assert logged(disturbed, "loss") == pytest.approx(logged(undisturbed, "loss"), abs=1e-3)
    expected = load_file(undisturbed / "adapter_model.safetensors")
    for name, weight in load_file(disturbed / "adapter_model.safetensors").items():
        assert (weight - expected[name]).norm() < 0.01 * expected[name].norm(), name
    saved_bytes = sum(file.stat().st_size for file in disturbed.rglob("*.distcp"))
    assert 0 < saved_bytes < 20e6, "the frozen base, with 330 MB, isn't saved"
    nothing_is_left(tmp_path / "runs")
