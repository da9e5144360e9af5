"""The advice in the coordinator's messages works, for `raylaunch.run` and for `raylaunch run`."""

from __future__ import annotations

import re

import pytest

from raylaunch._internal.cli.status import format_details
from raylaunch._internal.core.coordinator.decisions.exclusion import REPLACEMENT_ADVICE
from raylaunch._internal.core.coordinator.state import Phase
from raylaunch._internal.core.protocol import commands as c
from raylaunch._internal.core.protocol import events as e
from raylaunch._internal.failures.causes import Cause
from raylaunch._internal.failures.endings import Ending, EndKind
from raylaunch._internal.plugins.status.coordinator import status_of
from raylaunch._internal.torchrun.parser import parse
from raylaunch._internal.torchrun.plan import plan
from tests.helpers.advice import keyword_in
from tests.helpers.scenario import Scenario


def test_a_label_selector_is_named_if_the_cluster_is_too_small():
    scenario = Scenario(1, label_selector={"rack": "misspelt"})
    scenario.send(e.ClusterMeasured, 2, False, e.Growth.BY_HAND)
    assert "misspelt" in scenario.logged()


def no_room(scenario: Scenario) -> None:
    scenario.wait(700)


def slow_start(scenario: Scenario) -> None:
    scenario.place(1, "a")
    scenario.start(get_ready=False)
    scenario.wait(700)


def slow_stop(scenario: Scenario) -> None:
    scenario.run("a").send(e.StopRequested, "enough")
    scenario.wait(700)


@pytest.mark.parametrize(("name", "waits"), [("placement", no_room), ("start", slow_start), ("shutdown", slow_stop)])
def test_an_expired_timeout_can_be_raised_on_the_command_line(name, waits):
    waits(scenario := Scenario(1, max_restarts=0, runs_script=True))
    assert scenario.phase is Phase.DONE
    shown = f"{scenario.logged()}\n{scenario.finish.reason}"
    flag = re.findall(rf"timeouts\.{name}\b.*?(--[a-z-]+(?: \w+_timeout)?)", shown)[0]
    asked = plan(parse([*f"{flag}=1000".split(), "train.py"]), {}, "/")
    waits(scenario := Scenario(1, max_restarts=0, timeouts={name: getattr(asked.options.timeouts, name)}))
    assert scenario.phase is not Phase.DONE


def test_a_node_that_starts_nothing_can_be_excluded_by_the_name_in_the_message():
    node, scenario = "0123456789abcdef", Scenario(1)
    scenario.place(1, node)
    while scenario.phase is not Phase.DONE:
        for worker in scenario.due():
            scenario.start(worker, get_ready=False)
            scenario.lose(worker, Ending(EndKind.KILLED))
        scenario.wait(1)
    reason = scenario.all(c.Finish)[0].reason
    assert keyword_in(reason, "exclude_nodes") == {"exclude_nodes": [node[:8]]}
    words = re.findall(r"--exclude-node \w+", reason)[0].split()
    assert plan(parse([*words, "train.py"]), {}, "/").options.exclude_nodes == (node[:8],)


@pytest.mark.parametrize("kind", [EndKind.KILLED, EndKind.NODE_LOST])
def test_messages_name_the_host_instead_of_the_id(kind):
    scenario = Scenario(2, max_restarts=0)
    scenario.send(e.NodesFound, domains={}, names={"31f1bc35": "gpu-12"})
    scenario.run("a", "31f1bc35")
    scenario.lose(scenario.rank(1), Ending(kind))
    scenario.wait(10)
    assert "gpu-12" in scenario.finish.reason
    assert "31f1bc35" not in scenario.logged()


@pytest.mark.parametrize(("bad_node", "stays_reserved"), [("a", True), ("b", False)])
def test_an_excluded_node_of_the_minimum_group_is_named_until_it_is_terminated(bad_node, stays_reserved):
    scenario = Scenario((1, 2))
    scenario.place(1, "a")
    (growth,) = [request.group for request in scenario.all(c.RequestBundles) if not request.minimum]
    scenario.place(growth, "b")
    scenario.start()
    scenario.join()
    scenario.lose(scenario.rank("ab".index(bad_node)), Ending(EndKind.KILLED, _cause=Cause.ECC_ERROR))
    scenario.wait(10)

    def shows_advice() -> bool:
        return REPLACEMENT_ADVICE in format_details(status_of(scenario.coordinator, epoch=0), now=0)

    assert "excluded" in scenario.logged()
    assert (REPLACEMENT_ADVICE in scenario.logged()) == stays_reserved
    assert status_of(scenario.coordinator, epoch=0).excluded_reserved_nodes == (("a",) if stays_reserved else ())
    assert shows_advice() == stays_reserved

    scenario.send(e.NodeLost, bad_node)
    assert not shows_advice()
