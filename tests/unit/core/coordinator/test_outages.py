"""How long a run waits for a node that doesn't answer, and what the run does afterwards."""

from __future__ import annotations

import re
from dataclasses import replace

import pytest

from raylaunch._internal.core.coordinator.state import Phase
from raylaunch._internal.core.protocol import commands as c
from raylaunch._internal.core.protocol import events as e
from raylaunch._internal.failures.endings import Ending, EndKind
from raylaunch._internal.options.timeouts import Timeouts
from raylaunch._internal.plugins.hangs.events import RankIdle
from tests.helpers.scenario import CLOSED, NODE_LOST, Scenario
from tests.helpers.specs import make_spec


def stay_silent(scenario: Scenario, seconds: range, **answer: bool) -> None:
    """Report node b once per second. `answer` is the result of each probe."""
    scenario.send(e.NodesFound, domains={}, names={"b": "host-b"})
    for second in seconds:
        scenario.send(e.NodeUnreachable, "b", float(second), **answer)
        scenario.wait(1)


def elastic_run(**timeouts: float) -> Scenario:
    """Return a run that trains on the nodes a and b, has ready spares, and could go on without node b."""
    scenario = Scenario((1, 2), timeouts=timeouts)
    scenario.place(1, "a")
    scenario.place(2, "b")
    scenario.start()
    scenario.join()
    return scenario.warm()


@pytest.mark.parametrize(
    ("options", "has_own_ray", "seconds"),
    [
        ({"num_workers": (2, 4)}, True, 9),
        ({"world_sizes": (2, 4), "max_restarts": -1}, False, 9),
        ({"num_workers": (2, 4), "max_restarts": 0}, True, 300),
        ({"num_workers": 4, "max_restarts": 0}, True, 300),
        ({"num_workers": 4, "max_restarts": 0}, False, 50),
        ({"num_workers": 4}, True, 50),
        ({"num_workers": 4}, False, 50),
        ({"num_workers": (2, 4), "timeouts": Timeouts(unreachable=900)}, False, 900),
    ],
)
def test_the_limit_depends_on_what_giving_up_costs(options, has_own_ray, seconds):
    spec = replace(make_spec(**options), has_own_ray=has_own_ray)
    assert spec.unreachable_seconds == seconds


def test_a_run_says_for_which_host_it_waits_and_for_how_long():
    scenario = Scenario(2, timeouts={"unreachable": 300}).run("a", "b").warm()
    stay_silent(scenario, range(2))
    assert not scenario.new(c.Log)

    stay_silent(scenario, range(2, 70))
    scenario.wait(5)
    *reminders, end = [log.text for log in scenario.new(c.Log)]
    assert [re.findall(r"host-b.* (\d+) s more", text) for text in reminders] == [["298"], ["268"], ["238"]]
    assert "host-b" in end
    assert not scenario.killed()


def test_a_healed_cut_may_delay_the_heartbeats_beyond_the_limit():
    scenario = Scenario(2, timeouts={"unreachable": 300}).run("a", "b")
    stay_silent(scenario, range(290))
    stay_silent(scenario, range(290, 410), accepted=True)
    assert (scenario.phase, scenario.generation) == (Phase.RUNNING, 1)


def test_a_frozen_node_is_given_up_when_its_leases_have_expired():
    scenario = elastic_run(unreachable=9)
    stay_silent(scenario, range(10, 60), accepted=True)
    assert scenario.generation == 1
    stay_silent(scenario, range(60, 62), accepted=True)
    assert [node for node, *_ in scenario.ranks()] == ["a"]


def test_the_silence_of_a_replaced_agent_is_no_loss_of_its_node():
    """The last report of the silence may arrive just after the driver has given up the agent."""
    scenario = Scenario(2, timeouts={"unreachable": 5}).run("a", "b")
    stay_silent(scenario, range(10, 48), accepted=True)
    scenario.lose(scenario.rank(1), Ending(EndKind.KILLED, message="the agent of its node is gone"))
    stay_silent(scenario, range(48, 49), accepted=True)
    assert "agent" in scenario.logged()
    assert "was lost" not in scenario.logged()


def test_a_node_that_refuses_connections_is_replaced_at_once():
    scenario = elastic_run(unreachable=300)
    scenario.send(e.NodeUnreachable, "b", 0.0, refused=True)
    assert [node for node, *_ in scenario.ranks()] == ["a"]


@pytest.mark.parametrize("cause", ["another rank fails", "Ray reports the node", "Ray reports the rank first"])
def test_no_generation_starts_while_cut_off_ranks_may_run(cause):
    scenario = elastic_run(unreachable=100)
    stay_silent(scenario, range(60))
    if cause == "another rank fails":
        scenario.fail(0, CLOSED)
        stay_silent(scenario, range(60, 100))
    elif cause == "Ray reports the node":
        scenario.send(e.NodeLost, "b")
        scenario.wait(40)
    else:
        scenario.lose(scenario.rank(1), NODE_LOST)
        stay_silent(scenario, range(60, 61))
        scenario.send(e.NodeLost, "b", after=5)
        scenario.wait(34)
    assert scenario.phase is Phase.RENDEZVOUS
    scenario.wait(2)
    assert [node for node, *_ in scenario.ranks()] == ["a"]


@pytest.mark.parametrize("refused", [False, True])
def test_the_user_learns_if_ray_gives_up_a_node_after_an_outage(refused):
    scenario = Scenario(2).run("a", "b")
    stay_silent(scenario, range(1 if refused else 40), refused=refused)
    scenario.wait(15)
    scenario.send(e.NodeLost, "b")
    assert ("RAY_health_check_timeout_ms=" in scenario.logged()) != refused


def test_a_rendezvous_goes_on_if_the_probe_never_ends():
    scenario = Scenario(2).run("a", "b").warm()
    scenario.probes_at_once = False
    scenario.fail(0, CLOSED)
    assert scenario.phase is Phase.RENDEZVOUS
    scenario.wait(5)
    assert scenario.generation == 2


def test_ranks_that_wait_for_the_end_of_an_outage_do_not_hang():
    scenario = Scenario(2, timeouts={"unreachable": 300, "hang": 30}).run("a", "b")

    def report_idle_ranks(seconds: float) -> None:
        for rank in (0, 1):
            scenario.send(RankIdle, scenario.rank(rank), 1, seconds, "all_reduce (train.py:40)")

    stay_silent(scenario, range(100))
    report_idle_ranks(100)
    assert scenario.phase is Phase.RUNNING
    scenario.wait(150)
    report_idle_ranks(250)
    assert scenario.phase is Phase.RENDEZVOUS


def test_a_node_that_the_run_has_left_behind_excuses_no_hang():
    scenario = elastic_run(unreachable=9, hang=30)
    stay_silent(scenario, range(12))
    scenario.join()
    stay_silent(scenario, range(12, 60))
    rank = scenario.rank(0)
    scenario.send(RankIdle, rank, 2, 30.0, "all_reduce (train.py:40)")
    assert rank in scenario.killed()
