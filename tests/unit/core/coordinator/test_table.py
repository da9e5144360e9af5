"""Every event in every phase. An impossible event raises, and leaves the coordinator unchanged."""

from __future__ import annotations

import pickle
from dataclasses import replace
from typing import Any

import pytest

from raylaunch._internal.core.coordinator.hooks import load_hooks
from raylaunch._internal.core.coordinator.machine import HANDLERS, TABLE, Coordinator
from raylaunch._internal.core.coordinator.state import Phase
from raylaunch._internal.core.protocol import events as e
from raylaunch._internal.failures.errors import InternalError
from raylaunch._internal.plugins.hangs.events import RankAbsent, RankActive, RankIdle
from tests.helpers.scenario import KILLED, RAISED, Scenario, in_phase
from tests.helpers.specs import make_event, make_spec

SPEC = Scenario(2).spec
#: The fields of each event after `at`, about worker 1 and group 1, which every run has had.
FIELDS: dict[type[e.Event], tuple[Any, ...]] = {
    e.RunRequested: (make_spec(num_workers=2, run_id="again", timeouts=SPEC.timeouts),),
    e.BundlesPlaced: (1, ("a", "b")),
    e.BundlesLost: (1, "it was removed"),
    e.WorkerStarted: (1, "a", "host-a", 71, 7, {}, ()),
    e.WorkerReady: (1, 20_001),
    e.NodesProbed: (1,),
    e.WorkerJoined: (1, 1),
    e.LatestFound: (1, ()),
    e.WorkerReturned: (1, 1),
    e.ResultCollected: (1, 1),
    e.WorkerFailed: (1, 1, RAISED),
    e.WorkerLost: (1, KILLED),
    e.NodesFound: ({"a": "rack-1"},),
    e.NodeLost: ("a",),
    e.NodeUnreachable: ("a", 3.0),
    e.NodeDraining: ("a", "spot instance reclaimed"),
    e.OthersWaiting: (True,),
    e.ClusterMeasured: (2, False, e.Growth.BY_HAND),
    e.HeartbeatMissed: (1, 5.0),
    RankIdle: (1, 1, 60.0, "load (data.py:12)"),
    RankAbsent: (1, 1, "load (data.py:12)"),
    RankActive: (1, 1),
    e.PreemptionAnnounced: ("SIGUSR1",),
    e.MemoryExhausted: ("a",),
    e.NoticeIgnored: (1,),
    e.SaveChecked: (1, True),
    e.CudaDelayed: ("a", "cuInit returns 802", 150.0),
    e.EarlierRanksRemain: (1, "host", (4711,), 27.0),
    e.FirstStep: (1,),
    e.StepReached: (100, 1),
    e.StateUsed: (1, e.StateAction.PAUSED),
    e.StopRequested: ("enough",),
    e.Tick: (),
}


def a_run(phase: Phase) -> tuple[Coordinator, float]:
    """Return a coordinator in this phase, and its time."""
    if phase is Phase.NEW:
        return Coordinator(), 0.0
    scenario = in_phase(phase)
    if phase is Phase.RENDEZVOUS:  # without workers there is no worker 1
        scenario.place(1, "a", "b")
    return scenario.coordinator, scenario.now


def state(machine: Coordinator) -> bytes:
    """Return everything that the coordinator remembers."""
    return pickle.dumps(machine)


def test_every_event_has_a_handler():
    handled = list(HANDLERS)
    for hooks in load_hooks(SPEC.plugins):
        handled.extend(hooks.handlers)
    defined = {event for event in e.Event.__subclasses__() if event.__module__.startswith("raylaunch.")}
    assert set(FIELDS) == defined == set(handled)
    assert len(handled) == len(defined)
    assert set(TABLE) == set(Phase)


@pytest.mark.parametrize("event", FIELDS, ids=lambda event: event.__name__)
@pytest.mark.parametrize("phase", Phase, ids=lambda phase: phase.name)
def test_a_refused_event_changes_nothing(phase: Phase, event: type[e.Event]):
    machine, now = a_run(phase)
    before = state(machine)
    fact = make_event(event, now, *FIELDS[event])
    if (phase is Phase.NEW) == (event is e.RunRequested):
        decision = machine.handle(fact)
        assert decision.before is phase
        assert decision.after in TABLE[phase].leads_to | {phase} | _further(decision.after)
    else:
        with pytest.raises(InternalError, match=event.__name__):
            machine.handle(fact)
        assert state(machine) == before


def test_the_event_of_a_plugin_that_the_run_lacks_is_refused():
    machine = Coordinator()
    machine.handle(e.RunRequested(at=0.0, spec=replace(SPEC, plugins=())))
    with pytest.raises(InternalError, match="RankActive"):
        machine.handle(make_event(RankActive, 0.0, *FIELDS[RankActive]))


def _further(phase: Phase) -> frozenset[Phase]:
    """Return this phase if an event can lead to it: one event may lead through several phases."""
    return frozenset({phase} if any(phase in row.leads_to for row in TABLE.values()) else ())


ALIVE = [phase for phase in Phase if phase is not Phase.NEW]


@pytest.mark.parametrize("number", [0, -1, 99])
@pytest.mark.parametrize("phase", ALIVE, ids=lambda phase: phase.name)
def test_an_unknown_identity_is_refused(phase: Phase, number: int):
    machine, now = a_run(phase)
    before = state(machine)
    for event in (
        e.WorkerLost(at=now, worker=number, ending=KILLED),
        e.WorkerFailed(at=now, worker=number, generation=0, ending=RAISED),
        e.WorkerReady(at=now, worker=number, port=1),
        e.HeartbeatMissed(at=now, worker=number, silent=1.0),
        e.BundlesLost(at=now, group=number, reason="?"),
        e.BundlesPlaced(at=now, group=number, nodes=("a", "b")),
    ):
        with pytest.raises(InternalError, match=str(number)):
            machine.handle(event)
    assert state(machine) == before


@pytest.mark.parametrize("phase", ALIVE, ids=lambda phase: phase.name)
def test_time_that_runs_backwards_is_refused(phase: Phase):
    machine, now = a_run(phase)
    machine.handle(e.Tick(at=now + 0.01))
    before = state(machine)
    with pytest.raises(InternalError, match="backwards"):
        machine.handle(e.Tick(at=now))
    assert state(machine) == before


def test_a_group_of_another_size_is_refused():
    scenario = Scenario(2)
    before = state(scenario.coordinator)
    with pytest.raises(InternalError, match="2 bundles, not 3"):
        scenario.coordinator.handle(e.BundlesPlaced(at=scenario.now, group=1, nodes=("a", "b", "c")))
    assert state(scenario.coordinator) == before


@pytest.mark.parametrize("phase", [Phase.SETTLING, Phase.STOPPING, Phase.DONE], ids=lambda phase: phase.name)
def test_the_end_is_never_left(phase: Phase):
    assert TABLE[phase].leads_to <= {Phase.DONE}


def test_every_phase_can_be_reached():
    reachable = {Phase.NEW}
    for _ in Phase:
        reachable |= {after for phase in reachable for after in TABLE[phase].leads_to}
    assert reachable == set(Phase)
