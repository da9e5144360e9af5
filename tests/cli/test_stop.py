"""`raylaunch stop` doesn't wait forever."""

from __future__ import annotations

import contextlib
from types import SimpleNamespace

import pytest

from raylaunch.cli import stop
from raylaunch.coordinator.run_status import Activity
from raylaunch.errors import ConfigError


def test_a_driver_that_does_not_answer_is_named(monkeypatch):
    """It was suspended with Ctrl-Z, for example."""
    run = SimpleNamespace(run="r", state=Activity.TRAINING, written=1.0, driver_pid=4711, driver_host="10.0.0.7")
    monkeypatch.setattr(stop, "connected", contextlib.nullcontext)
    monkeypatch.setattr(stop, "find", lambda run_id, ended=False: run)
    monkeypatch.setattr(stop, "ask_coordinator", lambda *_, **arguments: None)
    monkeypatch.setattr(stop, "COORDINATOR_TIMEOUT", 0.0)
    with pytest.raises(ConfigError, match=r"4711.*10\.0\.0\.7"):
        stop.stop("r", at_once=False, log=lambda text: None)
