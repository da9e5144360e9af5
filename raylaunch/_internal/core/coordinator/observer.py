"""Observes the state machine after each event, and states the changes as facts for the journal.

The report is built from these facts (see `protocol/facts.py`), so that it stays true when later releases decide
differently. The observer is pure, changes no decision, and is a part of the state that a restarted actor restores.
"""

from __future__ import annotations

import math
from collections.abc import Iterator
from dataclasses import asdict

from raylaunch._internal.core.coordinator.decisions.gpu_memory import describe_halving
from raylaunch._internal.core.coordinator.generation import Shortage
from raylaunch._internal.core.coordinator.machine import Coordinator, Decision
from raylaunch._internal.core.coordinator.root_cause import Incident
from raylaunch._internal.core.coordinator.state import Phase
from raylaunch._internal.core.protocol import events, facts
from raylaunch._internal.core.protocol.commands import Finish
from raylaunch._internal.core.protocol.facts import Fact, Stage
from raylaunch._internal.failures.endings import EndKind

#: While nothing else changes, the costs and the nodes are examined at most this often, in seconds.
SUMMARY_INTERVAL = 5.0
#: The costs of this many of the latest recoveries may still change.
OPEN_RECOVERIES = 3

_STAGES = {Phase.RENDEZVOUS: Stage.STARTING, Phase.FORMING: Stage.FORMING, Phase.RUNNING: Stage.TRAINING}


class ObservedCoordinator(Coordinator):
    """A coordinator whose decisions contain facts."""

    def __init__(self) -> None:
        super().__init__()
        #: The latest fact about each subject: the stage, the first step, a recovery's number, or a node's id.
        self._stated: dict[int | str, Fact] = {}
        self._open_incidents: dict[int, Incident] = {}
        self._incident_count = 0
        self._recovery_count = 0
        self._addresses: dict[str, str] = {}
        self._excluded_nodes: set[str] = set()
        self._summarized_at = -math.inf

    def handle(self, event: events.Event) -> Decision:
        exit_request = self.generation.exit_request
        ended_generation = self.generation.number
        earlier_incident = self.run.incidents.newest
        earlier_limit = self.run.micro_batch_limit
        decision = super().handle(event)
        if decision.before is Phase.DONE:
            return decision

        stated = [*self._event_facts(event), *self._stage_facts(), *self._failure_facts(earlier_incident)]
        if exit_request is not None and Phase.RENDEZVOUS in self.output.phases:
            incident = self.run.incidents.newest
            if incident is None or incident.generation != ended_generation:
                stated.append(facts.Replanned(at=self.now, generation=ended_generation, reason=exit_request.reason))
        if isinstance(event, events.StateUsed) and self.run.micro_batch_limit != earlier_limit:
            reason = describe_halving(event.micro_batch_size)
            stated.append(facts.Replanned(at=self.now, generation=ended_generation, reason=reason))

        has_changed = any(not isinstance(fact, facts.Stepped) for fact in stated)
        is_due = self.phase is Phase.DONE or self.now >= self._summarized_at + SUMMARY_INTERVAL
        if has_changed or is_due or self._excluded_nodes != self.cluster.unhealthy_nodes:
            stated.extend(self._summary())
        if self.phase is Phase.DONE:
            finish = next(command for command in decision.commands if isinstance(command, Finish))
            stated.append(facts.RunEnded(at=self.now, outcome=finish.outcome, reason=finish.reason))
        decision.facts = tuple(stated)
        return decision

    def _if_new(self, subject: int | str, fact: Fact) -> Iterator[Fact]:
        if self._stated.get(subject) != fact:
            self._stated[subject] = fact
            yield fact

    def _event_facts(self, event: events.Event) -> Iterator[Fact]:
        steps = self.run.progress.steps
        if isinstance(event, events.RunRequested):
            yield facts.RunBegan(at=self.now, options=asdict(event.spec), ray_start_seconds=event.ray_start_seconds)
        elif isinstance(event, events.WorkerStarted):
            self._addresses[event.node] = event.host
        elif isinstance(event, events.FirstStep):  # Each node reports its first step.
            began = facts.TrainingBegan(at=self.now - event.ago, generation=event.generation)
            yield from self._if_new("first step", began)
        elif isinstance(event, events.StepReached) and steps.latest is event:  # Outdated steps are ignored.
            yield facts.Stepped(
                at=self.now,
                generation=event.generation,
                step=event.step,
                loaded=event.first if event.loaded is None else event.loaded,
                highest=steps.highest if steps.known else -1,
                total=self.run.progress.total_steps,
                saved=steps.saved(),
            )

    def _stage_facts(self) -> Iterator[Fact]:
        """State each phase that the event has led through, because a generation may form and end in one event."""
        for phase in self.output.phases or [self.phase]:
            stage = _STAGES.get(phase, Stage.ENDING)
            generation = self.generation.number
            world_size = self.generation.world_size
            if phase is Phase.RENDEZVOUS:
                if self.phase is Phase.FORMING:  # The rendezvous took no time, and its generation has its number.
                    continue
                generation += 1
                world_size = 0
                stage = Stage.WAITING if self.rendezvous.shortage is Shortage.CAPACITY else stage
            if phase is not Phase.DONE:
                fact = facts.StageBegan(at=self.now, generation=generation, stage=stage, world_size=world_size)
                yield from self._if_new("stage", fact)

    def _failure_facts(self, earlier_incident: Incident | None) -> Iterator[Fact]:
        """State an incident when it opens, because the driver may be killed, and again with its final root cause."""
        newest = self.run.incidents.newest
        if newest is not None and newest is not earlier_incident:
            self._incident_count += 1
            self._open_incidents[self._incident_count] = newest
            yield _failure_fact(self._incident_count, newest)
        for number, incident in list(self._open_incidents.items()):
            if incident.settled or self.phase is Phase.DONE:
                yield _failure_fact(number, self._open_incidents.pop(number))

    def _summary(self) -> Iterator[Fact]:
        now = self._summarized_at = self.now
        self._excluded_nodes = set(self.cluster.unhealthy_nodes)
        for node in self.cluster.nodes.values():
            state = facts.NodeChanged(
                at=now,
                node=node.id,
                name=self.cluster.name_of(node.id),
                address=self._addresses.get(node.id, ""),
                lost=node.lost,
                draining=node.draining,
                exclusion=(node.unhealthy_reason or "") if node.id in self._excluded_nodes else "",
            )
            yield from self._if_new(node.id, state)

        recoveries = [*self.run.incidents.recoveries, *self.run.incidents.pending_recoveries(now)]
        first = 0 if self.phase is Phase.DONE else max(0, self._recovery_count - OPEN_RECOVERIES)
        self._recovery_count = len(recoveries)
        for number, item in enumerate(recoveries[first:], first):
            recovery = self.run.recovery(item, now)
            cost = facts.Recovered(at=now, number=number, failed_generation=item.failed_generation, recovery=recovery)
            yield from self._if_new(number, cost)
        yield facts.Totaled(at=now, costs=self.run.costs(now))


def _failure_fact(number: int, incident: Incident) -> facts.Failed:
    root_cause = incident.root_cause().failure
    return facts.Failed(
        at=incident.failed_at,
        number=number,
        generation=incident.generation,
        cause=root_cause.ending.describe(),
        text=incident.describe(),
        rank=root_cause.rank,
        rank_generation=root_cause.generation,
        node=root_cause.node_id,
        is_node_lost=root_cause.ending.kind is EndKind.NODE_LOST,
        traceback=root_cause.ending.traceback,
    )
