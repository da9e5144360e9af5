"""Both integrations and their fallbacks refuse a new run whose adapters or trainer have other settings."""

from __future__ import annotations

import importlib

import pytest
import torch

from raylaunch import StateError
from raylaunch.integrations import _calls
from tests.frameworks.programs.regression import Regression, Stream
from tests.helpers.releases import imitate_release

pytestmark = [pytest.mark.nightly, pytest.mark.frameworks, pytest.mark.filterwarnings("ignore")]

ADVICE = r'.*ignore_warnings=\["settings"\]'


@pytest.mark.parametrize("falls_back", [False, True])
def test_trainer_refuses_other_adapters_and_arguments(tmp_path, falls_back):
    from peft import LoraConfig, get_peft_model
    from transformers import Trainer, TrainingArguments

    from raylaunch.integrations.transformers import train

    def run(*, alpha=4, steps=2, ignored=(), **arguments):
        _calls.outcomes_by_path.clear()
        torch.manual_seed(0)
        model = get_peft_model(Regression(), LoraConfig(r=2, lora_alpha=alpha, target_modules=["first", "second"]))
        arguments |= {"use_cpu": True, "report_to": [], "remove_unused_columns": False, "disable_tqdm": True}
        data = Stream() if falls_back else list(Stream())
        trainer = Trainer(model, TrainingArguments(tmp_path, max_steps=steps, **arguments), train_dataset=data)
        train(trainer, ignore_warnings=ignored)
        return trainer.state.global_step

    run()
    with pytest.raises(StateError, match=rf"lora_alpha .* is '16' .* was '4'{ADVICE}"):
        run(alpha=16)
    with pytest.raises(StateError, match=rf"max_grad_norm is '0.1' .* was '1'{ADVICE}"):
        run(max_grad_norm=0.1)
    assert run(alpha=4.0, run_name="tomorrow") == 2
    assert run(alpha=16, steps=3, ignored=["settings"]) == 3
    assert run(alpha=16, steps=4) == 4


@pytest.mark.parametrize("falls_back", [False, True])
def test_the_new_defaults_of_an_upgrade_are_no_other_experiment(tmp_path, monkeypatch, falls_back):
    import peft
    import transformers

    from raylaunch.integrations.transformers import train

    def run(steps, **arguments):
        _calls.outcomes_by_path.clear()
        model = peft.get_peft_model(Regression(), peft.LoraConfig(target_modules=["first"]))
        arguments |= {"use_cpu": True, "report_to": [], "remove_unused_columns": False, "disable_tqdm": True}
        args = transformers.TrainingArguments(tmp_path, max_steps=steps, save_steps=1, **arguments)
        trainer = transformers.Trainer(model, args, train_dataset=Stream() if falls_back else list(Stream()))
        train(trainer)
        return trainer.state.global_step, trainer.optimizer.param_groups[0]["eps"]

    with monkeypatch.context() as patch:
        old_defaults = {"adam_epsilon": 1e-6, "adam_beta2": 0.9, "max_grad_norm": 2.0, "optim": "adamw_torch"}
        imitate_release(patch, transformers.TrainingArguments, **old_defaults)
        imitate_release(patch, peft.LoraConfig, lora_alpha=4, lora_dropout=0.1)
        run(2)
    with pytest.raises(StateError, match=r"max_grad_norm is '0.1' .* was '2'"):
        run(3, max_grad_norm=0.1)
    with pytest.raises(StateError, match=r"eps.* is 0.001 .* was 1e-06"):
        run(3, adam_epsilon=1e-3)
    assert run(3) == (3, 1e-6)
    assert run(4) == (4, 1e-6)
    with pytest.raises(StateError, match=r"warmup_fraction is 0.5 "):
        run(5, warmup_steps=0.5)


@pytest.mark.parametrize("name", ["Model", "Streaming"])
def test_lightning_refuses_another_clipping(tmp_path, name):
    train = importlib.import_module("tests.frameworks.programs.lightning_trainings").train
    train(name, tmp_path, options={}, max_epochs=1, gradient_clip_val=1.0)
    with pytest.raises(StateError, match=rf"gradient_clip_val is '0.5' .* was '1'{ADVICE}"):
        train(name, tmp_path, options={}, max_epochs=2, gradient_clip_val=0.5)
    accepted = train(name, tmp_path, options={"ignore_warnings": ["settings"]}, max_epochs=2, gradient_clip_val=0.5)
    assert accepted["steps"][0] > 0
    assert train(name, tmp_path, options={}, max_epochs=3, gradient_clip_val=0.5)["steps"][0] > accepted["steps"][-1]
