"""Several runs on one simulated cluster.

Each run has a real coordinator and a `FakeCluster` for its workers, and all runs share the nodes. The driver's real
`survey` reads the cluster, so this module answers its queries in the format of Ray 2.60.
"""

from __future__ import annotations

import random
from dataclasses import replace
from typing import Any
from unittest import mock

import ray
from ray.util.placement_group import placement_group_table

from raylaunch._internal.core.coordinator.actor import actor_name, group_name
from raylaunch._internal.core.coordinator.machine import Coordinator
from raylaunch._internal.core.coordinator.state import Phase
from raylaunch._internal.core.driver import placement
from raylaunch._internal.core.protocol import commands as c
from raylaunch._internal.core.protocol import events as e
from raylaunch._internal.options.run_spec import RunSpec
from raylaunch._internal.private_apis import ray_private
from tests.helpers.specs import make_event
from tests.simulator import fake_cluster
from tests.simulator.fake_parts import FakeNode
from tests.simulator.invariants import check
from tests.simulator.schedules import Schedule
from tests.simulator.witness import Witness

SURVEY_SECONDS = 2.0
ENDLESS_TRAINING = ((1e9, 1e9),)


class SharingRun:
    """One run, whose program trains forever. `answers_notices` tells whether the program calls `between_steps`."""

    def __init__(self, spec: RunSpec, cluster: SharedCluster, *, answers_notices: bool) -> None:
        self.spec = spec
        self.answers_notices = answers_notices
        self.coordinator = Coordinator()
        self.fake = fake_cluster.FakeCluster(Schedule(spec, nodes=(), asks=answers_notices), cluster.rng)
        self.fake.clock.now = cluster.now
        self.fake.placement.nodes = cluster.nodes
        self.fake.placement.is_queue_blocked = cluster.has_lost_bundles
        self.requested_at: dict[int, float] = {}
        self._witness = Witness()
        self._survey: placement.Survey | None = None
        self.handle(e.RunRequested(spec=spec))

    @property
    def size(self) -> int:
        """The number of ranks that train."""
        return self.coordinator.generation.world_size if self.coordinator.phase is Phase.RUNNING else 0

    def handle(self, event: e.Event) -> None:
        event.at = self.fake.clock.now
        decision = self.coordinator.handle(event)
        self._witness.observe(event, decision, has_plan=self.coordinator.generation.plan is not None)
        if not decision.is_empty():
            check(self.coordinator)
        for command in decision.commands:
            self.fake.carry_out(command)
            if isinstance(command, c.RequestBundles):
                self.requested_at[command.group] = event.at

    def advance(self, until: float) -> None:
        """Handle all events up to a time."""
        clock = self.fake.clock
        self.fake.placement.look()
        while True:
            next_at = clock.queue[0][0] if clock.queue else until
            if self.fake.wake is not None and self.fake.wake < min(next_at, until):
                clock.now = self.fake.wake
                self.fake.wake = None
                self.handle(e.Tick())
            elif next_at < until:
                clock.now, _, event, function, arguments = clock.pop()
                if event is None:
                    function(*arguments)
                else:
                    self.handle(make_event(event, clock.now, *arguments))
            else:
                clock.now = until
                return

    def report(self) -> None:
        """Send the events that the driver and the agents would send periodically."""
        layout = self.coordinator.rank_order.last_layout
        used_groups = frozenset(group for keys in layout.values() for group, _ in keys)
        survey = placement.survey(self.spec, used_groups=used_groups)
        if self._survey is None or survey.others != self._survey.others:
            self.handle(replace(survey.others))
        if self._survey is None or not survey.has_same_capacity(self._survey):
            self.handle(e.ClusterMeasured(nodes=survey.nodes, enough=survey.enough, growth=survey.growth))
        self._survey = survey
        if self.size:
            generation = self.coordinator.generation.number
            step = int(self.fake.clock.now)
            self.handle(e.StepReached(step=step, generation=generation, answers_notices=self.answers_notices))


class SharedCluster:
    """Nodes with the given numbers of CPUs. Each worker needs one CPU."""

    def __init__(self, cpus: list[int], rng: random.Random) -> None:
        self.rng = rng
        self.now = 0.0
        self.runs: list[SharingRun] = []
        self.cpus = {f"node{index}": count for index, count in enumerate(cpus)}
        self.nodes = {name: FakeNode(name, host=name, free=list(range(count))) for name, count in self.cpus.items()}

    def start(self, spec: RunSpec, *, answers_notices: bool = True) -> SharingRun:
        self.runs.append(SharingRun(spec, self, answers_notices=answers_notices))
        return self.runs[-1]

    def lose(self, name: str) -> None:
        """Let Ray declare a node dead."""
        del self.cpus[name]
        for run in self.runs:
            run.fake.placement.declare_dead(self.nodes[name])
            run.handle(e.NodeLost(node=name))

    def has_lost_bundles(self) -> bool:
        groups = [group for run in self.runs for group in run.fake.placement.groups.values()]
        return any(group.placed and None in group.nodes for group in groups)

    def wait(self, seconds: float) -> None:
        with (
            mock.patch.object(fake_cluster, "TRAINING_SECONDS", ENDLESS_TRAINING),
            mock.patch.object(placement, "ask_ray", self._answer),
        ):
            for _ in range(round(seconds / SURVEY_SECONDS)):
                self.now += SURVEY_SECONDS
                for run in self.rng.sample(self.runs, len(self.runs)):
                    run.advance(self.now)
                    run.report()

    def _answer(self, function: Any, *arguments: Any) -> Any:
        if function is ray.nodes:
            labels = {placement.NODE_GROUP_LABEL: "workers"}
            common = {"Alive": True, "Labels": labels, "NodeManagerAddress": "", "NodeManagerHostname": ""}
            return [{"NodeID": name, "Resources": {"CPU": count}, **common} for name, count in self.cpus.items()]
        if function is placement_group_table:
            return self._group_table()
        if function is ray_private.group_details:
            return self._group_table()[arguments[0]]["requested_at"], "01000000", {}
        if function is ray_private.free_resources:
            return {name: {"CPU": len(self.nodes[name].free)} for name in self.cpus}
        if function is ray.util.list_named_actors:
            return [{"name": actor_name(run.spec.run_id)} for run in self.runs]
        assert function in (ray_private.draining_nodes, ray_private.pending_requests), function
        return {}

    def _group_table(self) -> dict[str, dict[str, Any]]:
        table = {}
        for run in self.runs:
            for group in run.fake.placement.groups.values():
                name = group_name(run.spec.run_id, group.id, minimum=run.coordinator.cluster.groups[group.id].minimum)
                waiting_state = "RESCHEDULING" if group.placed else "PENDING"
                table[name] = {
                    "name": name,
                    "placement_group_id": name,
                    "requested_at": run.requested_at[group.id],
                    "state": waiting_state if None in group.nodes else "CREATED",
                    "strategy": run.spec.placement_strategy,
                    "bundles": dict.fromkeys(range(len(group.nodes)), run.spec.bundle_resources),
                    "bundles_to_node_id": {index: node or "" for index, node in enumerate(group.nodes)},
                    "stats": {"scheduling_state": "QUEUED"},
                }
        return table
