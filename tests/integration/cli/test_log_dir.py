"""A run in RAYLAUNCH_LOG_DIR, as a machine outside its cluster sees it."""

from __future__ import annotations

import contextlib
import time

import pytest

import raylaunch
from raylaunch._internal.cli import journals, runs
from raylaunch._internal.cli.report.history import History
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


@pytest.mark.nightly
def test_all_submissions_are_fetched_from_the_drivers_node(two_nodes, tmp_path, monkeypatch):
    def train(loss):
        raylaunch.get_context().report({"loss": loss})

    def hide_log_dir(journal, owners=()):
        if journal.startswith(str(tmp_path)):
            raise FileNotFoundError(journal)

    for loss in (2.0, 1.0):
        raylaunch.run(train, args=(loss,), log_dir=tmp_path, run_id="far", spares=0, backend=None, preload=None)
    monkeypatch.setattr(journals, "_check_access", hide_log_dir)
    monkeypatch.setattr(runs, "connected", contextlib.nullcontext)  # This process is already connected.
    with journals.journals_of("far") as paths:
        assert not any(path.startswith(str(tmp_path)) for path in paths)
        history = History(*paths)
    assert len(history.submissions) == 2
    assert [len(curve.segments) for curve in history.metrics.curves.values()] == [2]
