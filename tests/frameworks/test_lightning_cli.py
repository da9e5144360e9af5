"""`Snapshots` in LightningCLI's configuration, and starts that find its `config.yaml`."""

from __future__ import annotations

from pathlib import Path

import pytest

import raylaunch
from raylaunch.integrations import _calls
from tests.frameworks.launchers import PATIENCE_SECONDS, PROGRAMS
from tests.helpers.command_lines import CommandLine

pytest.importorskip("jsonargparse")
pytestmark = [pytest.mark.frameworks, pytest.mark.matrix, pytest.mark.filterwarnings("ignore")]

TRAINER = """
seed_everything: 1
trainer:
  max_steps: 6
  accelerator: cpu
  logger: false
  enable_checkpointing: false
  enable_progress_bar: false
  enable_model_summary: false
"""
CALLBACKS = """
  callbacks:
    - class_path: raylaunch.integrations.lightning.Snapshots
      init_args:
        path: state
        save_interval_seconds: null
        overhead: every_step
        skip_frozen: []
        ignore_warnings: [resize]
"""


@pytest.fixture(autouse=True)
def _project(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    Path("trainer.yaml").write_text(TRAINER)
    Path("fit.yaml").write_text(TRAINER + CALLBACKS)


def fit(*args, **options):
    """Run the program as a new job would."""
    from tests.frameworks.programs import lightning_cli

    _calls.outcomes_by_path.clear()
    lightning_cli.cli.LightningCLI(lightning_cli.Line, args=["fit", *args], **options)


def saved_steps():
    return [checkpoint.step for checkpoint in raylaunch.State.checkpoints("state")]


def saved_configurations():
    return {path.name: path.read_text() for path in Path().glob("config*")}


def test_the_command_line_configures_the_callback_and_the_saved_file_can_be_used_again():
    callback = "--trainer.callbacks+=raylaunch.integrations.lightning.Snapshots"
    fit("--config=trainer.yaml", callback, "--trainer.callbacks.path=state", "--trainer.callbacks.skip_frozen=auto")
    assert saved_steps() == [6]
    fit("--config=config.yaml", "--trainer.max_steps=7")
    assert max(saved_steps()) == 7


def test_the_same_job_starts_again_and_a_changed_job_keeps_the_first_configuration():
    fit("--config=fit.yaml")
    first = saved_configurations()
    fit("--config=fit.yaml")
    assert saved_configurations() == first

    fit("--config=fit.yaml", "--trainer.max_steps=7")
    configurations = saved_configurations()
    assert "max_steps: 7" in configurations.pop("config-v1.yaml")
    assert configurations == first
    assert max(saved_steps()) == 7


@pytest.mark.parametrize("contents", ["notes: mine", ""], ids=["unrelated", "half-written"])
def test_another_file_of_that_name_stays(contents):
    Path("config.yaml").write_text(contents)
    for _ in range(2):
        fit("--config=fit.yaml")
    configurations = saved_configurations()
    assert "Snapshots" in configurations.pop("config-v1.yaml")
    assert configurations == {"config.yaml": contents}


def test_a_program_that_asks_to_overwrite_still_overwrites():
    Path("config.yaml").write_text("notes: mine")
    fit("--config=fit.yaml", save_config_kwargs={"overwrite": True})
    assert list(saved_configurations()) == ["config.yaml"]
    assert "Snapshots" in Path("config.yaml").read_text()


@pytest.mark.nightly
@pytest.mark.parametrize("package", ["lightning.pytorch", "pytorch_lightning"])
def test_a_killed_rank_does_not_change_the_result(one_node, tmp_path, package):
    def launch(*args):
        program = [str(PROGRAMS / "lightning_cli.py"), "fit", "--trainer.devices=2", "--trainer.strategy=ddp", *args]
        line = ["--nproc-per-node=2", "--max-restarts=1", *program]
        run = CommandLine(one_node, tmp_path, line, TEST_PACKAGE=package)
        try:
            assert run.process.wait(PATIENCE_SECONDS) == 0, run.stderr
        finally:
            run.end()
        return Path("weight-0").read_text()

    undisturbed = launch("--config=trainer.yaml", "--trainer.default_root_dir=undisturbed")
    Path("weight-0").unlink()
    Path("kill").touch()
    assert launch("--config=fit.yaml") == undisturbed
    assert not Path("kill").exists()
    assert list(saved_configurations()) == ["config.yaml"]
    assert saved_steps() == [6]
