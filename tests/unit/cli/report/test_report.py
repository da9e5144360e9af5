"""`raylaunch report`: what a journal says about a run."""

from __future__ import annotations

import dataclasses
import html
import json
import os
import random
import shutil
import subprocess
import sys
from html.parser import HTMLParser
from pathlib import Path
from typing import Any

import plotly.graph_objects as go
import pytest
from plotly.offline import get_plotlyjs

from raylaunch._internal import cli
from raylaunch._internal.cli.journals import journal_of
from raylaunch._internal.cli.report.history import History
from raylaunch._internal.cli.report.page import page
from raylaunch._internal.core.coordinator.journal import Journal
from raylaunch._internal.core.coordinator.observer import ObservedCoordinator
from raylaunch._internal.core.protocol.commands import Finish, Outcome
from raylaunch._internal.core.protocol.events import RunRequested
from raylaunch._internal.core.protocol.facts import Saved, Stage
from raylaunch._internal.core.system.masking import find_secrets, fingerprints
from raylaunch._internal.job_cluster.journal_copy import copying_journals
from raylaunch._internal.options.timeouts import Timeouts
from raylaunch._internal.text import duration
from tests.helpers.specs import make_spec
from tests.simulator.long_run import LOAD_SECONDS, write_long_run
from tests.simulator.schedules import Fault
from tests.simulator.simulation import simulate

DAY = 86400.0
SPEC = make_spec(num_workers=(2, 4), run_id="scenario", timeouts=Timeouts(last_call=10))


class Page(HTMLParser):
    """The tags and the text of a page."""

    def __init__(self, text: str) -> None:
        super().__init__()
        self.tags: list[str] = []
        self.attributes: dict[str, str] = {}
        self.text = ""
        self.feed(text)

    def handle_starttag(self, tag: str, attrs: list[tuple[str, str | None]]) -> None:
        self.tags.append(tag)
        self.attributes.update({name: value or "" for name, value in attrs})

    def handle_data(self, data: str) -> None:
        if self.tags[-1:] != ["script"]:
            self.text += data

    def timeline(self) -> dict[str, Any]:
        """Return the traces of the last plot by id. Plotly raises an error if the plot has an invalid attribute."""
        figure = go.Figure(json.loads(self.attributes["data-plot"]))
        return {trace.uid: trace for trace in figure.data}


@pytest.fixture(scope="module")
def path(tmp_path_factory: pytest.TempPathFactory) -> str:
    """The journal of a run that raises, loses a node, goes on with half of the ranks, and grows again."""
    faults = [Fault(1100, "raise_error", 3), Fault(3000, "lose_node", 1, 12.0), Fault(5000, "add_node", 0, 2)]
    return write_long_run(str(tmp_path_factory.mktemp("logs") / "scenario"), SPEC, (2, 2), faults, 10_000, reports=100)


def test_a_journal_tells_the_whole_run(path: str):
    history = History(path)
    assert [one.world_size for one in history.generations] == [4, 4, 2, 4]
    assert [bool(one.planned) for one in history.generations] == [False, False, True, False]
    raised, lost = history.failures
    assert (raised.generation, raised.rank, raised.cause) == (1, 3, "raised ValueError: no such column")
    (recovery,) = raised.recoveries
    assert recovery.repeated_steps == pytest.approx(1100 - 20 - 1000, abs=3)  # the checkpoint is at step 1000
    assert 0 < recovery.reforming_seconds < 1
    assert recovery.setup_seconds == pytest.approx(LOAD_SECONDS, abs=0.1)
    assert history.spent[Stage.SETUP] == pytest.approx(4 * LOAD_SECONDS, abs=1)
    assert [one.node for one in history.nodes.values() if one.lost] == [lost.node]
    run = history.run
    assert run.finish is not None
    assert (run.finish.outcome, run.step) == (Outcome.SUCCEEDED, 10_000)
    assert run.costs.repeated_steps == sum(one.repeated_steps for one in (recovery, *lost.recoveries))
    seen = Page(page(history)).text
    for fact in (
        "scenario",
        "ValueError: no such column",
        lost.node,
        "10,000",
        duration(run.costs.elapsed_seconds),
    ):
        assert fact in seen


def test_the_page_shows_what_a_state_has_saved(path: str):
    history = History(path)
    history.run.saved = Saved(
        snapshot_step=9_871, checkpoint_step=9_432, steps_at_risk=129, steps_since_checkpoint=568, overhead=0.013
    )
    seen = Page(page(history)).text
    for fact in ("step 9,871", "step 9,432", "129", "568 not in storage", "1.3 %"):
        assert fact in seen


def test_the_curve_of_steps_is_flat_during_a_restart(path: str):
    history = History(path)
    restarted = history.generations[1]
    before = [step for at, step in history.curve if at < restarted.formed]
    assert (restarted.training_began, before[-1]) in history.curve


def test_the_start_of_ray_is_part_of_the_timeline(tmp_path: Path):
    journal = Journal(str(tmp_path), "scenario")
    journal.record(1, [ObservedCoordinator().handle(RunRequested(at=100.0, spec=SPEC, ray_start_seconds=7.0))])
    journal.close()
    history = History(journal.path)
    assert history.generations[0].began == history.began
    assert history.spent[Stage.STARTING] == 7.0


def test_a_report_does_not_overwrite_its_journal(path: str):
    journal = Path(path).read_bytes()
    assert cli.main(["report", path, "--output", path]) == 2
    assert Path(path).read_bytes() == journal


@pytest.mark.slow
def test_the_page_of_a_month_is_small_and_has_every_generation_and_failure(tmp_path: Path):
    rng = random.Random(1)
    kinds = ["kill", "kill", "raise_error", "exit", "lose_node", "drain", *["add_node"] * 4]
    faults = [Fault(rng.uniform(0, 30 * DAY), rng.choice(kinds), rng.randrange(64), 2.0) for _ in range(450)]
    spec = make_spec(num_workers=(1, 8), run_id="month", max_restarts=-1)
    journal = write_long_run(str(tmp_path), spec, (2, 2, 2, 2), faults, int(30 * DAY), reports=DAY)
    history = History(journal)
    assert len(history.generations) > 150
    text = page(history)
    assert len(text) - len(get_plotlyjs()) < 400_000
    traces = Page(text).timeline()
    assert len(traces["failure"].x) == len(history.failures)
    tooltips = " ".join(traces["setup"].hovertext)
    assert all(f"generation {record.number}:" in tooltips for record in history.generations)


def test_a_long_curve_of_steps_keeps_its_early_detail_and_its_rollback(path: str):
    history = History(path)
    steps = [*range(1235), *range(1001, 100_000)]
    history.curve = [(history.began + 10 * index, step) for index, step in enumerate(steps)]
    drawn = Page(page(history)).timeline()["steps"].y
    assert len(drawn) < 11_000
    assert drawn.index(1234) > 100
    assert drawn[drawn.index(1234) + 1] == 1001
    assert drawn[-1] == steps[-1]


def test_the_page_contains_plotly_and_loads_nothing(path: str):
    text = page(History(path))
    assert get_plotlyjs() in text
    assert not {"src", "href"} & Page(text).attributes.keys()
    assert "default-src 'none'" in text.partition("<script")[0]


def test_plotly_is_not_imported_before_a_page_is_written():
    program = (
        "import sys, raylaunch._internal.cli, raylaunch._internal.cli.report.page; assert 'plotly' not in sys.modules"
    )
    subprocess.run([sys.executable, "-c", program], check=True)


@pytest.mark.slow
def test_a_report_of_every_kind_of_run(tmp_path: Path):
    for seed in range(30):
        book = Journal(str(tmp_path / str(seed)), "simulated")
        decisions = [decision for _, decision in simulate(seed, coordinator=ObservedCoordinator).trace]
        book.record(1, decisions)
        book.close()
        history = History(book.path)
        recoveries = [one for failure in history.failures for one in failure.recoveries]
        assert all(0 <= one.reforming_seconds <= one.total_seconds for one in recoveries)
        assert sum(one.total_seconds for one in recoveries) == pytest.approx(history.run.costs.recovery_seconds)
        run = history.run
        (finish,) = [command for one in decisions for command in one.commands if isinstance(command, Finish)]
        assert (run.costs, run.finish.reason) == (finish.costs, finish.reason)
        assert set(finish.recoveries) <= set(recoveries)
        assert sum(history.spent.values()) == pytest.approx(run.costs.elapsed_seconds)
        assert run.costs.recovery_seconds <= run.costs.elapsed_seconds
        assert "simulated" in Page(page(history)).text


def test_the_settings_have_the_users_choices_but_no_defaults_or_internals(tmp_path: Path):
    spec = make_spec(num_workers=2, grow=False, timeouts=Timeouts(collective=77))
    text = Page(page(History(write_long_run(str(tmp_path / "scenario"), spec, (2,), [], 20)))).text
    settings = text.rpartition("Settings")[2]
    for name in ("num_workers", "grow", "timeouts.collective"):
        assert name in settings
    for name in ("has_long_ray_limits", "stop_limits", "preload", "exclude_nodes", "timeouts.start"):
        assert name not in settings


def test_a_traceback_is_shown_once(tmp_path: Path):
    journal = Path(write_long_run(str(tmp_path / "scenario"), SPEC, (4,), [Fault(100, "raise_error", 3)], 200))
    journal.write_text(journal.read_text().replace('"traceback":""', '"traceback":"line 7, in load"'))
    assert Page(page(History(str(journal)))).text.count("line 7, in load") == 1
    log = journal.parent / "generation_1" / "3" / "stderr.log"
    log.parent.mkdir(parents=True)
    log.write_text("a warning\nline 7, in load\n")
    assert Page(page(History(str(journal)))).text.count("line 7, in load") == 1
    log.with_name("stdout.log").symlink_to(log.name)  # as for a rank in a terminal
    assert Page(page(History(str(journal)))).text.count("line 7, in load") == 1


@pytest.mark.parametrize("known_value", ["hunter<2>", "another value", ""])
def test_a_log_is_quoted_only_if_its_secrets_can_be_masked(tmp_path: Path, monkeypatch, known_value):
    journal = Path(write_long_run(str(tmp_path / "scenario"), SPEC, (4,), [Fault(100, "raise_error", 3)], 200))
    (fingerprint,) = fingerprints(find_secrets({"DB_PASSWORD": "hunter<2>"}))
    history = History(str(journal))
    history.run.header = dataclasses.replace(history.header, secrets=[fingerprint])
    log = journal.parent / "generation_1" / "3" / "stderr.log"
    log.parent.mkdir(parents=True)
    log.write_text("can't log in with hunter<2>\n")
    monkeypatch.setenv("DB_PASSWORD", known_value)
    text = Page(page(history)).text
    assert "hunter" not in text
    assert ("log in with ***" if known_value == "hunter<2>" else "DB_PASSWORD") in text


def test_users_texts_are_escaped(tmp_path: Path):
    bad = "'></script><script>alert(1)</script> <a href='//example.com'>%{x}</a> &lt;"
    journal = Path(write_long_run(str(tmp_path / "scenario"), SPEC, (4,), [Fault(100, "raise_error", 3)], 200))
    journal.write_text(journal.read_text().replace("no such column", bad))
    log = journal.parent / "generation_1" / "3" / "stderr.log"
    log.parent.mkdir(parents=True)
    log.write_text(f"the \x1b[1mexit\x1b[0m record {bad}")
    seen = Page(page(History(str(journal))))
    assert seen.tags.count("script") == 2  # These scripts are Plotly and plots.js.
    assert "a" not in seen.tags
    failures = seen.timeline()["failure"]
    tooltip = failures.hovertext[0].replace("<br>", " ")
    assert "<" not in tooltip
    assert bad in html.unescape(tooltip)
    assert failures.hovertemplate is None
    assert f"ValueError: {bad}" in seen.text
    assert f"the exit record {bad}" in seen.text


def test_a_killed_drivers_journal_is_enough(
    path: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
):
    monkeypatch.setenv("RAY_ADDRESS", "127.0.0.1:1")  # no cluster is there
    journal = tmp_path / "journal.jsonl"
    output = tmp_path / "run.html"
    data = Path(path).read_bytes()
    journal.write_bytes(data[: len(data) // 2])
    assert cli.main(["report", str(journal), "-o", str(output)]) == 0
    assert capsys.readouterr().out == f"{output}\n"
    assert History(str(journal)).run.finish is None
    assert "driver was killed" in Page(output.read_text()).text


@pytest.mark.parametrize("run", ["../thesis", "index", "link"])
def test_a_journal_cannot_choose_a_file_to_overwrite(
    path: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str], run: str
):
    """The journal is a colleague's. A user who names it still gets the report."""
    monkeypatch.setenv("RAY_ADDRESS", "127.0.0.1:1")  # no cluster is there
    work = tmp_path / "work"
    work.mkdir()
    monkeypatch.chdir(work)
    (work / "index.html").write_text("precious")
    (work / "link.html").symlink_to(tmp_path / "thesis.html")
    journal = work / "journal.jsonl"
    first, _, events = Path(path).read_text().partition("\n")
    header = {**json.loads(first)["header"], "run": run}
    journal.write_text(f"{json.dumps({'header': header})}\n{events}")
    if os.geteuid() == 0:
        os.chown(journal, 65534, 65534)
    assert cli.main(["report", str(journal)]) == 2
    assert "--output" in capsys.readouterr().err
    assert (work / "index.html").read_text() == "precious"
    assert not (tmp_path / "thesis.html").exists()
    assert cli.main(["report", str(journal), "--output", "link.html"]) == 0
    assert (tmp_path / "thesis.html").exists()


def test_a_run_is_found_by_its_id(path, empty_machine, tmp_path, monkeypatch, capsys):
    folder = empty_machine / "ray" / "session_2026-12-18_01-00-00_1_1" / "logs" / "raylaunch" / "scenario"
    folder.mkdir(parents=True)
    (folder / "journal.jsonl").write_bytes(Path(path).read_bytes())
    monkeypatch.setenv("RAY_ADDRESS", "127.0.0.1:1")  # no cluster is there
    monkeypatch.chdir(tmp_path)
    assert cli.main(["report", "scenario"]) == 0
    assert (tmp_path / "scenario.html").exists()
    capsys.readouterr()
    assert cli.main(["report"]) == 0
    assert capsys.readouterr().out == "scenario.html\n"
    assert cli.main(["report", "another"]) == 2
    error = capsys.readouterr().err
    assert "another" in error
    assert "127.0.0.1:1" in error  # the cluster may know the run


def test_a_jobs_journal_is_found_after_its_node_was_wiped(path, empty_machine, capsys):
    node_directory = empty_machine / "raylaunch.node"
    ray_session_dir = node_directory / "ray" / "session_2026-12-18_1"
    folder = ray_session_dir / "logs" / "raylaunch" / "scenario"
    folder.mkdir(parents=True)
    ray_session_dir.with_name("session_latest").symlink_to(ray_session_dir)
    with copying_journals(str(node_directory), log=print):
        shutil.copy(path, folder / "journal.jsonl")
        (folder / "journal.metrics.json").write_text("{}")
    with journal_of("scenario") as journal:
        assert journal == str(folder / "journal.jsonl")
    assert not capsys.readouterr().err  # The copy isn't listed as an earlier run.

    shutil.rmtree(node_directory)
    with journal_of("scenario") as journal:
        assert Path(journal).read_bytes() == Path(path).read_bytes()
        assert Path(journal).with_suffix(".metrics.json").exists()


@pytest.mark.parametrize(
    ("seconds", "text"),
    [
        (0.04, "0 s"),
        (4.0, "4 s"),
        (0.3, "0.3 s"),
        (9.96, "10 s"),
        (59.6, "1 min"),
        (3599.9, "1 h"),
        (22_320, "6 h 12 min"),
        (2_592_000, "30 d"),
    ],
)
def test_durations_are_short(seconds: float, text: str):
    assert duration(seconds) == text


def test_a_urls_password_in_a_journal_does_not_reach_the_report(path, tmp_path):
    lines = [json.loads(line) for line in Path(path).read_text().splitlines()]
    for line in lines:
        if line.get("event") == "WorkerFailed":
            line["ending"]["message"] = line["ending"]["traceback"] = "OSError: db://me:hunter2@host"
        if line.get("fact") == "Failed":
            line["cause"] = line["text"] = line["traceback"] = "OSError: db://me:hunter2@host"
        if line.get("reason"):
            line["reason"] += " db://me:hunter2@host"
    journal = tmp_path / "journal.jsonl"
    journal.write_text("".join(f"{json.dumps(line)}\n" for line in lines))
    text = page(History(str(journal)))
    assert "db://me:***@host" in text
    assert "hunter2" not in text
