"""The costs of a failure are those that the program itself measures, also if it knows nothing of raylaunch."""

from __future__ import annotations

import os
import signal
import time
from pathlib import Path

import pytest

import raylaunch
from raylaunch._internal.cli.report.history import History
from tests.helpers.harness import eventually

pytestmark = pytest.mark.nightly


def test_a_function_repeats_exactly_the_steps_since_its_checkpoint(one_node, tmp_path):
    # A local function travels by value, so that no rank imports this module, with pytest and Ray.
    def train(path: Path) -> None:
        """Save at step 10, and die after step 15, without reporting any step."""
        import torch

        context = raylaunch.get_context()
        weight = torch.nn.Parameter(torch.ones(1))
        weight.grad = torch.ones(1)
        optimizer = torch.optim.AdamW([weight])
        if path.exists():
            optimizer.load_state_dict(torch.load(path))
        for step in range(10 * path.exists(), 20):
            if step == 15 and not context.restart_count:
                os.kill(os.getpid(), signal.SIGKILL)
            time.sleep(0.01)
            optimizer.step()
            if step + 1 == 10:
                torch.save(optimizer.state_dict(), path)

    options = {"num_workers": 1, "spares": 0, "isolation": "process", "log_dir": tmp_path / "runs"}
    result = raylaunch.run(train, args=(tmp_path / "checkpoint",), max_restarts=1, **options)
    (recovery,) = result.recoveries
    assert recovery.repeated_steps == result.costs.repeated_steps == 5
    assert result.costs.recovery_seconds == pytest.approx(recovery.reforming_seconds + recovery.setup_seconds)
    assert 0 < result.costs.goodput < 1


OUTLIVES_SIGTERM = """
count = os.environ["TORCHELASTIC_RESTART_COUNT"]
if RANK == "0":
    signal.signal(signal.SIGTERM, lambda *_: None)
    say(f"deaf-{count}")
    wait_for(f"enough-{count}")
else:
    wait_for(f"deaf-{count}")
    sys.exit(1)
"""


def test_the_wait_for_old_ranks_is_shown_and_counted(one_node, command, tmp_path):
    run = command("LOGS --nproc-per-node=2 --max-restarts=1 --shutdown-timeout=600 train.py", OUTLIVES_SIGTERM)
    eventually(lambda: "--shutdown-timeout" in run.stderr, "a message about the wait")
    assert "re-formed" not in run.stderr
    (run.out / "enough-0").touch()
    eventually(lambda: run.stderr.count("--shutdown-timeout") == 2, "a message about the wait after the last failure")
    (run.out / "enough-1").touch()
    assert run.exit_code() == 1
    record = History(str(next((tmp_path / "runs").glob("*/latest/journal.jsonl")))).run
    assert record.costs.reforming_seconds > 3
