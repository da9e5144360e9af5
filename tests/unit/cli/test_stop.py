"""`raylaunch stop` stops no run that the user may not mean, and doesn't wait forever."""

from __future__ import annotations

from dataclasses import replace

import pytest

from raylaunch._internal.cli import runs
from raylaunch._internal.cli.clusters import FoundCluster
from raylaunch._internal.cli.runs import FoundRun, RunFinder
from raylaunch._internal.failures.errors import ConfigError
from raylaunch._internal.plugins.status.coordinator import Activity
from tests.helpers.specs import make_status

HERE = FoundCluster("10.0.0.7:6379")
MINE = FoundRun(make_status("mine", driver_pid=4711, driver_address="10.0.0.7"), HERE)


def test_without_an_id_only_the_users_only_run_is_stopped():
    old = FoundRun(make_status("old", Activity.FAILED), FoundCluster())
    assert runs.only_run([old, MINE], []) is MINE
    for known, unanswered, said in [
        ([old], [], "no run"),
        ([MINE, FoundRun(make_status("other", Activity.WAITING), FoundCluster("10.0.0.7:1"))], [], "mine, other"),
        ([MINE], ["10.0.0.7:1 doesn't answer"], "10.0.0.7:1.*stop mine"),
        ([old, FoundRun(replace(MINE.status, driver_user="a colleague"), HERE)], [], "a colleague.*stop mine"),
    ]:
        with pytest.raises(ConfigError, match=said):
            runs.only_run(known, unanswered)


@pytest.mark.parametrize("last_status", [MINE.status, replace(MINE.status, written=1.0)], ids=["same", "late"])
def test_a_driver_that_does_not_answer_is_named(monkeypatch, last_status):
    """It was suspended with Ctrl-Z, for example. Its last status may arrive after the request to stop."""
    monkeypatch.setattr(RunFinder, "known", lambda self, **options: [MINE])
    monkeypatch.setattr(RunFinder, "refresh", lambda self, run: last_status)
    monkeypatch.setattr(RunFinder, "ask_coordinator", lambda *_, **arguments: None)
    monkeypatch.setattr(runs, "DRIVER_TIMEOUT", 0.0)
    with pytest.raises(ConnectionError, match=r"4711.*10\.0\.0\.7"):
        runs.stop("mine", at_once=False, log=lambda text: None)
