"""Which run a command means, and what it says if there is no such run."""

from __future__ import annotations

import contextlib
import sys
from types import SimpleNamespace

import pytest
import ray

from raylaunch.cli import runs
from raylaunch.coordinator.run_status import Activity
from raylaunch.errors import ConfigError


def test_an_ended_run_is_not_called_unknown(monkeypatch):
    known = [
        SimpleNamespace(run="old", launcher="old", state=Activity.DIED),
        SimpleNamespace(run="sweep", launcher="sweep", state=Activity.IDLE),
        SimpleNamespace(run="new", launcher="new", state=Activity.TRAINING),
    ]
    monkeypatch.setattr(runs, "published", lambda: known)
    assert runs.find("new").run == "new"
    assert runs.find("old", ended=True).run == "old"
    with pytest.raises(ConfigError, match="run 'old' has already ended: died"):
        runs.find("old")
    with pytest.raises(ConfigError, match="no run 'other'; going on: new"):
        runs.find("other")
    with pytest.raises(ConfigError, match=r"'sweep'.*no run"):
        runs.find("sweep")


def test_rays_notices_are_not_in_a_commands_output(monkeypatch, capsys):
    """`raylaunch status --json` prints only JSON, also when a node has just died."""
    monkeypatch.setenv("RAY_ADDRESS", "10.0.0.1:6379")
    monkeypatch.setattr(runs, "check_listener", lambda address: None)
    monkeypatch.setattr(runs, "admitted", lambda address: contextlib.nullcontext())
    monkeypatch.setattr(ray, "init", lambda **options: None)
    monkeypatch.setattr(ray, "shutdown", lambda: None)
    with runs.connected():
        ray._private.worker.print_worker_logs({"ip": "", "pid": "raylet", "lines": ["a node died"]}, sys.stdout)
    assert capsys.readouterr().out == ""
