"""The statuses of earlier and later releases, and of a run that `ray job stop` has ended."""

from __future__ import annotations

import json
from dataclasses import replace
from pathlib import Path

import pytest

import raylaunch
from raylaunch._internal.cli.status import format_details, format_table
from raylaunch._internal.core.coordinator.journal import encode
from raylaunch._internal.core.protocol import events as e
from raylaunch._internal.plugins.status.coordinator import Activity, status_of, without_driver
from raylaunch._internal.plugins.status.releases import advice_for_other_release, parse_status
from tests.helpers.scenario import Scenario
from tests.helpers.specs import make_status

STORED = Path(__file__).parents[3] / "stored"


@pytest.mark.parametrize("commit", ["7336ade5", "0e62da7c"])
@pytest.mark.parametrize("state", ["training", "stopped"])
def test_the_status_of_an_earlier_release_opens_whole(commit, state):
    """Each run has recovered from one exception, and has reported a metric with the name of a renamed field."""
    status = parse_status((STORED / commit / f"status-{state}.json").read_bytes())
    assert (status.run, status.state.value, status.generation) == (f"r{commit}", state, 2)
    assert status.restart_count == status.costs.recovery_count == 1
    assert status.failed.node_id == status.driver_node_id != ""
    assert status.driver_address == "192.0.2.2"
    assert status.metrics["host"] == 1.5
    if state == "training":
        assert [(node.node_id, node.address) for node in status.nodes] == [(status.driver_node_id, "192.0.2.2")]
    for text in (format_table([status], status.written), format_details(status, status.written)):
        assert "an earlier build of raylaunch 0.1.0" in text


def test_a_later_release_may_add_change_or_drop_fields():
    fields = json.loads(encode(make_status("next", version="7.0.0", step=12, driver_pid=77, driver_address="head")))
    fields |= {"state": "evaluating", "nodes": {"count": 3}, "energy": 1.5}
    del fields["restarts_used"]
    status = parse_status(json.dumps(fields))
    assert (status.state, status.step, status.ranks, status.nodes) == (Activity.UNKNOWN, 12, 2, ())
    for text in (format_table([status], 0.0), format_details(status, 0.0)):
        assert "raylaunch 7.0.0" in text
    assert "`kill -TERM 77` on head" in advice_for_other_release(status)
    assert "`ray job stop 'my job'`" in advice_for_other_release(replace(status, ray_job="my job"))


def test_this_release_is_recorded_but_not_shown():
    status = parse_status(encode(status_of(Scenario(2).coordinator, 0.0)))
    assert status.version == raylaunch.__version__
    assert status.version not in format_table([status], 0.0) + advice_for_other_release(status)


@pytest.mark.parametrize("text", [b"", b"[]", b"{}", b'{"run": 1, "state": "failed"}', b'{"run": "a', b"\xff"])
def test_other_files_are_not_statuses(text):
    with pytest.raises(ValueError):
        parse_status(text)


def stopping(source: e.StopSource, **spec) -> Scenario:
    """Return a run that has a checkpoint of step 30, and is asked to stop at step 42."""
    scenario = Scenario(2, **spec)
    scenario.asks = True
    scenario.run("a", "b").warm()
    scenario.send(e.StepReached, 42, 1, saved=e.SaveProgress(40, 30, 0.0), answers_notices=True)
    scenario.send(e.StopRequested, "SystemExit in the driver", source=source)
    for rank in range(2):
        scenario.send(e.SaveChecked, scenario.rank(rank), True)
    return scenario


def test_a_driver_that_ray_job_stop_has_killed_counts_as_stopped():
    scenario = stopping(e.StopSource.SIGNAL, job_stop_seconds=3)
    status = without_driver(status_of(scenario.coordinator, 0.0))
    assert status.state is Activity.STOPPED
    for text in (format_table([status], 100.0), format_details(status, 100.0)):
        assert "by `ray job stop`, which lost 12 steps" in text
    assert "stopping: `ray job stop`" in scenario.logged()
    assert "raylaunch stop --now" in scenario.logged()
    assert "Ctrl-C" not in scenario.logged()


@pytest.mark.parametrize(("source", "job_seconds"), [(e.StopSource.SIGNAL, None), (e.StopSource.COMMAND, 3)])
def test_a_driver_that_is_lost_during_another_stop_has_died(source, job_seconds):
    scenario = stopping(source, job_stop_seconds=job_seconds)
    assert without_driver(status_of(scenario.coordinator, 0.0)).state is Activity.DIED
