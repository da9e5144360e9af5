"""The record of a run that the driver ends itself."""

from __future__ import annotations

import json
from pathlib import Path

import pytest

import raylaunch
from raylaunch._internal.cli.report.history import History
from raylaunch._internal.core.driver.executor import Executor
from raylaunch._internal.core.protocol.commands import Outcome


def test_a_refusal_by_the_driver_is_recorded_as_a_failure(one_node, tmp_path, monkeypatch):
    def refuse(*_):
        raise raylaunch.ConfigError("these GPUs are someone else's")

    monkeypatch.setattr(Executor, "_before_generation", refuse)
    with pytest.raises(raylaunch.ConfigError, match="someone else's"):
        raylaunch.run(print, log_dir=tmp_path, run_id="refused", spares=0, backend=None, preload=None)

    folder = Path(tmp_path, "refused", "latest")
    finish = History(str(folder / "journal.jsonl")).run.finish
    assert (finish.outcome, finish.reason) == (Outcome.FAILED, "these GPUs are someone else's")
    status = json.loads((folder / "status.json").read_text())
    assert (status["state"], status["messages"][-1]["text"]) == ("failed", finish.reason)
