"""The path of `Context.report` without Ray: the rank's call, the agent's forwarder, and the driver's queue."""

from __future__ import annotations

import asyncio
import dataclasses
import functools
import json
import math
import os
import threading
from concurrent.futures import Future
from fractions import Fraction

import numpy as np
import pytest
import torch

import raylaunch
from raylaunch import ConfigError, Context, Report
from raylaunch._internal.core.node.driver_link import DriverLink
from raylaunch._internal.core.protocol.events import Tick, WorkerReturned
from raylaunch._internal.core.protocol.report_file import MAX_REPORT_BYTES, REPORTS_FILE, encode_report
from raylaunch._internal.plugins.reports import agent as forwarder_module
from raylaunch._internal.plugins.reports import driver_history
from raylaunch._internal.plugins.reports.agent import ReportForwarder
from raylaunch._internal.plugins.reports.driver import LatestMetrics, ReportQueue
from raylaunch._internal.plugins.reports.messages import (
    MAX_WAITING,
    MAX_WAITING_BYTES,
    Backlog,
    ReportBatch,
)
from tests.helpers.specs import make_status

RETURNED = WorkerReturned(at=0.0, worker=1, generation=2)
CYCLE: dict = {}
CYCLE["self"] = CYCLE


@pytest.fixture
def context(tmp_path):
    """The context of a rank whose agent reads nothing until `batch_at_end` is called."""
    return Context(rank=3, generation=2, run_id="run", _control_page=tmp_path / "1-1.steps")


def batch_at_end(folder) -> ReportBatch:
    link = DriverLink(print)
    ReportForwarder(str(folder), link).flush()
    link.emit(RETURNED)
    batch, last = asyncio.run(link.next_reply(0)).events
    assert last == RETURNED
    return batch


def delivered(*batches: ReportBatch) -> list[Report]:
    reports: list[Report] = []
    queue, future = ReportQueue("run", reports.append), Future()
    for batch in batches:
        queue.put(batch)
    future.set_result(None)
    queue.deliver_until(future)
    return reports


def numbered(numbers) -> ReportBatch:
    return ReportBatch(tuple(encode_report(0, 1, number, {}) for number in numbers), dropped=False)


def test_values_arrive_as_plain_python(context, tmp_path):
    tensors = [torch.tensor(0.5, requires_grad=True) * 1, torch.tensor([2]), torch.tensor(1.5, dtype=torch.bfloat16)]
    scalars = (np.float32(0.25), np.float64(1), np.longdouble(2), np.int64(2**60 + 1), np.bool_(1), np.array(3))
    context.report({"torch": tensors, "numpy": scalars, "more": {"é\n": None, "low": -math.inf}})
    context.progress(0)
    context.report({"loss": torch.tensor(math.nan)})
    batch = batch_at_end(tmp_path)
    first, second = delivered(batch)
    plain = {"torch": [0.5, 2, 1.5], "numpy": [0.25, 1.0, 2.0, 2**60 + 1, True, 3]}
    assert repr(first) == repr(Report({**plain, "more": {"é\n": None, "low": -math.inf}}, 3, 2, None))
    assert second.step == 0
    assert math.isnan(second.metrics["loss"])
    for_status = LatestMetrics()
    for_status.put(batch)
    assert json.loads(json.dumps(for_status.values, allow_nan=False)).keys() == {"torch", "numpy", "more", "loss"}
    assert for_status.values["loss"] == "NaN"


@pytest.mark.parametrize(
    "metrics_of",
    [
        pytest.param(lambda step: {f"samples/{step}": "word " * 100_000}, id="large values"),
        pytest.param(lambda step: {f"{step}" + "n" * 500_000: 1}, id="long names"),
        pytest.param(lambda step: {f"{step}/{number}": 0.5 for number in range(20_000)}, id="many names"),
        pytest.param(lambda step: {f"{step}": {"a": [[0.25] * 100] * 500}}, id="nested values"),
        pytest.param(lambda _: {"deep": functools.reduce(lambda inner, _: [inner], range(400), 0)}, id="deep value"),
        pytest.param(
            lambda step: {f"{step}/{number}" + "\U0001f600" * 100: "\U0001f600" * 100 for number in range(200)},
            id="escaped text",
        ),
    ],
)
def test_the_status_gets_a_short_form_and_the_callback_gets_everything(metrics_of):
    reported = [{"loss": step, **metrics_of(step)} for step in range(4)]
    batches = [ReportBatch((encode_report(0, 1, None, metrics),), dropped=False) for metrics in reported]
    for_status = LatestMetrics()
    for batch in batches:
        for_status.put(batch)
    status = dataclasses.asdict(make_status("run", metrics=for_status.values))
    assert len(json.dumps(status)) < 760_000
    assert status["metrics"]["loss"] == 3
    assert [report.metrics for report in delivered(*batches)] == reported


def test_keys_arrays_and_paths_get_their_form_in_json(context, tmp_path):
    by_class = {0: np.arange(2), np.int64(1): torch.eye(2), 0.5: np.zeros(0), None: torch.ones(2).to_sparse()}
    context.report({"by_class": by_class, "checkpoint": tmp_path})
    (report,) = delivered(batch_at_end(tmp_path))
    plain = {"0": [0, 1], "1": [[1, 0], [0, 1]], "0.5": [], "None": [1, 1]}
    assert report.metrics == {"by_class": plain, "checkpoint": str(tmp_path)}


@pytest.mark.parametrize(
    ("metrics", "named"),
    [
        (0.3, "metrics=0.3"),
        ({1: 2, "1": 3}, "keys"),
        ({object(): 2}, "a key of metrics"),
        ({"a": [{"b": object()}]}, r"metrics\['a'\]\[0\]\['b'\]"),
        ({"a": torch.zeros(1).expand(10**6, 10**6)}, "shape.*file"),
        ({"a": torch.tensor(1j)}, "real"),
        ({"a": "x" * MAX_REPORT_BYTES}, "bytes"),
        (CYCLE, "themselves"),
        ({"a": torch.zeros(2, device="meta")}, r"metrics\['a'\].*meta"),
        ({"a": torch.zeros((), device="meta")}, r"metrics\['a'\].*meta"),
        ({"a": [10**5000]}, r"metrics\['a'\]\[0\].*too large"),
        ({"a": -(10**400)}, "too large"),
        ({"a": Fraction(10**400, 3)}, "too large"),
    ],
)
def test_bad_metrics_are_refused_also_outside_of_a_run(metrics, named):
    Context().report({"loss": 0.3})
    with pytest.raises(ConfigError, match=named):
        Context().report(metrics)


async def coroutine(_): ...


@pytest.mark.parametrize("callback", [[], lambda: None, lambda _, __: None, coroutine])
def test_a_bad_callback_is_refused(callback):
    with pytest.raises(ConfigError, match="on_report"):
        raylaunch.run(print, on_report=callback)


def test_threads_need_no_lock(context, tmp_path):
    def write(name: str) -> None:
        for number in range(200):
            context.report({name: number, "padding": "x" * 5000})

    threads = [threading.Thread(target=write, args=(name,)) for name in "ab"]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join()
    reports = delivered(batch_at_end(tmp_path))
    for name in "ab":
        assert [one.metrics[name] for one in reports if name in one.metrics] == list(range(200))


def test_a_full_disk_costs_only_its_reports(context, tmp_path, caplog):
    path = tmp_path / REPORTS_FILE
    path.symlink_to("/dev/full")
    context.report({"n": 0})
    context.report({"n": 0})
    assert len(caplog.records) == 1
    path.unlink()
    context.report({"n": 1})
    os.truncate(path, path.stat().st_size - 3)
    context.report({"n": 2})
    assert [one.metrics for one in delivered(batch_at_end(tmp_path))] == [{"n": 2}]


def test_the_oldest_are_dropped_with_one_warning(caplog):
    assert len(delivered(numbered(range(MAX_WAITING)))) == MAX_WAITING
    ReportQueue("run", None).put(numbered(range(MAX_WAITING + 1)))
    assert not caplog.records
    reports = delivered(numbered(range(MAX_WAITING)), numbered([MAX_WAITING]), numbered([MAX_WAITING + 1]))
    assert [one.step for one in reports] == list(range(2, MAX_WAITING + 2))
    assert len(caplog.records) == 1


def test_large_reports_are_bounded_by_their_size():
    backlog = Backlog()
    assert backlog.extend([bytes(MAX_REPORT_BYTES)] * 100)
    assert len(backlog) * MAX_REPORT_BYTES == MAX_WAITING_BYTES


@pytest.mark.slow
def test_an_agent_whose_driver_hangs_bounds_memory_and_disk(context, tmp_path, monkeypatch):
    monkeypatch.setattr(forwarder_module, "MIN_HOLE_BYTES", 1)
    path = tmp_path / REPORTS_FILE

    async def main() -> ReportBatch:
        link = DriverLink(print)
        forwarder = ReportForwarder(str(tmp_path), link)
        link.emit(Tick(at=0.0))
        forwarder.follow(nodes=1)
        for numbers in (range(MAX_WAITING), range(MAX_WAITING, MAX_WAITING + 5000)):
            for number in numbers:
                context.report({"n": number})
            while path.stat().st_blocks * 512 > 65536:  # noqa: ASYNC110 - there is no event for it
                await asyncio.sleep(0.01)
        assert (await link.next_reply(0)).events == (Tick(at=0.0),)
        (batch,) = (await link.next_reply(1)).events
        return batch

    batch = asyncio.run(asyncio.wait_for(main(), 60))
    assert batch.dropped
    assert [one.metrics["n"] for one in delivered(batch)] == list(range(5000, MAX_WAITING + 5000))


def history_of(*lines: bytes) -> list[dict]:
    history = driver_history.History()
    history.put(ReportBatch(lines, dropped=False))
    return history.records()


@pytest.mark.parametrize(
    ("reports", "kept"),
    [
        pytest.param("1:0:0 1:0:1 1:0:2 2:0:1 2:0:2", "1:0 2:1 2:2", id="a restart repeats steps"),
        pytest.param("1:0:0 1:0:1 2:0:2", "1:0 1:1 2:2", id="a planned change repeats none"),
        pytest.param("1:0:0 1:0:1 2:0:- 2:0:1", "1:0 2:None 2:1", id="the set-up reports too"),
        pytest.param("1:0:0 1:0:1 1:1:0 1:1:1 2:1:0", "1:0 1:1 2:0", id="the second loop starts again"),
        pytest.param("1:0:0 1:0:1 2:1:0", "1:0 1:1 2:0", id="a failure between two loops"),
        pytest.param("1:0:0 2:0:1 1:0:1", "1:0 2:1", id="a late report"),
    ],
)
def test_the_history_omits_repeated_steps(reports, kept):
    """A report is written as GENERATION:LOOP:STEP, and a row as GENERATION:STEP."""
    lines = [encode_report(1, 1, 0, {})]
    for generation, loop, step in (report.split(":") for report in reports.split()):
        lines.append(encode_report(0, int(generation), None if step == "-" else int(step), {}, loop=int(loop)))
    assert [f"{row['generation']}:{row['step']}" for row in history_of(*lines)] == kept.split()


@pytest.mark.parametrize("name", ["loss", "loss of step {}"])
def test_a_full_history_keeps_rare_reports_and_the_last_report(monkeypatch, name):
    monkeypatch.setattr(driver_history, "MAX_BYTES", 1000 * driver_history.ROW_BYTES)
    metrics = [{"val_loss": 1} if step % 100 == 0 else {name.format(step): 1} for step in range(5000)]
    history = history_of(*(encode_report(0, 1, step, values) for step, values in enumerate(metrics)))
    assert 300 < len(history) < 1000
    assert history[-1]["step"] == 4999
    if name == "loss":
        assert sum("val_loss" in row for row in history) == 50
