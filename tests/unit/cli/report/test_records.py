"""A run's record outlives its release, and the report of a run id shows all submissions.

Each stored record comes from a real run of its release, on two nodes. Rank 0 raised an exception at step 25 of 60, and
the run grew from one to two ranks after step 40. Each step reported the loss 100 / (step + 1).
"""

from __future__ import annotations

import json
import pickle
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

from raylaunch._internal import cli
from raylaunch._internal.cli.report.charts import metrics_section
from raylaunch._internal.cli.report.history import History
from raylaunch._internal.cli.report.page import page
from raylaunch._internal.core.coordinator.observer import ObservedCoordinator
from raylaunch._internal.core.protocol.commands import Outcome
from raylaunch._internal.core.protocol.facts import Stage
from raylaunch._internal.core.protocol.record import read_header
from raylaunch._internal.plugins.reports.curves import Summary, encode_summary, summary_path
from raylaunch._internal.plugins.status.coordinator import Activity
from raylaunch._result import Report
from tests.helpers.specs import make_spec
from tests.helpers.submissions import submit
from tests.simulator.long_run import write_long_run
from tests.simulator.schedules import Fault
from tests.simulator.simulation import simulate

STORED = Path(__file__).parents[3] / "stored"
RELEASES = ["7336ade5", "0e62da7c"]


def copy_of(release: str, tmp_path: Path) -> Path:
    (original,) = (STORED / release / "runs").glob("*/journal.jsonl")
    return shutil.copytree(original.parent, tmp_path / original.parent.name) / original.name


def change_header(journal: str | Path, **changes: object) -> None:
    first, rest = Path(journal).read_text().split("\n", 1)
    Path(journal).write_text(json.dumps({"header": json.loads(first)["header"] | changes}) + "\n" + rest)


@pytest.mark.parametrize("release", RELEASES)
def test_a_record_of_an_earlier_release_tells_its_true_story(release, tmp_path):
    history = History(str(copy_of(release, tmp_path)))
    assert [one.world_size for one in history.generations] == [1, 1, 2]
    assert [bool(one.planned) for one in history.generations] == [False, True, False]
    (failure,) = history.failures
    assert (failure.generation, failure.rank, failure.cause) == (1, 0, "raised OSError: shard 7 is unreadable")
    assert failure.node in history.nodes
    assert "OSError" in failure.traceback
    assert [one.generation for one in failure.recoveries] == [2]
    assert (history.run.finish.outcome, history.run.step, history.costs.recovery_count) == (Outcome.SUCCEEDED, 60, 1)
    assert history.generations[0].step == 25
    assert f"goodput {100 * history.costs.goodput:.1f} %" in history.run.finish.reason
    curve = history.metrics.curves["loss", True]
    assert list(curve.segments) == [1, 2, 3]
    assert curve.latest.mean == pytest.approx(100 / 60)
    assert "reading shard 7" in page(history)


@pytest.mark.parametrize("release", RELEASES)
def test_an_earlier_releases_driver_may_have_died_at_any_line(release, tmp_path):
    journal = copy_of(release, tmp_path)
    (complete,) = History(str(journal)).failures[0].recoveries
    lines = journal.read_text().splitlines(keepends=True)
    for count in range(2, next(index for index, line in enumerate(lines) if '"Finish"' in line)):
        journal.write_text("".join(lines[:count]) + lines[count][:20])
        history = History(str(journal))
        assert history.run.finish is None
    assert history.costs.recovery_seconds == pytest.approx(complete.total_seconds, abs=0.01)
    assert "No end recorded" in page(history)


def test_an_earlier_releases_report_does_not_quote_a_later_submissions_logs(tmp_path):
    journal = copy_of("0e62da7c", tmp_path)
    shutil.copy(journal, journal.with_name("journal-2.jsonl"))
    (journal.parent / "generation_1" / "0" / "stdout.log").write_text("the second submission")
    assert "the second submission" not in page(History(str(journal)))


@pytest.mark.parametrize("release", RELEASES)
def test_replay_names_the_release_that_it_needs(release, tmp_path, capsys):
    assert cli.main(["replay", str(copy_of(release, tmp_path))]) == 2
    assert f"written by raylaunch {release}" in capsys.readouterr().err


def test_a_later_release_is_reported_unless_its_format_is_new(tmp_path, capsys):
    journal = write_long_run(str(tmp_path / "run"), make_spec(num_workers=2), (2,), [], 20)
    change_header(journal, version="9.1", added_later=1)
    Path(journal).write_text(Path(journal).read_text() + '{"fact": "AddedLater"}\n')
    report = ["report", journal, "--output", str(tmp_path / "page.html")]
    assert cli.main(report) == 0
    assert cli.main(["replay", journal]) == 2
    assert "raylaunch 9.1" in capsys.readouterr().err
    change_header(journal, format=3)
    assert cli.main(report) == 2
    assert "Upgrade to raylaunch 9.1" in capsys.readouterr().err


def test_the_report_does_not_import_the_coordinator():
    program = "import sys, raylaunch._internal.cli.report.page; print(*sys.modules)"
    assert "coordinator" not in subprocess.check_output([sys.executable, "-c", program], text=True)


def test_a_restored_coordinator_states_the_same_facts():
    class Restarting(ObservedCoordinator):
        def handle(self, event):
            vars(self).update(pickle.loads(pickle.dumps(vars(self))))
            return super().handle(event)

    original, restored = (simulate(3, coordinator=kind).trace for kind in (ObservedCoordinator, Restarting))
    assert [decision.facts for _, decision in restored] == [decision.facts for _, decision in original]


def test_the_submissions_of_a_run_share_one_timeline_and_one_curve(tmp_path):
    spec = make_spec(num_workers=2, run_id="long", max_restarts=3)
    journals = [
        write_long_run(str(tmp_path / "1"), spec, (2,), [Fault(100, "raise_error", 1)], 999, reports=10, until=300),
        write_long_run(str(tmp_path / "2"), spec, (2,), [], 400, reports=10),
    ]
    first = History(journals[0])
    change_header(journals[1], time=first.ended + 3600)
    for journal in journals:
        summary = Summary()
        for index in range(5):
            summary.add(Report(metrics={"loss": 1.0}, rank=0, generation=1, step=index))
            summary.add(Report(metrics={"score": 1.0}, rank=0, generation=1, step=None))
        Path(summary_path(journal)).write_bytes(encode_summary(summary, read_header(journal).time))

    history = History(*journals)
    assert [one.name for one in history.generations][1:] == ["submission 1, generation 2", "submission 2, generation 1"]
    assert [ended - began for began, ended in history.gaps] == [pytest.approx(3600)]
    assert history.spent[Stage.TRAINING] < 1000
    # The second submission has started over, so it has repeated all steps of the first.
    assert history.costs.repeated_steps == first.costs.repeated_steps + first.run.step
    loss, score = metrics_section(history).charts
    assert list(loss.curve.segments) == [1, 3]
    assert score.curve.latest.last == 9
    text = page(history)
    for fact in ("1 h between them", "No end recorded", "Finished", "no such column"):
        assert fact in text


@pytest.mark.parametrize("line", [0, 5])
@pytest.mark.parametrize("damaged", [0, 1])
def test_a_damaged_journal_hides_no_other_submission(empty_machine, tmp_path, monkeypatch, capsys, *, damaged, line):
    monkeypatch.setenv("RAYLAUNCH_LOG_DIR", str(tmp_path / "runs"))
    source = write_long_run(str(tmp_path / "source"), make_spec(num_workers=2, run_id="job"), (2,), [], 20)
    journals = [submit(tmp_path / "runs", "job", "", Activity.FINISHED) / "journal.jsonl" for _ in range(2)]
    lines = Path(source).read_bytes().splitlines(keepends=True)
    journals[1 - damaged].write_bytes(b"".join(lines))
    lines[line] = b"\0\0\xff\n"
    journals[damaged].write_bytes(b"".join(lines))

    report = tmp_path / "report.html"
    assert cli.main(["report", "job", "-o", str(report)]) == 0
    assert str(journals[damaged]) in capsys.readouterr().err
    assert str(journals[damaged]) in report.read_text()
    assert "Finished" in report.read_text()
    assert cli.main(["report", str(journals[damaged]), "-o", str(report)]) == 2
