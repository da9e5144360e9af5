"""Any legal event at any time: Hypothesis looks for an order that breaks the coordinator, and shrinks it.

The simulator models a cluster. This test only knows which nodes, groups and workers exist: messages come late, twice,
out of order, and contradict one another.
"""

from __future__ import annotations

import itertools
from dataclasses import replace
from typing import Any

import hypothesis.strategies as st
import pytest
from hypothesis import HealthCheck, settings
from hypothesis.stateful import RuleBasedStateMachine, initialize, invariant, precondition, rule

from raylaunch._internal.core.coordinator.machine import Coordinator, Decision
from raylaunch._internal.core.coordinator.state import Phase
from raylaunch._internal.core.protocol import commands as c
from raylaunch._internal.core.protocol import events as e
from raylaunch._internal.failures.causes import Cause
from raylaunch._internal.failures.endings import Ending, EndKind
from raylaunch._internal.options.run_spec import RunSpec
from raylaunch._internal.options.timeouts import StopLimits, Timeouts
from raylaunch._internal.plugins import PLUGINS
from tests.helpers.scenario import CLOSED, FATAL, KILLED, NODE_LOST, OUT_OF_MEMORY, RAISED, SIGKILL
from tests.helpers.specs import make_event
from tests.simulator.invariants import check
from tests.simulator.witness import Witness

BAD_NODE = Ending(EndKind.CANNOT_WORK, message="GPU 3 computes wrong results", _cause=Cause.UNHEALTHY_NODE)
ECC = Ending(EndKind.RAISED, error_type="RuntimeError", _cause=Cause.ECC_ERROR)
FAILURES = st.sampled_from([RAISED, CLOSED, CLOSED, FATAL, BAD_NODE, ECC, Ending(EndKind.EXITED, exit_code=3)])
LOSSES = st.sampled_from([SIGKILL, KILLED, KILLED, NODE_LOST, OUT_OF_MEMORY])
NODES = ("a", "b", "c", "d", "e")

TIMEOUTS = st.builds(
    Timeouts,
    placement=st.sampled_from(["auto", None, 0.0, 10.0]),
    start=st.sampled_from([5.0, 20.0]),
    last_call=st.sampled_from([0.0, 1.0]),
    save=st.sampled_from([0.0, 600.0]),
    shutdown=st.sampled_from([0.0, 2.0, 10.0]),
    unresponsive=st.just(10.0),
    min_generation_age=st.sampled_from([0.0, 3.0]),
)


@st.composite
def specs(draw: st.DrawFn) -> RunSpec:
    unit = draw(st.sampled_from([1, 1, 2]))
    low = draw(st.integers(1, 3))
    high = low + draw(st.integers(0, 2))
    timeouts = draw(TIMEOUTS)
    return RunSpec(
        run_id="stateful",
        plugins=PLUGINS,
        num_workers=(low * unit, high * unit),
        workers_per_node=unit if unit > 1 else None,
        resources_per_worker={"CPU": 1.0},
        placement_strategy="STRICT_SPREAD" if unit > 1 else draw(st.sampled_from(["PACK", "SPREAD", "STRICT_PACK"])),
        max_restarts=draw(st.sampled_from([0, 1, 3, -1])),
        health_check=draw(st.booleans()),
        grow=draw(st.booleans()),
        spares=draw(st.sampled_from([-1, 0, 1])),
        timeouts=timeouts,
        stop_limits=StopLimits.resolve(timeouts),
    )


class AnyOrder(RuleBasedStateMachine):
    """Sends events about anything that exists or has existed."""

    @initialize(spec=specs(), far=st.integers(0, 4), data=st.data())
    def begin(self, spec: RunSpec, far: int, data: st.DataObject) -> None:
        """Begin a run; sometimes go on to a later phase."""
        self.coordinator = Coordinator()
        self.witness = Witness()
        self.now = 0.0
        self.wake: float | None = None
        self.groups: dict[int, int] = {}
        self.avoided: dict[int, tuple[str, ...]] = {}
        self.where: dict[tuple[int, int], str] = {}
        self.workers: dict[int, tuple[int, int]] = {}
        self.nodes: dict[int, str] = {}
        self.lost_nodes: set[str] = set()
        self.spec = spec
        self.send(e.RunRequested, spec)
        if far > 0:
            self.everything_is_placed(data)
        if far > 1:
            self.all_workers_start_and_get_ready(data)
        if far > 2:
            self.now += 3.0
            self.send(e.Tick)
            self.all_ranks_join()
        if far > 3:
            self.now += 3.0
            self.send(e.Tick)
            self.all_workers_start_and_get_ready(data)

    def send(self, event: type[e.Event], *args: Any) -> Decision:
        fact = make_event(event, self.now, *args)
        self.broken = True  # until the checks below have passed
        decision = self.coordinator.handle(fact)
        for command in decision.commands:
            if isinstance(command, c.RequestBundles):
                self.groups[command.group] = command.bundles
                self.avoided[command.group] = command.avoid_nodes
            elif isinstance(command, c.StartWorker):
                self.workers[command.worker] = (command.group, command.bundle)
            elif isinstance(command, c.WakeAt):
                self.wake = command.at
        self.witness.observe(fact, decision, has_plan=self.coordinator.generation.plan is not None)
        self.broken = False
        return decision

    def node(self, data: st.DataObject, *, group: int = 0) -> str:
        """Draw a live node. Ray never places a group on a node that the group's request avoids."""
        unusable = self.lost_nodes.union(self.avoided.get(group, ()))
        new_node = next(f"z{number}" for number in itertools.count() if f"z{number}" not in unusable)
        return data.draw(st.sampled_from([node for node in NODES if node not in unusable] or [new_node]))

    def worker(self, data: st.DataObject) -> int:
        """Draw a worker that was ever started, mostly a new one."""
        newest = max(self.workers)
        return newest - min(data.draw(st.integers(0, 12)), newest - 1)

    def generation(self, worker: int) -> int:
        """Return the generation that a worker was promoted to, or 0."""
        promoted = self.witness.workers[worker].promoted
        return promoted.generation if promoted else 0

    @invariant()
    def holds(self) -> None:
        self.broken = True
        check(self.coordinator, self.witness.overdue_nodes)
        if self.coordinator.phase not in (Phase.RUNNING, Phase.DONE):
            assert self.witness.wake is not None, "the coordinator waits, and has not asked to be woken"
        self.broken = False

    # -- time --------------------------------------------------------------------------------------------------------

    @rule(seconds=st.sampled_from([0.001, 0.05, 0.5, 3.0]))
    def time_passes(self, seconds: float) -> None:
        self.now += seconds

    @precondition(lambda self: self.wake is not None)
    @rule()
    def it_is_woken(self) -> None:
        assert self.wake is not None
        self.now, self.wake = max(self.now, self.wake) + 0.001, None  # never exactly on time
        self.send(e.Tick)

    # -- the cluster -------------------------------------------------------------------------------------------------

    @rule(data=st.data())
    def a_group_is_placed(self, data: st.DataObject) -> None:
        group = data.draw(st.sampled_from(sorted(self.groups)))
        nodes = tuple(
            self.where.setdefault((group, i), self.node(data, group=group)) for i in range(self.groups[group])
        )
        self.send(e.BundlesPlaced, group, nodes)

    @rule(data=st.data())
    def everything_is_placed(self, data: st.DataObject) -> None:
        for group in list(self.groups):
            if group in self.witness.groups and (group, 0) not in self.where:
                nodes = tuple(
                    self.where.setdefault((group, i), self.node(data, group=group)) for i in range(self.groups[group])
                )
                self.send(e.BundlesPlaced, group, nodes)

    @rule(data=st.data())
    def a_group_is_lost(self, data: st.DataObject) -> None:
        self.send(e.BundlesLost, data.draw(st.sampled_from(sorted(self.groups))), "it was removed")

    @rule(data=st.data())
    def a_node_is_lost(self, data: st.DataObject) -> None:
        node = self.node(data)
        self.lost_nodes.add(node)
        self.where = {place: there for place, there in self.where.items() if there != node}
        self.send(e.NodeLost, node)

    @rule(data=st.data())
    def a_node_drains(self, data: st.DataObject) -> None:
        self.send(e.NodeDraining, self.node(data), "spot")

    @rule()
    def a_preemption_is_announced(self) -> None:
        self.send(e.PreemptionAnnounced, "SIGUSR1")

    @rule(waiting=st.booleans())
    def others_wait(self, waiting: bool) -> None:
        self.send(e.OthersWaiting, waiting)

    @rule(enough=st.booleans(), growth=st.sampled_from(e.Growth))
    def the_cluster_is_measured(self, enough: bool, growth: e.Growth) -> None:
        self.send(e.ClusterMeasured, 3, enough, growth)

    @rule(really=st.integers(0, 9))
    def a_stop_is_requested(self, really: int) -> None:
        if really == 0:
            self.send(e.StopRequested, "enough")

    # -- workers -----------------------------------------------------------------------------------------------------

    def start(self, worker: int, data: st.DataObject) -> None:
        place = self.workers[worker]
        node = self.nodes.setdefault(worker, self.where.setdefault(place, self.node(data, group=place[0])))
        first = 100 * place[0] + 10 * place[1]
        devices = tuple(str(first + slot) for slot in range(self.spec.bounds.unit))
        self.send(e.WorkerStarted, worker, node, f"host-{node}", 100 + worker, 7, {}, devices)

    def get_ready(self, worker: int) -> None:
        self.send(e.WorkerReady, worker, 20_000 + worker)

    @precondition(lambda self: self.workers)
    @rule(data=st.data())
    def a_worker_starts(self, data: st.DataObject) -> None:
        self.start(self.worker(data), data)

    @precondition(lambda self: self.workers)
    @rule(data=st.data())
    def a_worker_is_ready(self, data: st.DataObject) -> None:
        self.get_ready(self.worker(data))

    @rule(data=st.data())
    def all_workers_start_and_get_ready(self, data: st.DataObject) -> None:
        for worker in sorted(self.workers):
            if not self.witness.workers[worker].port:
                self.start(worker, data)
                self.get_ready(worker)

    @precondition(lambda self: self.coordinator.awaits_probe)
    @rule()
    def the_nodes_are_probed(self) -> None:
        self.send(e.NodesProbed, self.coordinator.generation.number)

    @precondition(lambda self: self.workers)
    @rule(data=st.data())
    def a_worker_joins(self, data: st.DataObject) -> None:
        worker = self.worker(data)
        self.send(e.WorkerJoined, worker, self.generation(worker))

    @rule()
    def all_ranks_join(self) -> None:
        for worker in list(self.coordinator.generation.members.values()):
            self.send(e.WorkerJoined, worker, self.coordinator.generation.number)

    @rule()
    def all_ranks_return(self) -> None:
        for worker in list(self.coordinator.generation.members.values()):
            self.send(e.WorkerReturned, worker, self.coordinator.generation.number)
            self.send(e.ResultCollected, worker, self.coordinator.generation.number)

    @precondition(lambda self: self.workers)
    @rule(data=st.data())
    def a_worker_returns(self, data: st.DataObject) -> None:
        worker = self.worker(data)
        self.send(e.WorkerReturned, worker, self.generation(worker))

    @precondition(lambda self: self.workers)
    @rule(data=st.data())
    def a_result_is_collected(self, data: st.DataObject) -> None:
        worker = self.worker(data)
        self.send(e.ResultCollected, worker, self.generation(worker))

    @precondition(lambda self: self.workers)
    @rule(data=st.data(), ending=FAILURES)
    def a_worker_fails(self, data: st.DataObject, ending: Ending) -> None:
        worker = self.worker(data)
        if ending is CLOSED and not self.generation(worker):  # A spare has no peers whose loss it could notice.
            ending = replace(ending, _cause=Cause.EXCEPTION)
        self.send(e.WorkerFailed, worker, self.generation(worker), ending)

    @precondition(lambda self: self.workers)
    @rule(data=st.data(), ending=LOSSES, killed=st.sampled_from([None, True, False]), certain=st.booleans())
    def a_worker_is_lost(self, data: st.DataObject, ending: Ending, killed: bool | None, certain: bool) -> None:
        self.send(e.WorkerLost, self.worker(data), ending, killed, certain)

    @precondition(lambda self: self.workers)
    @rule(data=st.data(), silent=st.sampled_from([2.0, 11.0]))
    def a_heartbeat_is_missed(self, data: st.DataObject, silent: float) -> None:
        self.send(e.HeartbeatMissed, self.worker(data), silent)

    @rule(node=st.sampled_from(NODES), seconds=st.sampled_from([0.5, 5.0, 11.0]), refused=st.booleans())
    def a_node_is_unreachable(self, node: str, seconds: float, refused: bool) -> None:
        self.send(e.NodeUnreachable, node, seconds, refused)

    # -- the end -----------------------------------------------------------------------------------------------------

    def teardown(self) -> None:
        """Stop the run: nothing may be left, whatever happened before."""
        if getattr(self, "broken", True):
            return
        self.send(e.StopRequested, "the end")
        self.send(e.StopRequested, "at once")
        self.send(e.Tick)
        check(self.coordinator, self.witness.overdue_nodes)
        assert not self.witness.running
        assert self.coordinator.phase is Phase.DONE


AnyOrder.TestCase.settings = settings(
    max_examples=150,
    stateful_step_count=40,
    deadline=None,
    database=None,
    print_blob=True,
    suppress_health_check=[HealthCheck.too_slow, HealthCheck.filter_too_much],
)
TestAnyOrder = pytest.mark.slow(AnyOrder.TestCase)
