"""A run in RAYLAUNCH_LOG_DIR, as a machine outside its cluster sees it."""

from __future__ import annotations

import time

import pytest

from raylaunch._internal.cli.stored_runs import statuses_in
from raylaunch._internal.core.driver.hooks import RunHooks
from raylaunch._internal.plugins.status import driver
from raylaunch._internal.plugins.status.coordinator import Activity


@pytest.mark.nightly
def test_a_quiet_run_keeps_its_status_fresh(one_node, tmp_path, monkeypatch):
    def train(gate):
        while not gate.exists():
            time.sleep(0.05)

    def statuses():
        return statuses_in(str(log_dir)) if log_dir.exists() else []

    log_dir = tmp_path / "team"
    monkeypatch.setenv("RAYLAUNCH_LOG_DIR", str(log_dir))
    monkeypatch.setattr(driver, "MAX_PUBLISH_INTERVAL", 0.1)
    # Nothing but the timer may cause an update.
    monkeypatch.setattr(driver, "RunHooks", lambda after_decisions, **hooks: RunHooks(**hooks))
    run = one_node.start_run(train, args=(tmp_path / "enough",), backend=None, preload=None, log_dir=None)
    try:
        run.running()
        began = time.time()
        run.wait_until(lambda: any(status.written > began + 2 for status in statuses()), "a fresh status")
    finally:
        (tmp_path / "enough").touch()
    result = run.result()
    assert [(status.state, status.journal) for status in statuses()] == [(Activity.FINISHED, result.journal)]
