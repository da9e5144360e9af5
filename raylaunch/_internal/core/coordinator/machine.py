"""The coordinator's state machine, which receives events and returns commands.

The coordinator's actor (`actor.py`) calls `Coordinator.handle` for every event that the driver sends. One `Coordinator`
controls one run.

Purity
------

In a cluster, anything can fail at any moment, and the events arrive in any order. Most of these orders are too rare
to be tested on real machines. The state machine is therefore pure: its decisions depend only on the events that it has
received. It must not use Ray, torch, clocks, random numbers, environment variables, threads or async code. As a
result, the tests can simulate ten thousand failure schedules in a minute, a user's run can be replayed from its
journal, and a restarted coordinator can rebuild its state from the events.

Even time is an input. Every event carries a timestamp, which becomes `state.now`. Code that waits for a deadline calls
`state.output.wake_at`, and the driver sends a `Tick` event at that time. The driver keeps only one timer, which an
earlier deadline can overwrite. The waiting code must therefore call `wake_at` again every time it runs.

Phases
------

A run without failures passes through these phases:

    NEW -> RENDEZVOUS -> FORMING -> RUNNING -> DONE

A failure or a change of size leads back to RENDEZVOUS. A run that can't be restarted passes through SETTLING, and a
run that is stopped while it has ranks passes through STOPPING. `TABLE`, at the end of this file, lists all transitions.

Processing an event
-------------------

A textbook state machine has a rule for each pair of a phase and an event. Here, most of those rules would be copies of
each other, because an event such as the loss of a node can occur in any phase. So recording an event is separate from
deciding what to do next, and `Coordinator.handle` works in three steps:

1. Validate the event. An impossible event raises `InternalError`, and leaves the state unchanged.
2. Call the event's *handler*, which records the event in the state. Most handlers are in `decisions/handlers.py`, and
   the others are in further modules of `decisions/` or in plugins.
3. Call the *transition function* of the current phase, in `decisions/transitions.py`, or in `decisions/stopping.py`
   for STOPPING. This function sees only the state, not the event, and may enter another phase. Repeat this step until
   the phase no longer changes.

An event is *late* if it concerns something that is already over, such as a worker of an earlier generation. Late
events are normal. The handler calls `state.output.ignore` for them, which skips step 3.

To add an event, add its handler to `HANDLERS`. To add a cause of failure, give it a row with its priority and its
remedy in `failures/causes.py`, and detect it in `failures/classification.py`.
"""

from __future__ import annotations

import math
from collections.abc import Callable
from dataclasses import dataclass
from itertools import pairwise

from raylaunch._internal.core.coordinator.decisions import (
    exclusion,
    handlers,
    latest_checkpoint,
    outages,
    recovery,
    stopping,
    transitions,
)
from raylaunch._internal.core.coordinator.hooks import Handler
from raylaunch._internal.core.coordinator.state import CoordinatorState, Output, Phase
from raylaunch._internal.core.protocol import events
from raylaunch._internal.core.protocol.commands import Command, WakeAt
from raylaunch._internal.core.protocol.facts import Fact
from raylaunch._internal.failures.errors import InternalError


@dataclass
class Decision:
    """The coordinator's output for one event."""

    commands: tuple[Command, ...]
    #: An explanation of the decision, for the journal.
    reason: str
    #: The phases before and after the event.
    before: Phase
    after: Phase
    #: The number of the latest generation after the event.
    generation: int
    #: Whether the event was rejected as invalid, which indicates a bug in raylaunch.
    refused: bool = False
    #: What `observer.py` has noticed after the event. An empty decision can have facts too.
    facts: tuple[Fact, ...] = ()

    def is_empty(self) -> bool:
        return not self.commands and not self.reason and self.before is self.after


class Coordinator(CoordinatorState):
    """The state machine that controls a run."""

    #: The time to which the latest `WakeAt` command has set the driver's timer.
    _timer = -math.inf

    def handle(self, event: events.Event) -> Decision:
        """Process one event, and return the resulting decision.

        Raises:
            InternalError: The event is invalid. The state is unchanged.
        """
        handler = self._find_handler(event)
        self._validate(event)

        initial_phase = self.phase
        self.now = event.at
        self.output = Output()
        if initial_phase is Phase.DONE:
            self.output.ignore("the run is over")
        else:
            handler(self, event)

        if not self.output.skips_transitions:
            self._run_transitions()
        for phase, next_phase in pairwise((initial_phase, *self.output.phases)):
            assert next_phase in TABLE[phase].leads_to, f"phase {next_phase.value!r} can't follow {phase.value!r}"

        self._update_timer()
        return Decision(
            commands=tuple(self.output.commands),
            reason="; ".join(self.output.reasons),
            before=initial_phase,
            after=self.phase,
            generation=self.generation.number,
        )

    def refuse(self, error: InternalError) -> Decision:
        """Return a decision without commands that records why `handle` has rejected an event."""
        return Decision(
            commands=(),
            reason=f"InternalError, please report it: {error}",
            before=self.phase,
            after=self.phase,
            generation=self.generation.number,
            refused=True,
        )

    def _run_transitions(self) -> None:
        """Call the transition function of the current phase until the phase no longer changes."""
        for _ in range(len(Phase)):  # One event enters each phase at most once.
            phase = self.phase
            TABLE[phase].transition(self)
            if self.phase is phase:
                break

    def _update_timer(self) -> None:
        """Add a `WakeAt` command if a `Tick` is needed, unless the driver's timer will already fire early enough."""
        wake_at = self.output.timer
        if self.phase is Phase.DONE or wake_at is None:
            return
        fires_in_time = self.now < self._timer <= wake_at
        if not fires_in_time:
            self._timer = wake_at
            self.output.add(WakeAt(at=wake_at))

    def _find_handler(self, event: events.Event) -> Handler[CoordinatorState]:
        event_type = type(event)
        if event_type in HANDLERS:
            return HANDLERS[event_type]
        for hooks in self.hooks:
            if event_type in hooks.handlers:
                return hooks.handlers[event_type]
        raise InternalError(f"{event_type.__name__} has no handler in the core or in the run's plugins")

    def _accepts(self, event: events.Event) -> bool:
        if isinstance(event, events.RunRequested):
            return self.phase is Phase.NEW
        return self.phase is not Phase.NEW

    def _validate(self, event: events.Event) -> None:
        """Raise `InternalError` if the event contradicts the state."""
        if not self._accepts(event):
            raise InternalError(f"{type(event).__name__} can't happen in phase {self.phase.value!r}")
        if event.at < self.now:
            raise InternalError(f"time runs backwards: {event.at} after {self.now}")

        worker_id = getattr(event, "worker", None)
        if worker_id is not None and not 1 <= worker_id <= self.cluster.last_worker:
            raise InternalError(f"{type(event).__name__}: no worker {worker_id} was ever started")
        group_id = getattr(event, "group", None)
        if group_id is not None and not 1 <= group_id <= self.cluster.last_group:
            raise InternalError(f"{type(event).__name__}: no group {group_id} was ever requested")

        if isinstance(event, events.BundlesPlaced):
            group = self.cluster.groups.get(event.group)
            if group is not None and len(event.nodes) != len(group.bundles):
                raise InternalError(f"group {event.group} has {len(group.bundles)} bundles, not {len(event.nodes)}")


@dataclass(frozen=True, slots=True)
class PhaseRule:
    """The transition function of a phase, and the phases that may come next."""

    transition: Callable[[CoordinatorState], None]
    leads_to: frozenset[Phase]


#: The handler for each event of the core. No handler is called in `Phase.DONE`, where every event is late.
HANDLERS: dict[type[events.Event], Handler[CoordinatorState]] = {
    events.RunRequested: handlers.run_requested,
    events.BundlesPlaced: handlers.bundles_placed,
    events.BundlesLost: handlers.bundles_lost,
    events.WorkerStarted: handlers.worker_started,
    events.WorkerReady: handlers.worker_ready,
    events.WorkerJoined: handlers.worker_joined,
    events.LatestFound: latest_checkpoint.latest_found,
    events.WorkerReturned: handlers.worker_returned,
    events.ResultCollected: handlers.result_collected,
    events.WorkerFailed: handlers.worker_failed,
    events.WorkerLost: handlers.worker_lost,
    events.NodesFound: handlers.nodes_found,
    events.NodeLost: handlers.node_lost,
    events.NodeUnreachable: outages.node_unreachable,
    events.NodesProbed: outages.nodes_probed,
    events.NodeDraining: handlers.node_draining,
    events.PreemptionAnnounced: handlers.preemption_announced,
    events.MemoryExhausted: handlers.memory_exhausted,
    events.NoticeIgnored: handlers.notice_ignored,
    events.SaveChecked: handlers.save_checked,
    events.OthersWaiting: handlers.others_waiting,
    events.ClusterMeasured: handlers.cluster_measured,
    events.HeartbeatMissed: handlers.heartbeat_missed,
    events.FirstStep: handlers.first_step,
    events.CudaDelayed: exclusion.cuda_delayed,
    events.EarlierRanksRemain: recovery.earlier_ranks_remain,
    events.StepReached: handlers.step_reached,
    events.StateUsed: handlers.state_used,
    events.StopRequested: stopping.stop_requested,
    events.Tick: handlers.tick,
}


#: The phases that an active run enters when it fails or finishes.
_END_PHASES = frozenset({Phase.SETTLING, Phase.DONE})

TABLE: dict[Phase, PhaseRule] = {
    Phase.NEW: PhaseRule(transitions.stay, frozenset({Phase.RENDEZVOUS})),
    Phase.RENDEZVOUS: PhaseRule(transitions.rendezvous, _END_PHASES | {Phase.FORMING}),
    Phase.FORMING: PhaseRule(transitions.forming, _END_PHASES | {Phase.RUNNING, Phase.RENDEZVOUS, Phase.STOPPING}),
    Phase.RUNNING: PhaseRule(transitions.running, _END_PHASES | {Phase.RENDEZVOUS, Phase.STOPPING}),
    Phase.SETTLING: PhaseRule(transitions.settling, frozenset({Phase.DONE})),
    Phase.STOPPING: PhaseRule(stopping.wait_for_ranks, frozenset({Phase.DONE})),
    Phase.DONE: PhaseRule(transitions.stay, frozenset()),
}
