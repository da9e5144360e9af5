"""The commands need nothing but the log directory, in which each submission has its own folder."""

from __future__ import annotations

import json
import os
import shlex
import shutil
import subprocess
import time
from pathlib import Path

import pytest

import raylaunch
from raylaunch._internal import cli
from raylaunch._internal.cli import runs as run_finding
from raylaunch._internal.cli.clusters import FoundCluster
from raylaunch._internal.cli.journals import journals_of, status_of
from raylaunch._internal.core.system.run_folders import link_latest
from raylaunch._internal.plugins.status import driver_files as status_files
from raylaunch._internal.plugins.status.coordinator import Activity
from tests.helpers.advice import command_in
from tests.helpers.specs import make_status
from tests.helpers.submissions import submit

DAY = 24 * 3600


@pytest.fixture
def log_dir(empty_machine, tmp_path, monkeypatch):
    monkeypatch.setenv("RAYLAUNCH_LOG_DIR", str(tmp_path / "runs"))
    return tmp_path / "runs"


@pytest.fixture
def output(capsys):
    def run(*arguments):
        assert cli.main(arguments) == 0
        return capsys.readouterr().out

    return run


def states(output):
    return [(status["run"], status["state"]) for status in json.loads(output("status", "--json"))]


def test_a_second_submission_leaves_the_first_alone(log_dir, output):
    first = submit(log_dir, "job", "first", Activity.FAILED, generation=2)
    second = submit(log_dir, "job", "second", Activity.FINISHED)
    link_latest(str(first))  # as a node of the first submission, which is late
    run_folder = log_dir / "job"
    assert (first / "generation_1/0/stdout.log").read_text() == "first\n"
    assert (run_folder / "latest/generation_1/0/stdout.log").read_text() == output("logs", "job") == "second\n"
    assert set(os.listdir(run_folder)) == {first.name, second.name, "latest"}
    assert (run_folder / "latest").resolve() == second
    assert states(output) == [("job", "failed"), ("job", "finished")]


@pytest.mark.parametrize("links", ["kept", "followed", "dropped"])
def test_a_copy_of_the_folder_is_enough(log_dir, tmp_path, output, links):
    names = [submit(log_dir, "job", text, Activity.FAILED).name for text in ("first", "second")]
    shutil.copytree(log_dir, tmp_path / "copy", symlinks=links != "followed")
    shutil.rmtree(log_dir)
    if links == "dropped":
        for link in filter(Path.is_symlink, (tmp_path / "copy/job").iterdir()):
            link.unlink()
    assert output("logs", "job", "--log-dir", str(tmp_path / "copy")) == "second\n"

    (tmp_path / "copy").rename(log_dir)
    with journals_of("job") as journals:
        assert journals == [str(log_dir / "job" / name / "journal.jsonl") for name in names]
    with journals_of(journals[0]) as only:
        assert only == journals[:1]


@pytest.mark.parametrize("links", ["kept", "followed"])
def test_the_links_of_45fab7c2_or_their_copies_are_no_submission(log_dir, tmp_path, output, links):
    """That release has linked `journal.jsonl` into the first submission, and `generation_1` into the second."""
    archive = Path(__file__).parents[2] / "stored/45fab7c2/two-submissions.tar.gz"
    subprocess.run(["tar", "-xzf", archive, "-C", tmp_path], check=True)
    shutil.copytree(tmp_path / "format-2", log_dir / "format-2", symlinks=links == "kept")
    assert states(output) == [("format-2", "failed"), ("format-2", "finished")]
    assert output("logs", "format-2") == output("logs", f"{log_dir}/format-2") == "second submission, generation 1\n"
    output("report", "format-2", "--output", str(tmp_path / "page.html"))
    page = (tmp_path / "page.html").read_text()
    assert "first submission, generation 2" in page
    assert page.count('data-name="submission"') == 2

    submit(log_dir, "format-2", "third", Activity.STOPPED)
    assert sorted(state for _, state in states(output)) == ["failed", "finished", "stopped"]


def test_a_run_has_died_once_its_status_is_old(log_dir, output):
    submit(log_dir, "vanished", "", Activity.TRAINING, age=100)
    submit(log_dir, "alive", "", Activity.TRAINING, age=70)
    assert states(output) == [("vanished", "died"), ("alive", "training")]


@pytest.mark.parametrize("skew", [-300, 300])
def test_the_readers_clock_does_not_decide_whether_a_run_has_died(log_dir, output, monkeypatch, skew):
    submit(log_dir, "vanished", "", Activity.TRAINING, age=100)
    submit(log_dir, "alive", "", Activity.TRAINING)
    real_time = time.time
    monkeypatch.setattr(time, "time", lambda: real_time() + skew)
    assert states(output) == [("vanished", "died"), ("alive", "training")]


@pytest.mark.parametrize(
    ("age", "message"), [(0, "Run `raylaunch stop job` on a node of its cluster"), (100, "has already ended: died")]
)
def test_stop_explains_a_run_of_another_cluster(log_dir, capsys, age, message):
    submit(log_dir, "job", "", Activity.TRAINING, age=age)
    assert cli.main(["stop", "job"]) == 2
    assert message in capsys.readouterr().err


def test_the_journals_end_counts_if_the_status_has_missed_it(log_dir, output):
    folder = submit(log_dir, "job", "", Activity.TRAINING, age=100)
    stored = Path(__file__).parents[2] / "stored/0e62da7c/runs/format-1/journal.jsonl"
    shutil.copy(stored, folder)
    assert states(output) == [("job", "finished")]


def test_a_runs_folder_stands_for_its_latest_submission(log_dir, output):
    submit(log_dir, "job", "first", Activity.FAILED, generation=2)
    submit(log_dir, "job", "second", Activity.FINISHED)
    assert "job: finished" in output("status", f"{log_dir}/job/")
    assert output("logs", f"{log_dir}/job/") == "second\n"


def test_the_suggested_command_shows_the_same_submission(empty_machine, tmp_path, output):
    runs = tmp_path / "my runs"
    first = submit(runs, "job", "first", Activity.FAILED)
    submit(runs, "job", "second", Activity.FINISHED)
    for arguments, text in [([str(first)], "first\n"), (["job", "--log-dir", str(runs)], "second\n")]:
        command = output("status", *arguments).rpartition(", raylaunch ")[2]
        assert output(*shlex.split(command)) == text


@pytest.mark.parametrize("has_cluster", [False, True])
@pytest.mark.parametrize("arguments", [["status"], ["status", "job"], ["logs", "job"], ["report", "job"]])
@pytest.mark.usefixtures("empty_machine")
def test_the_advice_for_a_missing_run_finds_it(tmp_path, monkeypatch, capsys, arguments, has_cluster):
    submit(tmp_path / "runs", "job", "", Activity.FINISHED)
    if has_cluster:
        monkeypatch.setattr(run_finding, "running_clusters", lambda: [FoundCluster("127.0.0.1:1")])
        monkeypatch.setattr(run_finding.RunFinder, "_query_statuses", lambda *_: [])
        monkeypatch.setattr(run_finding, "coordinated_runs", set)
    cli.main(arguments)
    _, *advised = command_in(capsys.readouterr().err, "raylaunch status")

    assert cli.main([word.replace("DIR", str(tmp_path / "runs")) for word in advised]) == 0
    assert capsys.readouterr().out.splitlines()[1].split()[:2] == ["job", "finished"]


@pytest.mark.parametrize("folder", ["", "absent"])
def test_a_log_directory_without_runs_brings_no_advice_about_clusters(empty_machine, tmp_path, capsys, folder):
    assert cli.main(["status", "--log-dir", str(tmp_path / folder)]) == 2
    message = capsys.readouterr().err
    assert str(tmp_path / folder) in message
    assert "cluster" not in message
    assert "--log-dir" not in message


def test_a_damaged_submission_is_named(log_dir, output, caplog):
    submit(log_dir, "job", "first", Activity.FAILED)
    second = submit(log_dir, "job", "second", Activity.FINISHED)
    for name in ("status.json", "journal.jsonl"):
        os.truncate(second / name, 0)
    assert output("logs", "job") == "first\n"
    assert f"{second}/journal.jsonl is skipped" in caplog.text


def test_a_later_journal_without_a_status_names_its_release(log_dir, output):
    folder = submit(log_dir, "job", "", Activity.TRAINING)
    (folder / "status.json").unlink()
    journal = folder / "journal.jsonl"
    journal.write_text(journal.read_text().replace(f'"{raylaunch.__version__}"', '"9.0"'))
    assert "raylaunch 9.0" in output("status")


def test_an_empty_journal_hides_no_earlier_submission_and_lends_it_no_status(log_dir):
    first, second = (submit(log_dir, "job", "", Activity.TRAINING) / "journal.jsonl" for _ in range(2))
    os.truncate(second, 0)
    with journals_of("job") as journals:
        assert journals == [str(first), str(second)]
    assert status_of("job", journal=str(first), is_named=False) is None
    assert status_of("job", journal=str(second), is_named=False).state is Activity.TRAINING


def test_a_copy_of_rays_session_directory_has_all_submissions(empty_machine, tmp_path, monkeypatch):
    copy = tmp_path / "backup/logs/raylaunch"
    folders = [submit(copy, "job", "", Activity.FAILED) for _ in range(2)]
    monkeypatch.setenv("RAYLAUNCH_LOG_DIR", str(copy))
    with journals_of("job") as journals:
        assert journals == [str(folder / "journal.jsonl") for folder in folders]


def test_the_option_hides_the_journals_in_rays_session_directories(empty_machine, tmp_path, capsys):
    submit(empty_machine / "ray/session_2026-01-01_1/logs/raylaunch", "job", "", Activity.FAILED)
    with journals_of("job") as journals:
        assert len(journals) == 1
    assert cli.main(["report", "job", "--log-dir", str(tmp_path)]) == 2
    assert "neither a journal nor a run" in capsys.readouterr().err


def test_a_driver_that_has_just_vanished_does_not_hide_its_successor(log_dir, output):
    for text in ("killed", "successor"):
        submit(log_dir, "job", text, Activity.TRAINING)
    assert output("logs", "job") == "successor\n"


def test_the_option_hides_other_runs_with_the_same_id(log_dir, empty_machine, output):
    submit(log_dir, "job", "", Activity.FAILED, age=DAY)
    ray_session_dir = empty_machine / "ray" / "session_2026-01-01_1"
    ray_session_dir.mkdir(parents=True)
    status_files.write(str(ray_session_dir), make_status("job", Activity.FINISHED, written=time.time()))
    assert "job: finished" in output("status", "job")
    assert "job: failed" in output("status", "job", "--log-dir", str(log_dir))


def test_the_list_has_the_last_week(log_dir, output):
    for days in range(10):
        submit(log_dir, f"day-{days}", "", Activity.FINISHED, age=days * DAY + 60)
    (log_dir / "notes.txt").touch()
    table = output("status")
    assert [days for days in range(10) if f"day-{days}" in table] == list(range(7))


def test_an_earlier_releases_folder_stays_readable(log_dir, output):
    folder = log_dir / "job"
    (folder / "generation_1/1").mkdir(parents=True)
    (folder / "generation_1/1/stdout.log").write_text("old\n")
    cause = {"rank": 1, "generation": 1, "node": "a1"}
    for number, (name, outcome) in enumerate([("journal.jsonl", "stopped"), ("journal-2.jsonl", "failed")]):
        finish = {"command": "Finish", "outcome": outcome, "reason": "no luck", "root_cause": cause, "world_size": 2}
        lines = [
            {"header": {"run": "job", "time": 100.0 * number, "clock": 0.0, "host": "node", "user": "someone"}},
            {"seq": 1, "event": "RunRequested", "at": 1.0, "spec": {"num_workers": [2, 2], "max_restarts": 0}},
            {"seq": 1, "before": "running", "after": "done", "generation": 1, "commands": [finish]},
        ]
        (folder / name).write_text("".join(json.dumps(line, separators=(",", ":")) + "\n" for line in lines))
    assert output("logs", "job") == "old\n"
    assert "no luck" in output("status", "job")

    before = set(os.listdir(folder))
    new = submit(log_dir, "job", "new", Activity.FINISHED, generation=2)
    assert set(os.listdir(folder)) == {*before, "latest", new.name}
    assert (folder / "generation_1/1/stdout.log").read_text() == "old\n"
    assert output("logs", "job") == "new\n"
    assert output("logs", str(folder / "journal-2.jsonl")) == "old\n"
    assert states(output) == [("job", "stopped"), ("job", "failed"), ("job", "finished")]


@pytest.mark.parametrize(
    ("variable", "message"),
    [("RAYLAUNCH_LOG_DIR=s3://bucket/runs", "not a URL"), ("RAYLAUNCH_LOG_GROUP=no such", "no such group")],
)
def test_an_unusable_variable_is_refused(log_dir, monkeypatch, capsys, variable, message):
    (log_dir / "job").mkdir(parents=True)
    monkeypatch.setenv(*variable.split("="))
    with pytest.raises(raylaunch.ConfigError, match=message):
        raylaunch.run(print)
    assert cli.main(["status"]) == 2
    assert message in capsys.readouterr().err
