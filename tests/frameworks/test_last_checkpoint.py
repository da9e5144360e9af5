"""The path of Trainer's last checkpoint means the same as True, so it never costs the progress since then."""

from __future__ import annotations

import os
from pathlib import Path

import pytest

from raylaunch.integrations import _calls, _resume_trainer
from tests.frameworks.programs.regression import Regression, Stream

pytestmark = [pytest.mark.frameworks, pytest.mark.filterwarnings("ignore")]


@pytest.fixture(
    params=["state", *(pytest.param(name, marks=pytest.mark.nightly) for name in ("fallback", "resume-trainer"))]
)
def job(request, tmp_path, monkeypatch):
    """Return a function that trains until a time limit, and returns the step at which it has begun."""
    from transformers import Trainer, TrainerCallback, TrainingArguments

    from raylaunch.integrations.transformers import train

    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr("gc.collect", lambda *_: 0)  # Trainer's collections would take most of the time.
    if request.param == "resume-trainer":
        monkeypatch.setattr(Trainer, "train", Trainer.train)
        monkeypatch.setattr(_calls, "request_cleanup", lambda _: None)
        _resume_trainer.patch_trainer()

    def run(checkpoint, *, until):
        steps = []

        class TimeLimit(TrainerCallback):
            def on_step_end(self, _args, state, control, **_):
                steps.append(state.global_step - 1)
                control.should_training_stop |= state.global_step == until

        _calls.outcomes_by_path.clear()
        options = {"use_cpu": True, "report_to": [], "remove_unused_columns": False, "disable_tqdm": True}
        args = TrainingArguments("out", max_steps=30, save_steps=4, resume_from_checkpoint=checkpoint, **options)
        data = Stream() if request.param == "fallback" else list(Stream())
        trainer = Trainer(Regression(), args, train_dataset=data, callbacks=[TimeLimit()])
        if request.param == "resume-trainer":
            trainer.train(resume_from_checkpoint=args.resume_from_checkpoint)
        else:
            train(trainer, resume_from_checkpoint=args.resume_from_checkpoint)
        return steps[0]

    return run


def test_a_chain_of_jobs_that_name_the_last_checkpoint_repeats_no_step(job):
    from transformers.trainer_utils import get_last_checkpoint

    job(None, until=6)
    assert job(get_last_checkpoint("out"), until=10) == 6
    os.symlink("out/checkpoint-8", "latest")
    assert job(Path("latest").absolute(), until=11) == 10
    assert job("./out/../out/checkpoint-8/", until=14) == 11
    # A requeued job repeats its command, although Trainer has written a later checkpoint since.
    assert job("out/checkpoint-8", until=15) == 14
    assert job("out/checkpoint-4", until=6) == 4
