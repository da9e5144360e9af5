"""The integrations resume exactly from the checkpoints that earlier releases have written."""

from __future__ import annotations

import shutil
from pathlib import Path

import pytest

from tests.frameworks.programs.stored_trainings import STORED_STEP, TOTAL_STEPS, TRAININGS

# The frameworks warn about the small settings that make these trainings fast.
pytestmark = [pytest.mark.frameworks, pytest.mark.filterwarnings("ignore")]

STORED = Path(__file__).parents[1] / "stored"


@pytest.mark.parametrize("release", ["7336ade5"])
@pytest.mark.parametrize("name", TRAININGS)
def test_a_stored_checkpoint_resumes_exactly(name, release, tmp_path, monkeypatch, caplog):
    monkeypatch.chdir(tmp_path)
    expected_model, expected_losses = TRAININGS[name]("uninterrupted")
    assert len(expected_model.batches) == 2 * TOTAL_STEPS

    shutil.unpack_archive(STORED / release / f"{name}.zip", "resumed")
    model, losses = TRAININGS[name]("resumed")

    assert model.batches == expected_model.batches[2 * STORED_STEP :]
    assert model.weight.tolist() == expected_model.weight.tolist()
    # Of the three losses, Lightning's program has only those after the resume. Trainer's second is a mean across it.
    assert losses[-2:] == pytest.approx(expected_losses[1:])
    messages = [record.getMessage() for record in caplog.records if record.name == "raylaunch"]
    assert [message for message in messages if "continuing from" not in message] == []
