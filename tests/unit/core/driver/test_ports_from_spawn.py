"""Which shared tensors and which seeds of a script lead to a refusal. Without a cluster."""

from __future__ import annotations

import sys
from types import SimpleNamespace

import pytest
import torch
from torch.utils.data import DataLoader

import raylaunch
from raylaunch._internal.core.driver import runner
from raylaunch._internal.core.driver.script_mistakes import find_top_level_seed
from raylaunch._internal.core.pickling import changed_objects

pytestmark = pytest.mark.matrix


class AcceptedError(Exception):
    """The run has passed the checks, and would connect to Ray."""


@pytest.fixture(autouse=True)
def first_start(monkeypatch):
    def connect(options):
        raise AcceptedError

    monkeypatch.setattr(changed_objects, "has_driver_trained", False)
    monkeypatch.setattr(runner, "connect", connect)
    monkeypatch.setenv("RAYLAUNCH_ALLOW", "")


def assert_accepted(value):
    with pytest.raises(AcceptedError):
        raylaunch.run(print, args=(value,))


@pytest.mark.parametrize("isolation", ["actor", "process"])
def test_a_shared_model_is_refused(isolation):
    model = torch.nn.Linear(1, 1).share_memory()
    with pytest.raises(raylaunch.ConfigError, match="shared memory"):
        raylaunch.run(lambda: model.reset_parameters(), isolation=isolation)


def test_a_shared_tensor_may_be_allowed(monkeypatch, caplog):
    monkeypatch.setenv("RAYLAUNCH_ALLOW", "context,shared_memory")
    assert_accepted(torch.ones(1).share_memory_())
    assert "shared memory" not in caplog.text


def test_private_and_mapped_tensors_pass_silently(tmp_path, caplog):
    torch.save(torch.ones(1), tmp_path / "weights.pt")
    assert_accepted([torch.ones(1), torch.load(tmp_path / "weights.pt", mmap=True)])
    assert "shared memory" not in caplog.text


@pytest.mark.slow
@pytest.mark.filterwarnings("ignore:.*fork:DeprecationWarning")
def test_the_batches_of_a_loaders_workers_are_not_refused():
    batches = list(DataLoader(torch.ones(4, 2), num_workers=1, multiprocessing_context="fork"))
    assert batches[0].is_shared()
    assert_accepted(batches)
    with pytest.raises(raylaunch.ConfigError, match="shared memory"):
        raylaunch.run(print, args=(torch.ones(1).share_memory_(), batches))


@pytest.mark.parametrize("is_requeued", [False, True])
def test_a_run_that_nobody_watches_gets_only_warnings(monkeypatch, caplog, tmp_path, is_requeued):
    monkeypatch.setenv("SLURM_RESTART_COUNT", str(int(is_requeued)))
    changed_objects.has_driver_trained = not is_requeued
    assert_accepted(torch.ones(1).share_memory_())
    assert "shared memory" in caplog.text
    assert not seed_of("torch.manual_seed(0)", tmp_path, monkeypatch, SLURM_RESTART_COUNT=str(int(is_requeued)))


def seed_of(text, folder, monkeypatch, **environ):
    path = folder / "train.py"
    path.write_text(text)
    monkeypatch.setitem(sys.modules, "__main__", SimpleNamespace(__file__=str(path)))
    return find_top_level_seed(environ).removeprefix(f"{folder}/")


@pytest.mark.parametrize(
    ("text", "place"),
    [
        ("import torch\ntorch.manual_seed(0)", "train.py:2"),
        ("L.seed_everything(0)\nif __name__ == '__main__':\n    main()", "train.py:1"),
        ("if args.seed is not None:\n    set_seed(args.seed)", "train.py:2"),
        ("if __name__ == '__main__':\n    torch.manual_seed(0)", ""),
        ("def main():\n    torch.manual_seed(0)\nmain()", ""),
        ("main(seed=0)", ""),
    ],
)
def test_only_a_seed_that_a_spawned_child_would_repeat_counts(tmp_path, monkeypatch, text, place):
    assert seed_of(text, tmp_path, monkeypatch) == place


def test_pytest_has_no_top_level_seed():
    assert not find_top_level_seed({})
