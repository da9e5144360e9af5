"""Which run a command means, and what it says if there is no such run."""

from __future__ import annotations

import contextlib
import json
import logging
import sys
from dataclasses import replace
from pathlib import Path

import pytest
import ray

from raylaunch._internal import cli
from raylaunch._internal.cli import clusters
from raylaunch._internal.cli.clusters import FoundCluster
from raylaunch._internal.cli.runs import FoundRun, choose
from raylaunch._internal.cli.status import format_table
from raylaunch._internal.core.driver.console_logging import show_messages
from raylaunch._internal.failures.endings import Ending, EndKind, Failure
from raylaunch._internal.failures.errors import ConfigError, RunFailedError
from raylaunch._internal.plugins.status import driver_files as status_files
from raylaunch._internal.plugins.status.coordinator import Activity, FailedRank, StatusMessage
from raylaunch._internal.torchrun.failure import failure_table
from tests.helpers.specs import make_status


def test_an_ended_run_is_not_called_unknown():
    states = {"old": Activity.DIED, "new": Activity.TRAINING}
    old, new = known = [FoundRun(make_status(*one), FoundCluster("here:1")) for one in states.items()]
    assert choose(known, "new") is choose(known, None) is choose(known, None, ended=True) is new
    assert choose(known, "old", ended=True) is choose(known[:1], None, ended=True) is old
    with pytest.raises(ConfigError, match="run 'old' has already ended: died"):
        choose(known, "old")
    with pytest.raises(ConfigError, match="no run 'other'; active runs: new"):
        choose(known, "other")
    with pytest.raises(ConfigError, match="no run ''"):  # as in `raylaunch stop "$UNSET"`
        choose(known, "")


def test_the_id_of_a_ray_job_means_its_active_run_unless_a_run_has_that_id():
    def found(run, state, job):
        return FoundRun(replace(make_status(run, state), ray_job=job), FoundCluster("here:1"))

    known = [
        found("a", Activity.FINISHED, "j1"),
        found("b", Activity.TRAINING, "j1"),
        found("c", Activity.TRAINING, "a"),
    ]
    assert choose(known, "j1").status.run == "b"
    assert choose(known, "a", ended=True).status.run == "a"
    assert "j1" in format_table([run.status for run in known], now=0)


def test_the_newest_run_is_the_one_that_ended_last():
    """A long run has just failed. Short runs were started while it ran."""
    statuses = [make_status("long", Activity.FAILED, written=100.0)]
    statuses += [make_status(f"short-{at}", Activity.FINISHED, started=at, written=at + 1) for at in range(1, 20)]
    assert choose([FoundRun(one, FoundCluster()) for one in statuses], None, ended=True).status.run == "long"
    assert "long" in format_table(statuses, 100.0)


def test_several_active_runs_need_an_id():
    """Otherwise, `raylaunch stop` could stop the wrong run."""
    known = [FoundRun(make_status(run), FoundCluster()) for run in ("first", "second")]
    with pytest.raises(ConfigError, match="first, second"):
        choose(known, None)


def test_clusters_may_have_runs_with_the_same_id():
    first, second = (FoundRun(make_status("job"), FoundCluster(f"here:{port}")) for port in (1, 2))
    assert choose([first, FoundRun(make_status("job", Activity.FAILED), FoundCluster())], "job", ended=True) is first
    with pytest.raises(ConfigError, match=r"RAY_ADDRESS=here:1.*RAY_ADDRESS=here:2"):
        choose([first, second], "job")


@pytest.fixture
def rays_folder(empty_machine: Path) -> Path:
    """Ray's folder on a machine without a cluster, whatever runs on this one. A killed one has left its address."""
    (empty_machine / "ray").mkdir()
    (empty_machine / "ray" / "ray_current_cluster").write_text("127.0.0.1:1")
    return empty_machine / "ray"


def test_without_a_cluster_there_is_a_remedy(rays_folder, capsys):
    assert cli.main(["status"]) == 2
    assert "on a node" in capsys.readouterr().err


def test_runs_outlive_their_clusters(rays_folder, tmp_path, capsys):
    """One has failed, and the launcher of the other was killed. Both had a --log-dir."""
    why = StatusMessage(0.0, "run failed: rank 1 raised ValueError: no such column")  # isn't in the rank's output
    ends = {"a": {"state": Activity.FAILED, "failed": FailedRank(1, 1, "node"), "messages": (why,)}, "b": {}}
    for number, (run, end) in enumerate(ends.items()):
        ray_session_dir, logs = rays_folder / f"session_2026-01-01_{number}", tmp_path / "logs" / run
        ray_session_dir.mkdir()
        status_files.write(
            str(ray_session_dir), make_status(run, started=number, journal=f"{logs}/journal.jsonl", **end)
        )
        for rank in "01":
            (logs / "generation_1" / rank).mkdir(parents=True)
            (logs / "generation_1" / rank / "stdout.log").write_text(f"rank {rank} of {run}\n")
    assert cli.main(["status", "--json"]) == 0
    assert [one["state"] for one in json.loads(capsys.readouterr().out)] == ["failed", "died"]
    for arguments, output, reason in [(["a"], "rank 1 of a\n", "no such column"), (["-f"], "rank 0 of b\n", "died")]:
        assert cli.main(["logs", *arguments]) == 0
        shown = capsys.readouterr()
        assert shown.out == output
        *_, heading, last_event = shown.err.splitlines()
        assert reason in last_event
        assert "rank" not in heading  # The event isn't a rank's output.
    assert cli.main(["stop"]) == 2


def test_an_exceptions_text_cannot_control_the_terminal(rays_folder, capsys, caplog):
    text = "\x1b[31mred\x1b[0m \x1b]0;title\x07 \x9b2J \x08 größer \rforged"
    ray_session_dir = rays_folder / "session_2026-01-01_1"
    ray_session_dir.mkdir()
    status = make_status(
        "job", Activity.FAILED, messages=(StatusMessage(0.0, text),), driver_address=text, journal=text
    )
    status_files.write(str(ray_session_dir), status)
    shown = []
    for command in (["status"], ["status", "job"], ["logs", "job"], ["report", "job"]):
        cli.main(command)
        shown.append("".join(capsys.readouterr()))
    failure = Failure(Ending(EndKind.RAISED, error_type="ValueError", message=text, traceback=text), rank=0)
    error = RunFailedError(failure.describe(), root_cause=failure)
    show_messages()  # as each run does
    logging.getLogger("raylaunch").warning("%s", failure.describe())
    shown += [str(error), failure_table("train.py", error), caplog.records[-1].getMessage()]
    for output in shown:
        assert output.replace("\n", "").isprintable()
        assert "red " in output
        assert "größer" in output
    assert cli.main(["status", "job", "--json"]) == 0
    assert json.loads(capsys.readouterr().out)["messages"][0]["text"] == text


def test_rays_notices_are_not_in_a_commands_output(monkeypatch, capsys):
    """`raylaunch status --json` prints only JSON, also when a node has just died."""
    monkeypatch.setattr(clusters, "check_cluster_access", lambda address: contextlib.nullcontext())
    monkeypatch.setattr(ray, "init", lambda **options: None)
    monkeypatch.setattr(ray, "shutdown", lambda: None)
    with clusters.connected("10.0.0.1:6379"):
        ray._private.worker.print_worker_logs({"ip": "", "pid": "raylet", "lines": ["a node died"]}, sys.stdout)
    assert capsys.readouterr().out == ""
