"""The owner of a run edits its code, and the run then moves to a node that has never read that code.

tests/unit/plugins/test_kept_sources.py has the kinds of program and of edit.
"""

from __future__ import annotations

import importlib
import shutil
import signal

import pytest

import raylaunch
from raylaunch._internal.core.protocol.rank_command import Entry, RankCommand
from tests.helpers.harness import eventually

OBJECTIVE = """
import torch

@torch.jit.script
def target():
    return {target}
"""
PROGRAM = """
import pathlib, signal
import raylaunch
import objective

context = raylaunch.get_context()
result = pathlib.Path(objective.__file__).with_name(f"result-{context.generation}-{context.rank}")
result.with_suffix(".part").write_text(str(objective.target()))
result.with_suffix(".part").rename(result)
while context.generation == 1:
    signal.pause()
"""


@pytest.mark.parametrize(
    ("kind", "apply_edits"),
    [
        ("function", False),
        pytest.param("script", False, marks=pytest.mark.nightly),
        pytest.param("script", True, marks=pytest.mark.nightly),
    ],
)
def test_a_new_node_runs_the_first_version(
    changing_nodes, start, start_command, tmp_path, *, caplog, kind, apply_edits
):
    module = tmp_path / "objective.py"
    module.write_text(OBJECTIVE.format(target=1))
    (tmp_path / "train.py").write_text(PROGRAM)
    options = {"env": {"PYTHONPATH": str(tmp_path)}, "apply_edits": apply_edits, "max_restarts": 1, "spares": 0}
    options["resources_per_worker"] = {"edits": 1}
    first_node = changing_nodes.add_node(resources={"edits": 1})
    if kind == "function":
        run = start(exec, args=(PROGRAM, {}), **options)
    else:
        run = start_command(RankCommand(Entry.SCRIPT, str(tmp_path / "train.py")), **options)
    eventually((tmp_path / "result-1-0").exists, "the first generation's result")

    module.write_text(OBJECTIVE.format(target=20))
    changing_nodes.add_node(resources={"edits": 1})
    changing_nodes.drain_node(first_node, deadline_seconds=1)
    run.result()

    assert (tmp_path / "result-2-0").read_text() == ("20" if apply_edits else "1")
    assert caplog.text.count(str(module)) == (0 if apply_edits else 1)


@pytest.mark.nightly
def test_a_new_node_reads_the_first_configuration_and_the_latest_progress(changing_nodes, start, tmp_path):
    config, progress = tmp_path / "config.yaml", tmp_path / "progress.json"
    config.write_text("first")
    progress.write_text("0")

    def train():
        texts = config.read_text(), progress.read_text()
        if raylaunch.get_context().generation == 1:
            progress.write_text("7")
            (tmp_path / "started").touch()
            while True:
                signal.pause()
        return texts

    first_node = changing_nodes.add_node(resources={"configs": 1})
    run = start(train, resources_per_worker={"configs": 1}, max_restarts=1, spares=0)
    eventually((tmp_path / "started").exists, "the first generation's start")

    config.write_text("edited")
    changing_nodes.add_node(resources={"configs": 1})
    changing_nodes.drain_node(first_node, deadline_seconds=1)

    assert run.result()[0] == ("first", "7")


@pytest.mark.nightly
def test_the_error_of_a_run_names_an_edit(one_node, start, tmp_path):
    """The function edits its module and then fails, as a run does after a user has renamed a configuration key."""
    module = tmp_path / "reader.py"
    module.write_text("KEY = 'lr'")

    def train():
        key = importlib.import_module("reader").KEY
        module.write_text("KEY = 'rate'")
        raise KeyError(key)

    with pytest.raises(raylaunch.RunFailedError) as raised:
        start(train, env={"PYTHONPATH": str(tmp_path)}, max_restarts=1).result()
    assert str(module) in raised.value.message
    assert "apply_edits" in raised.value.message


@pytest.mark.nightly
def test_an_upload_wins_over_the_drivers_files_that_a_node_lacks(changing_nodes, start, tmp_path, monkeypatch):
    package = tmp_path / "uploaded_package"
    package.mkdir()
    (package / "labels.txt").write_text("cat dog")
    (package / "__init__.py").write_text("def labels():\n    return open(f'{__path__[0]}/labels.txt').read()")
    monkeypatch.syspath_prepend(tmp_path)
    labels = importlib.import_module(package.name).labels
    upload = shutil.copytree(tmp_path, f"{tmp_path}-upload")
    run = start(labels, runtime_env={"working_dir": upload}, resources_per_worker={"edits": 1}, spares=0)
    run.wait_for_event("RunRequested")
    shutil.rmtree(package)  # All nodes of this cluster share one disk.
    changing_nodes.add_node(resources={"edits": 1})
    assert list(run.result()) == ["cat dog"]


@pytest.mark.nightly
def test_the_drivers_modules_are_kept_through_a_wait_and_growth(changing_nodes, start, tmp_path, monkeypatch):
    module = tmp_path / "drivers_objective.py"
    module.write_text("def target():\n    return 1\n")
    monkeypatch.syspath_prepend(tmp_path)
    target = importlib.import_module(module.stem).target

    def train():
        if raylaunch.get_context().world_size == 1:
            (tmp_path / f"small-{target()}").touch()
            signal.pause()
        return target()

    options = {"env": {"PYTHONPATH": str(tmp_path)}, "resources_per_worker": {"edits": 1}, "spares": 0}
    run = start(train, num_workers=(1, 2), **options)
    run.wait_for_event("RunRequested")
    module.write_text("def target():\n    return 20\n")
    changing_nodes.add_node(resources={"edits": 1})
    eventually(lambda: list(tmp_path.glob("small-*")), "the first generation's result")

    module.write_text("def target(")
    changing_nodes.add_node(resources={"edits": 1})
    assert list(run.result()) == [1, 1]
    assert (tmp_path / "small-1").exists()
