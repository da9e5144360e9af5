"""Each setting of Ray Train becomes an option of the run, or is refused by name before anything starts."""

from __future__ import annotations

import os
import subprocess
import sys

import pytest
from packaging.version import Version

from raylaunch import ConfigError, Timeouts
from raylaunch._internal.options.run_ids import check_identifier
from raylaunch._internal.options.run_options import Options

pytestmark = [pytest.mark.frameworks, pytest.mark.matrix, pytest.mark.filterwarnings("ignore::DeprecationWarning")]


def make_trainer(arguments):
    """Evaluate the trainer's arguments, which may use the names of Ray Train."""
    import ray.train.torch

    from raylaunch.train import TorchTrainer

    class OwnBackend(ray.train.torch.TorchConfig):
        pass

    names = vars(ray.train) | vars(ray.train.torch) | {"OwnBackend": OwnBackend}
    return TorchTrainer(lambda: None, **eval(f"dict({arguments})", names))


def spec_of(arguments, **options):
    from raylaunch.train import _settings

    return Options(**_settings.run_options(make_trainer(arguments), options)).spec("run")


@pytest.mark.parametrize(
    ("arguments", "name"),
    [
        ("run_config=RunConfig(failure_config=FailureConfig(controller_failure_limit=1))", "controller_failure_limit"),
        ("scaling_config=ScalingConfig(use_tpu=True)", "use_tpu"),
        ("scaling_config=ScalingConfig(label_selector=[{'zone': 'a'}])", "label_selector"),
        ("torch_config=OwnBackend()", "OwnBackend"),
        ("torch_config=TorchConfig(init_method='file')", "init_method"),
        ("validation_config=ValidationConfig(fn=print)", "validation_config"),
        ("resume_from_checkpoint=Checkpoint('/tmp')", "resume_from_checkpoint"),
    ],
)
def test_an_unsupported_setting_is_refused_by_name(arguments, name):
    with pytest.raises(ConfigError, match=name):
        make_trainer(arguments)


def test_the_local_mode_runs_in_the_driver():
    import ray.train

    from raylaunch.train import TorchTrainer

    if Version(ray.__version__) >= Version("2.61"):
        pytest.skip("Ray 2.61 has removed the local mode")
    scaling = ray.train.ScalingConfig(num_workers=0)
    trainer = TorchTrainer(lambda: ray.train.report({"pid": os.getpid()}), scaling_config=scaling)
    assert trainer.fit().metrics == {"pid": os.getpid()}


@pytest.mark.parametrize(
    ("variable", "is_named"), [("RAY_TRAIN_ENABLE_V2_MIGRATION_WARNINGS", False), ("RAY_TRAIN_CALLBACKS", True)]
)
def test_only_a_variable_that_would_change_the_training_causes_a_warning(variable, is_named, monkeypatch, caplog):
    from raylaunch.train import _settings

    monkeypatch.setenv(variable, "0")
    _settings.warn_of_variables()
    assert (variable in caplog.text) == is_named


def test_a_field_of_a_later_release_is_refused():
    trainer = make_trainer("")
    trainer.run_config.checkpoint_config.compression = "zstd"
    with pytest.raises(ConfigError, match="compression"):
        trainer.fit()


@pytest.mark.parametrize("options", [{"num_workers": 2}, {"isolation": "process"}, {"helth_check": print}])
def test_fit_refuses_a_bad_option_before_it_creates_anything(options, tmp_path):
    trainer = make_trainer(f"run_config=RunConfig(storage_path={str(tmp_path)!r})")
    with pytest.raises((ConfigError, TypeError), match=next(iter(options))):
        trainer.fit(**options)
    assert not list(tmp_path.iterdir())


def test_the_resources_are_those_that_ray_train_reserves():
    spec = spec_of("scaling_config=ScalingConfig(num_workers=(2, 8), use_gpu=True, accelerator_type='H100')")
    assert spec.resources_per_worker == {"GPU": 1, "accelerator_type:H100": 0.001}
    assert (spec.num_workers, spec.backend, spec.max_restarts) == ((2, 8), "nccl", 0)


def test_the_users_timeouts_complete_ray_trains():
    timeouts = spec_of("torch_config=TorchConfig(timeout_s=77)", timeouts=Timeouts(hang=5, placement=9)).timeouts
    assert (timeouts.collective, timeouts.hang, timeouts.placement) == (77, 5, 9)


@pytest.mark.parametrize("name", ["fine-tune", "lr=0.1/seed 1", "训练", "x" * 200])
def test_any_name_gives_a_valid_run_id(name):
    from raylaunch.train import _settings

    check_identifier("run_id", _settings.new_run_id(name))


@pytest.mark.nightly
@pytest.mark.parametrize(
    ("change", "advice"),
    [
        ("sys.modules['pyarrow'] = None", "ray[train]"),
        ("os.environ['RAY_TRAIN_V2_ENABLED'] = '0'", "RAY_TRAIN_V2_ENABLED"),
        ("import ray.train.v2._internal.execution.context as module; del module.set_train_context", "2.55"),
    ],
)
def test_an_unfit_installation_gets_advice(change, advice):
    program = f"import os, sys\n{change}\nfrom raylaunch.train import TorchTrainer"
    errors = subprocess.run([sys.executable, "-c", program], capture_output=True, text=True, check=False).stderr
    assert advice in errors.splitlines()[-1]
