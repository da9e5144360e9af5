"""Metrics travel from the ranks of real runs to `on_report` and to the status."""

from __future__ import annotations

import functools
import json
import math
import os
import signal
import sys
import threading
import time
from pathlib import Path

import pytest

import raylaunch
from raylaunch._internal.cli.report.history import History
from raylaunch._internal.cli.status import format_details
from raylaunch._internal.plugins.status.driver import published_statuses
from tests.helpers.harness import cli, eventually, light_forks, nothing_is_left

pytestmark = pytest.mark.nightly

WITHOUT_TORCH = {"backend": None, "preload": None}


def count(steps: int) -> None:
    context = raylaunch.get_context()
    for step in range(steps):
        context.progress(step)
        context.report({"secret_loss": step / 2})


def die_and_then_raise() -> None:
    count(2)
    if raylaunch.get_context().restart_count == 0:
        os.kill(os.getpid(), signal.SIGKILL)
    raise ValueError("diverged")


def forever() -> None:
    while True:
        raylaunch.get_context().report({"loss": math.nan})
        time.sleep(0.01)


def status_of(run_id: str):
    return next((one for one in published_statuses() if one.run == run_id), None)


def test_all_reports_arrive_in_the_callers_thread_although_it_is_slow(one_node, tmp_path):
    reports, threads = [], set()

    def on_report(report: raylaunch.Report) -> None:
        if not reports:
            eventually(lambda: (now := status_of("counts")) and now.state == "finished", "the end of the training")
        threads.add(threading.current_thread())
        reports.append(report)

    options = {"num_workers": 2, "spares": 0, "log_dir": tmp_path, "run_id": "counts", **WITHOUT_TORCH}
    result = raylaunch.run(count, args=(500,), on_report=on_report, **options)
    assert result.metrics == {"secret_loss": 249.5}
    assert result.history == [{"step": step, "generation": 1, "secret_loss": step / 2} for step in range(500)]
    assert threads == {threading.current_thread()}
    for rank in (0, 1):
        expected = [raylaunch.Report({"secret_loss": step / 2}, rank, 1, step) for step in range(500)]
        assert [one for one in reports if one.rank == rank] == expected
    assert "secret_loss=249.5" in format_details(status_of("counts"), time.time())
    assert "secret_loss" not in Path(result.journal).read_text()
    latest = History(result.journal).metrics.curves["secret_loss", True].latest
    assert (latest.last, latest.mean, latest.finite) == (499, 249.5, 2)


def test_the_last_reports_arrive_and_a_callback_can_stop_the_run(one_node, tmp_path):
    run = functools.partial(raylaunch.run, spares=0, log_dir=tmp_path, backend=None, **light_forks(__name__))
    reports = []
    with pytest.raises(ValueError, match="diverged") as raised:
        run(die_and_then_raise, no_restart_on=(ValueError,), on_report=reports.append)
    *_, failing_line, _ = "\n".join(raised.value._render_traceback_()).splitlines()  # Jupyter shows these lines.
    assert failing_line.strip() == 'raise ValueError("diverged")'
    assert [(report.generation, report.step) for report in reports] == [(1, 0), (1, 1), (2, 0), (2, 1)]

    with pytest.raises(SystemExit, match="enough"):  # Ray Tune ends a trial in this way
        run(forever, on_report=lambda _: sys.exit("enough"))
    nothing_is_left(tmp_path)


def test_the_status_shows_the_metrics_of_a_running_script(one_node, command):
    script = "import raylaunch\nraylaunch.get_context().report({'loss': float('inf'), 'epoch': 3})\nwait_for('enough')"
    line = command("--nproc-per-node 1 --rdzv-id reporting LOGS train.py", script)
    eventually(lambda: (now := status_of("reporting")) and now.metrics, "metrics in the status")
    status = json.loads(cli(one_node, "status", "reporting", "--json").communicate()[0])
    assert (status["metrics"], status["metrics_rank"]) == ({"loss": "Infinity", "epoch": 3}, 0)
    cli(one_node, "report", "reporting", f"--output={line.out / 'page.html'}").communicate()
    page = (line.out / "page.html").read_text()
    assert "Active (" in page
    assert "driver was killed" not in page
    (line.out / "enough").touch()
    assert line.exit_code() == 0
