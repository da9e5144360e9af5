"""Finds the failure that caused the other failures of a generation.

When one rank dies, the other ranks fail in their next collective, with errors such as "connection closed by peer".
These are *collateral* failures. The user needs to see the *primary* failure, such as an exception in the training
code, a segmentation fault or a lost node. The order of the events doesn't identify it. For example, Ray reports a lost
node more than a second after the other ranks have noticed that their connections are broken.

So the first failure opens an `Incident`, which collects further failures for a short time window. Each failure has a
`Priority`, which the table in `failures/causes.py` defines. The *root cause* is the failure with the best priority, and
the order of arrival only breaks ties. The window lasts up to `LONGEST_WINDOW` while all known failures could be
collateral, and closes soon after a primary failure has arrived. The incident is then *settled*.

Three further rules apply:

- If a node is lost, all of its ranks have failed with it, even though they couldn't report that.
- If a collective has timed out and there is no primary failure, the ranks that report the timeout are only victims.
  The root cause is the *absent* rank, which hadn't entered any collective. The `hangs` plugin reports absent ranks.
- The run normally restarts without waiting for the incident to be settled, so the next generation can fail within the
  same window. Such a failure is treated as collateral, unless it is fatal or reveals a lost node.

`decisions/failures.py` opens and settles the incidents. This module also records the recovery from each incident, from
which `run.py` computes what the failures have cost.
"""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass, field, replace
from itertools import zip_longest
from typing import NamedTuple

from raylaunch._internal.core.coordinator.cluster_state import Worker, WorkerState
from raylaunch._internal.failures.causes import SHARED_MEMORY_FULL, SHARED_MEMORY_REMEDY, Cause, Origin, Priority
from raylaunch._internal.failures.endings import Ending, EndKind, Failure
from raylaunch._internal.failures.signals import SIGABRT

#: How many seconds an incident stays open after a primary failure. A better explanation may still follow, because Ray
#: reports an out-of-memory kill 10 to 30 ms after the process has died.
SHORT_WINDOW = 0.3
#: How many seconds an incident stays open without a primary failure. Ray 2.60 takes 1.3 to 1.9 s to report a lost node.
LONGEST_WINDOW = 3.0
#: The maximum number of ranges that `format_ranks` lists.
MAX_LISTED_RANGES = 8

#: Fragments of the messages with which NCCL and gloo report that a collective has timed out (torch 2.9 to 2.16).
_NCCL_TIMED_OUT = ("Watchdog caught collective operation timeout", "operation timed out", "detected operation timeout")
_TIMED_OUT = ("Timed out waiting", *_NCCL_TIMED_OUT)
#: In NCCL's first collective, the ranks wait for rank 0 in torch's store, which reports the same timeout in this way.
_STORE_TIMED_OUT = "wait timeout after"


def is_primary(ending: Ending) -> bool:
    """Return whether a worker terminated in a way that can't be the consequence of another worker's failure."""
    return ending._cause.priority.is_primary


def may_be_lost_node(ending: Ending) -> bool:
    """Return whether the loss of a node could explain the way in which a worker terminated."""
    stopped_answering = ending._cause in (Cause.LOST_NODE, Cause.FREEZE)
    may_have_lost_peer = ending._cause.is_collateral or ending.signal == SIGABRT
    return stopped_answering or may_have_lost_peer or _is_unexplained_kill(ending)


def _is_unexplained_kill(ending: Ending) -> bool:
    """Return whether a process was killed for a reason that the agent hasn't reported yet."""
    return ending.kind is EndKind.KILLED and not ending.message


@dataclass(slots=True, kw_only=True)
class FormerRank:
    """A rank of a failed generation, with the state that it was in when the generation ended."""

    worker: Worker
    node: str
    state: WorkerState
    ended_at: float

    def failure(self, ending: Ending) -> Failure:
        """Return a failure of this rank, dated to the end of its generation."""
        return self.worker.failure(ending, self.state, self.ended_at)


class RootCause(NamedTuple):
    """The failure that best explains an incident, and the worker that it belongs to."""

    worker_id: int
    failure: Failure


@dataclass(slots=True)
class Incident:
    """The failures that share one root cause. `decisions/failures.py` sets the fields that record its decisions."""

    opened_at: float
    #: The generation that the incident ended, or 0 if the incident began with a worker that failed to start.
    generation: int
    #: When the time window closes.
    settle_at: float
    #: When training stopped. This is earlier than `opened_at` if the failure took time to detect, as a hang does.
    failed_at: float
    #: The advice for the user if the incident turns out to be the timeout of a collective.
    timeout_advice: str
    #: Whether a restart has been counted for the incident, or takes the place of a planned change.
    charged: bool = False
    #: The generation of the failure that has ended the run regardless of its budget, if there is such a failure.
    fatal_generation: int | None = None
    #: The failures by worker id, in the order of their arrival.
    failures: dict[int, Failure] = field(default_factory=dict)
    #: All ranks of the generations that the incident has ended, by worker id.
    members: dict[int, FormerRank] = field(default_factory=dict)
    lost_nodes: set[str] = field(default_factory=set)
    #: A failure for each rank that wasn't in a collective when the generation ended, by worker id.
    absences: dict[int, Failure] = field(default_factory=dict)
    #: The ranks that had already returned at the time of the first failure.
    returned_ranks: tuple[int, ...] = ()
    #: The ranks that were still joining the process group at that time, apart from the failed rank.
    joining_ranks: tuple[int, ...] = ()
    settled: bool = False
    #: Whether the other ranks were left running, to see whether they raise the same exception as the failed rank.
    compares_nodes: bool = False
    #: The description of the preliminary root cause that was logged when the generation ended, if any.
    logged_description: str | None = None

    def add(self, worker_id: int, failure: Failure, now: float) -> None:
        """Add a worker's failure. If the worker has already failed, keep the more informative of the two events."""
        earlier_failure = self.failures.get(worker_id)
        if earlier_failure is not None:
            has_better_priority = failure.ending._cause.priority < earlier_failure.ending._cause.priority
            if not has_better_priority and not _is_unexplained_kill(earlier_failure.ending):
                return
            failure = replace(earlier_failure, ending=failure.ending, pid=failure.pid)

        self.failures[worker_id] = failure
        if self._effective_priority(failure).is_primary:
            self._shorten_window(now)

    def record_lost_node(self, node: str, now: float) -> None:
        """Record that a node is lost, and add a failure for each of its ranks that hasn't reported one."""
        self.lost_nodes.add(node)
        ending = Ending(EndKind.NODE_LOST)
        lost_members = [member for member in self.members.values() if member.node == node]
        for member in lost_members:
            self.failures.setdefault(member.worker.id, member.failure(ending))
        if lost_members:
            self._shorten_window(now)

    def record_members(self, members: list[Worker], *, failed_worker: Worker, now: float) -> None:
        """Record the ranks of a generation that is about to end because of `failed_worker`."""
        if not self.failures and self.generation == failed_worker.generation:
            self.returned_ranks = _ranks_in(members, WorkerState.RETURNED, WorkerState.COLLECTED)
            joining_ranks = _ranks_in(members, WorkerState.JOINING)
            self.joining_ranks = tuple(rank for rank in joining_ranks if rank != failed_worker.rank)
        for member in members:
            self.members[member.id] = FormerRank(worker=member, node=member.node, state=member.state, ended_at=now)

    def record_absent(self, worker: int, ending: Ending) -> None:
        """Record that a rank wasn't in a collective when the generation ended."""
        self.absences[worker] = self.members[worker].failure(ending)

    def close_window(self, now: float) -> None:
        """Let the incident settle now, without waiting for further failures."""
        self.settle_at = now

    def compare_nodes(self, *, until: float) -> None:
        """Keep the incident open for the exceptions of ranks that are killed only at the given time."""
        self.compares_nodes = True
        self.settle_at = until + SHORT_WINDOW

    def _shorten_window(self, now: float) -> None:
        if not self.compares_nodes:
            self.settle_at = min(self.settle_at, now + SHORT_WINDOW)

    def member_nodes(self) -> set[str]:
        return {member.node for member in self.members.values()}

    def suspect_nodes(self) -> set[str]:
        """Return the nodes whose loss could explain the incident. Without a primary failure, any of its nodes could."""
        if self.settled or is_primary(self.root_cause().failure.ending):
            return set()
        return self.member_nodes()

    def root_cause(self) -> RootCause:
        """Return the root cause according to the failures that have arrived so far."""
        failures = self.failures
        if self.lost_nodes:
            failures = {worker_id: self._explain_by_node_loss(failure) for worker_id, failure in failures.items()}
        best_id = min(failures, key=lambda worker_id: self._effective_priority(failures[worker_id]))

        has_primary_failure = self._effective_priority(failures[best_id]).is_primary
        if self.absences and not has_primary_failure and self._has_collective_timeout():
            absent_id = min(self.absences, key=lambda worker_id: self.absences[worker_id].rank or 0)
            return RootCause(absent_id, self.absences[absent_id])
        return RootCause(best_id, failures[best_id])

    def _explain_by_node_loss(self, failure: Failure) -> Failure:
        """Turn a failure on a lost node into a NODE_LOST failure, unless it has an explanation of its own."""
        if failure.node_id not in self.lost_nodes or is_primary(failure.ending):
            return failure
        return replace(failure, ending=Ending(EndKind.NODE_LOST))

    def _has_collective_timeout(self) -> bool:
        messages = (failure.ending.message for failure in self.failures.values())
        return any(fragment in message for message in messages for fragment in _TIMED_OUT)

    def _effective_priority(self, failure: Failure) -> Priority:
        """Return a failure's priority within this incident, where most failures of later generations are collateral."""
        priority = failure.ending._cause.priority
        is_from_later_generation = 0 < self.generation < failure.generation
        is_fatal = failure.generation == self.fatal_generation
        if is_from_later_generation and failure.ending._cause is not Cause.LOST_NODE and not is_fatal:
            return max(priority, Priority.COLLATERAL)
        return priority

    def blamed_node(self) -> str | None:
        """Return the id of the node that caused the incident, or None if the failures don't point to a single node."""
        worker_id, root_cause = self.root_cause()
        if root_cause.ending._cause.origin is Origin.PROGRAM:
            return None
        if self.compares_nodes:
            return None if self._is_raised_on_most_nodes(root_cause.ending.error_type) else root_cause.node_id
        nodes = {root_cause.node_id}
        if root_cause.ending._cause.origin is Origin.PEER_OR_NODE:
            if self.returned_ranks:  # A rank that has left the process group explains the error just as well.
                return None
            failures = self.failures.values()
            nodes.update(failure.node_id for failure in failures if failure.ending._cause is root_cause.ending._cause)
        else:
            if root_cause.ending._cause.priority >= Priority.COLLATERAL:
                return None
            nodes.update(failure.node_id for failure in self.failures.values() if is_primary(failure.ending))
            if root_cause is self.absences.get(worker_id):
                nodes.update(failure.node_id for failure in self.absences.values())
        return root_cause.node_id if len(nodes) == 1 else None

    def _is_raised_on_most_nodes(self, error_type: str) -> bool:
        """Compare only the types of the exceptions, because a message may name a rank's own file.

        A majority is sufficient, because a few nodes may be too slow to reach the exception.
        """
        own_failures = [failure for failure in self.failures.values() if is_primary(failure.ending)]
        nodes = {failure.node_id for failure in own_failures if failure.ending.error_type == error_type}
        return len(nodes) > len(self.member_nodes()) / 2

    def describe(self) -> str:
        root_cause = self.root_cause().failure
        text = root_cause.describe()
        if root_cause.ending.kind is EndKind.NODE_LOST:
            node_failures = [failure for failure in self.failures.values() if failure.node_id == root_cause.node_id]
            ranks = [failure.rank for failure in node_failures if failure.rank is not None]
            if ranks:
                text = text.replace(" lost", f" lost with {format_ranks(ranks)}", 1)
        elif root_cause.ending._cause.priority >= Priority.AMBIGUOUS:
            # The failure explains little by itself, so mention the ranks that were missing from the process group.
            if self.joining_ranks:
                text += f"; {format_ranks(self.joining_ranks)} had not joined by then"
            elif self.returned_ranks:
                text += f"; {format_ranks(self.returned_ranks)} had already returned and left the group"

        has_timed_out = any(fragment in root_cause.ending.message for fragment in (*_TIMED_OUT, _STORE_TIMED_OUT))
        has_waited_too_long = has_timed_out and root_cause.ending._cause.is_collateral and not self.joining_ranks
        if has_waited_too_long or root_cause in self.absences.values():
            text += f"; {self.timeout_advice}"
        if SHARED_MEMORY_FULL.search(root_cause.ending.message):
            text += f"; the node has too little shared memory: {SHARED_MEMORY_REMEDY}"
        return text


@dataclass(slots=True, eq=False, kw_only=True)
class RecoveryRecord:
    """The timeline of the recovery from one incident.

    A recovery begins with the failure, and lasts until the next step. If another failure comes first, that failure
    ends the recovery, so recoveries never overlap.
    """

    #: The incident, until it is settled. It is then dropped to free memory, because it has a record for every rank.
    incident: Incident | None
    #: The number and the size of the generation that formed after the incident. Both are 0 if none has formed yet.
    generation: int
    world_size: int
    #: The generation that the incident ended.
    failed_generation: int
    failed_at: float
    formed_at: float
    #: When the recovery ended, or None if neither a step nor another failure has followed.
    until: float | None = None
    #: The generation whose first step ended the recovery, if any.
    first_step_generation: int | None = None
    repeated_steps: int | None = None
    #: The description of the root cause, once the incident is settled.
    description: str = ""

    def describe(self) -> str:
        """Describe the root cause, which may not be final yet."""
        return self.description if self.incident is None else self.incident.describe()

    def settle(self) -> None:
        """Replace the incident with the description of its root cause."""
        self.description = self.describe()
        self.incident = None


@dataclass(slots=True, eq=False)
class Incidents:
    """The incidents of one run, and the recoveries from them."""

    newest: Incident | None = None
    #: The incidents that aren't settled yet, oldest first.
    open: list[Incident] = field(default_factory=list)
    #: The incidents from which the run is currently restarting. The list is cleared when a generation has formed.
    recovering: list[Incident] = field(default_factory=list)
    #: The recoveries for which a new generation has formed.
    recoveries: list[RecoveryRecord] = field(default_factory=list)
    run_has_ended: bool = False

    def begin(self, now: float, generation: int, *, timeout_advice: str) -> Incident:
        self.newest = Incident(
            opened_at=now,
            generation=generation,
            settle_at=now + LONGEST_WINDOW,
            failed_at=now,
            timeout_advice=timeout_advice,
        )
        self.open.append(self.newest)
        return self.newest

    def find_open(self, worker_id: int) -> Incident | None:
        """Return the oldest open incident that involves the given worker, if there is one."""
        for incident in self.open:
            if worker_id in incident.failures or worker_id in incident.members:
                return incident
        return None

    def settle(self, incident: Incident) -> None:
        """Close an incident, which makes its root cause final."""
        incident.settled = True
        self.open.remove(incident)
        for recovery in self.recoveries:
            if recovery.incident is incident:
                recovery.settle()

    def begin_recovery(self, incident: Incident) -> None:
        if incident not in self.recovering:
            self.recovering.append(incident)

    def record_formed(self, generation: int, world_size: int, now: float) -> None:
        """Record that a new generation has formed after the incidents in `recovering`."""
        self.recoveries += self.pending_recoveries(now, generation, world_size)
        self.recovering = []

    def pending_recoveries(self, now: float, generation: int = 0, world_size: int = 0) -> list[RecoveryRecord]:
        """Return a record for each incident in `recovering`, as if the given generation had formed just now."""
        recoveries = []
        for incident, next_incident in zip_longest(self.recovering, self.recovering[1:]):
            interrupted_at = None if next_incident is None else next_incident.failed_at
            recovery = RecoveryRecord(
                incident=incident,
                generation=generation,
                world_size=world_size,
                failed_generation=incident.generation,
                failed_at=incident.failed_at,
                formed_at=now if interrupted_at is None else interrupted_at,
                until=interrupted_at,
            )
            if incident.settled:
                recovery.settle()
            recoveries.append(recovery)
        return recoveries

    def record_failure_time(self, incident: Incident, at: float) -> None:
        """Record when a generation failed. If the previous recovery hasn't reached a step, it ends at that time."""
        if incident not in self.recovering:
            incident.failed_at = at
        if self.recoveries and self.recoveries[-1].until is None:
            self.recoveries[-1].until = at

    def record_first_step(self, generation: int, at: float) -> RecoveryRecord | None:
        """Record a generation's first step, and return the recovery that this step completes, if there is one."""
        recovery = self._latest_recovery_up_to(generation)
        if recovery is None or recovery.first_step_generation is not None:
            return None

        ended_at = at
        if recovery.until is not None:
            # Another failure has already ended the recovery. A delayed report from before that failure still counts.
            if recovery.generation != generation:
                return None
            ended_at = min(at, recovery.until)
        recovery.until = max(recovery.formed_at, ended_at)
        recovery.first_step_generation = generation
        return recovery

    def record_repeated_steps(self, generation: int, steps: int | None) -> None:
        """Record how many steps a generation has repeated, if that generation resumed training after a failure."""
        recovery = self._latest_recovery_up_to(generation)
        if recovery is not None and generation in (recovery.generation, recovery.first_step_generation):
            recovery.repeated_steps = steps

    def _latest_recovery_up_to(self, generation: int) -> RecoveryRecord | None:
        """Return the latest recovery, ignoring recoveries that led to a generation after the given generation."""
        for recovery in reversed(self.recoveries):
            if recovery.generation <= generation:
                return recovery
        return None

    def end_run(self) -> None:
        """Record that the run is over, so that no step will complete the last recovery."""
        self.run_has_ended = True

    def suspect_nodes(self) -> set[str]:
        """Return the nodes whose loss could explain an open incident. The coordinator's actor probes these nodes."""
        return {node for incident in self.open for node in incident.suspect_nodes()}


def _ranks_in(members: list[Worker], *states: WorkerState) -> tuple[int, ...]:
    return tuple(worker.rank for worker in members if worker.state in states and worker.rank is not None)


def format_ranks(ranks: Iterable[int]) -> str:
    """Return ranks as text, such as "rank 3" or "ranks 0-6, 8". A long list is truncated."""
    sorted_ranks = sorted(ranks)
    spans: list[range] = []
    for rank in sorted_ranks:
        if spans and spans[-1].stop == rank:
            spans[-1] = range(spans[-1].start, rank + 1)
        else:
            spans.append(range(rank, rank + 1))

    parts = [_format_span(span) for span in spans[:MAX_LISTED_RANGES]]
    if len(spans) > MAX_LISTED_RANGES:
        parts.append("...")
    noun = "rank" if len(sorted_ranks) == 1 else "ranks"
    return f"{noun} {', '.join(parts)}"


def _format_span(span: range) -> str:
    return str(span[0]) if len(span) == 1 else f"{span[0]}-{span[-1]}"
