"""`raylaunch report` draws the metrics from `Context.report`. The reports take the driver's path, without a cluster."""

from __future__ import annotations

import html
import json
import math
import random
import re
import sys
from collections.abc import Iterable
from pathlib import Path
from typing import Any

import plotly.graph_objects as go
import pytest

from raylaunch._internal.cli.report.charts import Chart, metrics_section
from raylaunch._internal.cli.report.history import History
from raylaunch._internal.cli.report.page import page
from raylaunch._internal.core.protocol.record import read_header
from raylaunch._internal.core.protocol.report_file import encode_report
from raylaunch._internal.options.timeouts import Timeouts
from raylaunch._internal.plugins.reports.curves import MAX_CURVES, Summary, encode_summary, summary_path
from raylaunch._internal.plugins.reports.driver_curves import CurveRecorder
from raylaunch._internal.plugins.reports.messages import ReportBatch
from raylaunch._result import Report
from tests.helpers.specs import make_spec
from tests.simulator.long_run import write_long_run
from tests.simulator.schedules import Fault

RUN_ID = "scenario"


@pytest.fixture
def journal(tmp_path: Path) -> str:
    """The journal of a run of 6,000 steps in which rank 3 raises, a node is lost, and a node is added."""
    spec = make_spec(num_workers=(2, 4), run_id=RUN_ID, timeouts=Timeouts(last_call=10))
    faults = [Fault(1300, "raise_error", 3), Fault(3000, "lose_node", 1, 12.0), Fault(5000, "add_node", 0, 2)]
    return write_long_run(str(tmp_path / RUN_ID), spec, (2, 2), faults, 6000, reports=100)


def report(step: int | None, metrics: dict[str, Any], *, generation: int = 1, rank: int = 0) -> Report:
    return Report(metrics=metrics, rank=rank, generation=generation, step=step)


def batch_of(reports: Iterable[Report], *, dropped: bool = False) -> ReportBatch:
    lines = [encode_report(item.rank, item.generation, item.step, item.metrics) for item in reports]
    return ReportBatch(tuple(lines), dropped)


def recorder_of(journal: str) -> CurveRecorder:
    header = read_header(journal)
    assert header is not None
    return CurveRecorder(journal, header)


def record(journal: str, reports: Iterable[Report]) -> History:
    """Record reports as the driver does, and return the history that the command reads."""
    recorder = recorder_of(journal)
    recorder.put(batch_of(reports))
    recorder.flush(timeout=60)
    recorder.close()
    return History(journal)


def save(journal: str, summary: Summary) -> History:
    header = read_header(journal)
    assert header is not None
    Path(summary_path(journal)).write_bytes(encode_summary(summary, header.time))
    return History(journal)


def charts_of(history: History) -> dict[str, Chart]:
    section = metrics_section(history)
    return {chart.curve.name: chart for chart in section.charts}


def traces_of(chart: Chart) -> dict[str, Any]:
    """Return a chart's traces by id. Plotly raises an error if the plot has an invalid attribute."""
    return {trace.uid: trace for trace in go.Figure(chart.plot).data}


def without_gaps(values: Iterable[float | None]) -> list[float]:
    return [value for value in values if value is not None]


@pytest.mark.slow
def test_interruptions_are_marked_at_their_steps_and_repeated_steps_are_set_apart(journal: str):
    ends = [generation.step for generation in History(journal).generations]
    starts = [0, 1000, 2500, ends[2]]
    reports = [
        report(step, {"rate": 0.1, "loss": 7000 - step}, generation=generation)
        for generation, (start, end) in enumerate(zip(starts, [*ends[:3], 6001], strict=True), 1)
        for step in range(start, end)
    ]
    history = record(journal, reports)
    charts = charts_of(history)
    assert list(charts) == ["loss", "rate"]

    loss = charts["loss"]
    traces = traces_of(loss)
    assert loss.plot["layout"]["xaxis2"]["ticktext"] == ["rank 3 failed", "node lost", "grew to 4 ranks"]
    assert [*traces["failure"].x, *traces["planned"].x] == ends[:3]
    assert "ValueError" in traces["failure"].hovertext[0]
    steps = without_gaps(traces["mean"].x)
    assert steps == sorted(steps)  # The line never goes back.
    repeated = traces["repeated"]
    assert repeated.x == pytest.approx([1000, 2500], abs=loss.curve.width)
    assert repeated.width == pytest.approx([ends[0] - 1000, ends[1] - 2500], abs=loss.curve.width)
    assert traces["discarded"].y.count(None) == 2
    assert loss.latest == "1,000"
    assert loss.plot in [json.loads(plot) for plot in re.findall(r"data-plot='(.*?)'", page(history))]


def test_all_charts_mark_a_failure_at_the_same_step(journal: str):
    frequent_reports = [report(step, {"loss": 1.0}) for step in range(1500)]
    rare_reports = [report(step, {"eval_loss": 1.0}) for step in (0, 500)]
    charts = charts_of(record(journal, frequent_reports + rare_reports))
    assert [traces_of(chart)["failure"].x[0] for chart in charts.values()] == [1499, 1499]


def test_without_plotly_the_page_has_its_tables_and_advice(journal: str, monkeypatch: pytest.MonkeyPatch):
    history = record(journal, [report(step, {"perplexity": 0.125 * step}) for step in range(4)])
    full_page = page(history)
    assert "pip install plotly" not in full_page

    monkeypatch.setitem(sys.modules, "plotly.offline", None)
    text = page(history)
    assert text.count("pip install plotly") == 1
    assert "<script" not in text
    tables = re.findall(r"<table>.*?</table>", text, flags=re.DOTALL)
    assert len(tables) == 3
    assert all(table in full_page for table in tables)
    assert re.search(r"perplexity.*0\.375", text)


def test_a_point_has_the_mean_and_the_range_of_all_ranks(journal: str):
    reports = [report(step, {"loss": value}, rank=rank) for rank, value in enumerate([0, 2, 10]) for step in (0, 1)]
    loss = charts_of(record(journal, reports))["loss"]
    assert loss.latest == "4"
    traces = traces_of(loss)
    assert without_gaps(traces["mean"].y) == [4, 4]
    assert (traces["mean"].error_y.arrayminus[0], traces["mean"].error_y.array[0]) == (4, 6)
    assert re.findall(r"\d+", traces["mean"].hovertext[1]) == ["1", "4", "0", "10"]


def test_reports_without_a_step_are_counted_across_generations(journal: str):
    reports = [
        report(None, {"loss": 1.0}, generation=generation, rank=rank)
        for generation, count in ((1, 26), (2, 25), (4, 50))
        for rank in (0, 1)
        for _ in range(count)
    ]
    loss = charts_of(record(journal, reports))["loss"]
    traces = traces_of(loss)
    assert (loss.unit, loss.curve.latest.last) == ("report", 100)
    assert "discarded" not in traces
    assert [*traces["failure"].x, *traces["planned"].x] == [25, 50, 50]


def test_values_that_are_not_finite_interrupt_the_line_and_are_counted(journal: str):
    values = [3.0, 2.0, math.nan, math.inf, 1.0, 1.0, -math.inf]
    reports = [report(step, {"loss": value, "broken": math.nan}) for step, value in enumerate(values)]
    charts = charts_of(record(journal, reports))
    assert traces_of(charts["loss"])["mean"].y[:7] == (3, 2, None, None, 1, 1, None)
    assert traces_of(charts["loss"])["non-finite"].x == (2, 3, 6)
    assert (charts["loss"].non_finite_count, charts["loss"].latest) == (3, "not finite")
    assert charts["broken"].non_finite_count == 7
    assert not without_gaps(traces_of(charts["broken"])["mean"].y)


@pytest.mark.parametrize(
    "values",
    [
        [0, 0],
        [False, True],
        [-5, -5],
        [1.7e308, -1.7e308],
        [1.7e308, 1.7e308],
        [5e-324, 1e-323],
        [1e-200, 1e-200, 1e200],
        [1, 1 + 1e-15],
        [1e6, 1e6 + 0.01],
        [10**300, 1, 1],
    ],
)
def test_extreme_values_reach_the_chart(journal: str, values: list[float]):
    reports = [report(step, {"value": value}, rank=rank) for rank in (0, 1) for step, value in enumerate(values)]
    chart = charts_of(record(journal, reports))["value"]
    drawn = without_gaps(traces_of(chart)["mean"].y)
    assert len(drawn) == len(values)
    assert all(value == 0 or 1e-300 <= abs(value) <= 1e300 for value in drawn)  # Plotly can draw this range.
    json.dumps(chart.plot, allow_nan=False)  # A browser rejects JSON that contains NaN or Infinity.


def test_other_values_are_listed_and_all_texts_are_escaped(journal: str):
    markup = "<script>alert(1)</script>"
    reports = [
        report(step, {"train": {"loss": step}, markup: step, "phase": markup, "sizes": [1, step], "\ud800": "\udfff"})
        for step in range(3)
    ]
    history = record(journal, [*reports, report(3, {"train": {"loss": None}, "score": 0.25})])
    section = metrics_section(history)
    assert [chart.curve.name for chart in section.charts] == ["train/loss", markup]
    assert dict(section.values) == {"score": "0.25", "phase": markup, "sizes": "[1, 2]", "?": "?"}
    text = page(history).encode().decode()
    assert markup not in text
    assert markup in html.unescape(text)


@pytest.mark.slow
def test_the_reports_of_a_long_run_stay_small_and_keep_their_spike(journal: str):
    summary = Summary()
    noise = random.Random(0)
    for step in range(200_000):
        value = 50.0 if step == 130_864 else noise.random()
        summary.add(report(step, {"loss": value}, generation=1 + step // 400))
    history = save(journal, summary)
    assert Path(summary_path(journal)).stat().st_size < 100_000
    loss = charts_of(history)["loss"]
    assert len(json.dumps(loss.plot)) < 100_000
    line = traces_of(loss)["mean"]
    height = max(without_gaps(line.error_y.array))
    spike = line.error_y.array.index(height)
    assert line.x[spike] == pytest.approx(130_864, abs=loss.curve.width)
    assert line.y[spike] + height == pytest.approx(50)
    curve = history.metrics.curves["loss", True]
    assert sum(point.finite for segment in curve.segments.values() for point in segment.values()) == 200_000


def test_the_page_says_what_is_missing(journal: str):
    recorder = recorder_of(journal)
    reports = [report(step, {f"layer {index}": step for index in range(1000)}) for step in range(2)]
    recorder.put(batch_of(reports, dropped=True))
    recorder.flush(timeout=60)
    recorder.close()
    history = History(journal)
    assert len(charts_of(history)) == MAX_CURVES
    assert "left out" in page(history)
    assert "reports are missing" in page(history)

    Path(summary_path(journal)).write_text("{")
    assert summary_path(journal) in page(History(journal))


def test_the_metrics_of_an_earlier_run_with_the_same_id_are_not_shown(journal: str):
    summary = Summary()
    summary.add(report(0, {"loss": 1.0}))
    Path(summary_path(journal)).write_bytes(encode_summary(summary, journal_time=1.0))
    assert metrics_section(History(journal)) is None


def test_a_file_that_cannot_be_written_costs_one_warning(journal: str, caplog: pytest.LogCaptureFixture):
    Path(summary_path(journal)).mkdir()
    recorder = recorder_of(journal)
    for step in range(2):
        recorder.put(batch_of([report(step, {"loss": 1.0})]))
        recorder.flush(timeout=60)
    recorder.close()
    assert len([message for message in caplog.messages if summary_path(journal) in message]) == 1
