"""The integrations skip a complete stage with one line, and refuse a drawn seed only if no stage is left."""

from __future__ import annotations

import importlib
import re

import pytest
import torch

from raylaunch import StateError
from raylaunch.integrations import _calls
from raylaunch.state._checks.experiment import seeds
from raylaunch.state._loop import training_stages

pytestmark = [pytest.mark.nightly, pytest.mark.frameworks, pytest.mark.filterwarnings("ignore")]


def fit(folder, *, seed, fails, falls_back):
    trainings = importlib.import_module("tests.frameworks.programs.lightning_trainings")
    points = [trainings.crashes_at(("training", 2))] if fails else []
    name = "Streaming" if falls_back else "Model"
    trainer, model = trainings.build(name, folder, *points, options={"save_interval_seconds": 0})
    torch.manual_seed(seed)
    try:
        trainer.fit(model)
    except trainings.CrashError:
        raise InterruptedError from None


def train(folder, *, seed, fails, falls_back):
    import transformers

    from raylaunch.integrations import transformers as integration

    class Model(torch.nn.Linear):
        def forward(self, x):
            if fails and trainer.state.global_step == 2:
                raise InterruptedError
            return {"loss": super().forward(x).mean()}

    arguments = transformers.TrainingArguments(str(folder), max_steps=4, seed=seed, auto_find_batch_size=falls_back)
    trainer = transformers.Trainer(Model(1, 1), arguments, train_dataset=[{"x": torch.ones(1)}] * 32)
    integration.train(trainer, save_interval_seconds=1e-6)


def begin_job():
    _calls.outcomes_by_path.clear()
    training_stages._stages = training_stages._Stages()
    seeds._restored_seed = None


@pytest.mark.parametrize("stage", [fit, train])
def test_a_drawn_seed_is_refused_only_when_all_stages_are_complete(tmp_path, stage):
    def job(seed, *, fails=False):
        begin_job()
        stage(tmp_path / "first", seed=seed, fails=False, falls_back=False)
        stage(tmp_path / "second", seed=seed, fails=fails, falls_back=False)

    with pytest.raises(InterruptedError):
        job(101, fails=True)
    job(102)
    with pytest.raises(StateError, match=r"101.*103"):
        job(103)


@pytest.mark.parametrize("falls_back", [False, True])
@pytest.mark.parametrize("stage", [fit, train])
def test_a_skipped_training_has_one_line(tmp_path, caplog, stage, falls_back):
    for _ in range(2):
        begin_job()
        caplog.clear()
        stage(tmp_path, seed=1, fails=False, falls_back=falls_back)

    messages = [record.getMessage() for record in caplog.records if record.name == "raylaunch"]
    (line,) = (message for message in messages if "A failure" not in message)
    assert re.search(rf"SKIPPED.*{tmp_path}.*20\d\d-\d\d-\d\d.*anew", line)
