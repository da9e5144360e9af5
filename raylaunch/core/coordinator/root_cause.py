"""Root cause analysis: the failures within one time window form an incident, and one of them is its root cause.

When a process dies, its peers fail too, and these collateral failures may be reported first. So failures are ranked by
kind, then by arrival: a primary failure, such as a signal, a user's exception or a lost node, outranks "connection
closed by peer". The next generation forms without waiting for the result.

If a collective has timed out and there is no primary failure, the cause is the rank that was in no collective.
"""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass, field, replace
from itertools import zip_longest

from raylaunch.core.coordinator.cluster_state import Worker, WorkerState
from raylaunch.errors import SIGABRT, Ending, EndKind, Failure

#: How long to wait for a stronger cause after a primary failure, in seconds. Ray reports an out-of-memory kill 10 to
#: 30 ms after the process has died.
WINDOW = 0.3
#: The window while all known failures may be collateral. Ray 2.60 takes 1.3 to 1.9 s to report a lost node.
LONGEST_WINDOW = 3.0

#: What NCCL and gloo say when a collective has timed out (torch 2.9 to 2.16).
_NCCL_TIMED_OUT = ("Watchdog caught collective operation timeout", "operation timed out", "detected operation timeout")
_TIMED_OUT = ("Timed out waiting", *_NCCL_TIMED_OUT)

_STRENGTH = {
    EndKind.CANNOT_WORK: 0,
    EndKind.NODE_LOST: 1,
    EndKind.OUT_OF_MEMORY: 1,
    EndKind.SIGNALED: 2,
    EndKind.RAISED: 2,
    EndKind.EXITED: 2,
    EndKind.UNRESPONSIVE: 2,
    EndKind.HUNG: 2,
    EndKind.KILLED: 3,
    EndKind.LEFT: 3,
    EndKind.TIMED_OUT: 5,
    EndKind.RETURNED: 6,
}
_COLLATERAL = 5
#: An `Ending.ambiguous` is the cause only if no process has died and no rank has an error of its own.
_AMBIGUOUS = 4
#: SIGABRT may be a primary failure, but torch's NCCL watchdog (2.13) also aborts ranks that have lost a peer.
_ABORTED = 3
#: A failure of at most this strength is primary: it can't be the consequence of another.
_CAUSE = 2


def strength(ending: Ending) -> int:
    """Return an ending's strength as a root cause. Lower numbers are stronger."""
    if ending.collateral:
        return _AMBIGUOUS if ending.ambiguous else _COLLATERAL
    return _ABORTED if _aborted(ending) else _STRENGTH[ending.kind]


@dataclass(slots=True)
class EndedRank:
    """A rank as it was when its generation ended."""

    worker: Worker
    node: str
    state: WorkerState
    at: float


@dataclass(slots=True)
class Incident:
    """Related failures, from the first one until the cause is settled. `failures.py` sets `charged` and `logged`."""

    opened_at: float
    generation: int  # the generation that it ended; 0: there was none yet
    settle_at: float
    #: When training stopped. Before `opened_at` if that took time to notice, as a hang does.
    failed_at: float
    #: Whether it has been counted as a restart.
    charged: bool = False
    #: Failures by worker id, in the order of arrival.
    failures: dict[int, Failure] = field(default_factory=dict)
    #: The ranks of the generations that ended, by worker id.
    members: dict[int, EndedRank] = field(default_factory=dict)
    lost_nodes: set[str] = field(default_factory=set)
    #: The ranks that were in no collective when the generation ended, by worker id.
    absent: dict[int, Failure] = field(default_factory=dict)
    #: Ranks that had returned before the first failure.
    returned: tuple[int, ...] = ()
    #: Other ranks that had not joined the group before it.
    not_joined: tuple[int, ...] = ()
    settled: bool = False
    #: The description of the cause that was logged when the generation ended.
    logged: str = ""

    def add(self, worker: int, failure: Failure, now: float) -> None:
        """Add a failure, or replace the worker's known failure if this one is more informative."""
        known = self.failures.get(worker)
        if known is not None:
            if not _unexplained(known.ending) and strength(failure.ending) >= strength(known.ending):
                return
            failure = replace(known, ending=failure.ending, pid=failure.pid)
        self.failures[worker] = failure
        if self._strength(failure) <= _CAUSE:
            self.settle_at = min(self.settle_at, now + WINDOW)

    def lose_node(self, node: str, now: float) -> None:
        """Record that a node is lost. All of its ranks failed with it, even without a report."""
        lost = [rank for rank in self.members.values() if rank.node == node]
        ending = Ending(EndKind.NODE_LOST)
        for rank in lost:
            self.failures.setdefault(rank.worker.id, rank.worker.failure(ending, rank.state, rank.at))
        self.lost_nodes.add(node)
        if lost:
            self.settle_at = min(self.settle_at, now + WINDOW)

    def record_ended(self, members: list[Worker], failed: Worker, now: float) -> None:
        """Record the ranks of a generation that ends because of `failed`."""
        if not self.failures and self.generation == failed.generation:
            self.returned = _ranks_in(members, WorkerState.RETURNED, WorkerState.COLLECTED)
            self.not_joined = tuple(rank for rank in _ranks_in(members, WorkerState.JOINING) if rank != failed.rank)
        for member in members:
            self.members[member.id] = EndedRank(member, member.node, member.state, now)

    def record_absent(self, worker: int, ending: Ending) -> None:
        """Record that a rank was in no collective."""
        rank = self.members[worker]
        self.absent[worker] = rank.worker.failure(ending, rank.state, rank.at)

    def close_window(self, now: float) -> None:
        """Let the incident settle now, without waiting for further failures."""
        self.settle_at = now

    def suspects(self) -> set[str]:
        """Return the nodes that may be lost: all nodes of the generation, until a cause is known."""
        if self.settled or is_cause(self.cause()[1].ending):
            return set()
        return {member.node for member in self.members.values()}

    def cause(self) -> tuple[int, Failure]:
        """Return `(worker id, failure)` of the root cause so far. Ties go to the first to arrive."""
        found = self.failures
        if self.lost_nodes:
            found = {worker: _with_node_loss(failure, self.lost_nodes) for worker, failure in found.items()}
        strongest = min(found.items(), key=lambda candidate: self._strength(candidate[1]))
        if self.absent and self._strength(strongest[1]) > _CAUSE and self._has_timed_out():
            return min(self.absent.items(), key=lambda candidate: candidate[1].rank or 0)
        return strongest

    def _has_timed_out(self) -> bool:
        return any(words in failure.ending.message for failure in self.failures.values() for words in _TIMED_OUT)

    def blamed_node(self) -> str:
        """Return the root cause's node, or "" if it is unknown or several nodes have primary failures."""
        worker, cause = self.cause()
        if cause.ending.ambiguous:  # on several nodes, or after a rank has returned, it says nothing about one node
            elsewhere = any(one.ending.ambiguous and one.node != cause.node for one in self.failures.values())
            return "" if elsewhere or self.returned else cause.node
        nodes = {failure.node for failure in self.failures.values() if is_cause(failure.ending)} | {cause.node}
        if cause is self.absent.get(worker):
            nodes |= {failure.node for failure in self.absent.values()}
        return cause.node if len(nodes) == 1 and strength(cause.ending) < _COLLATERAL else ""

    def _strength(self, failure: Failure) -> int:
        """Return a failure's strength. In a later generation, only a lost node or a fatal failure can be the cause."""
        found = strength(failure.ending)
        if 0 < self.generation < failure.generation and failure.ending.kind is not EndKind.NODE_LOST:
            return found if failure.ending.fatal else max(found, _COLLATERAL)
        return found

    def describe(self) -> str:
        """Describe the root cause for the user."""
        _, failure = self.cause()
        text = failure.describe()
        if failure.ending.kind is EndKind.NODE_LOST:
            ranks = sorted(f.rank for f in self.failures.values() if f.node == failure.node and f.rank is not None)
            if ranks:
                text = text.replace(" lost", f" lost with {ranges(ranks)}", 1)
        elif strength(failure.ending) < _AMBIGUOUS:
            pass
        elif self.not_joined:
            text += f"; {ranges(self.not_joined)} had not joined by then"
        elif self.returned:
            text += f"; {ranges(self.returned)} had already returned and left the group"
        return text


@dataclass(slots=True, eq=False)
class Recovered:
    """A recovery from an incident. It ends at the next step, or at the next failure, so recoveries don't overlap."""

    #: None once the cause is settled, which frees memory: an incident has a record for every rank.
    incident: Incident | None
    generation: int
    world_size: int
    #: The generation that the incident ended.
    ended: int
    failed_at: float
    formed_at: float
    #: When it ended; None: it is going on, or the run has ended first.
    until: float | None = None
    #: The generation whose first step ended it; 0: none did.
    stepped_in: int = 0
    repeated_steps: int | None = None
    cause: str = ""

    def describe(self) -> str:
        """Describe the root cause, which may not be settled yet."""
        return self.cause if self.incident is None else self.incident.describe()

    def settle(self) -> None:
        """Replace the incident with the description of its root cause."""
        self.cause, self.incident = self.describe(), None


@dataclass(slots=True, eq=False)
class Incidents:
    """The incidents of one run, and the recoveries from them."""

    newest: Incident | None = None
    #: The unsettled incidents, oldest first.
    open: list[Incident] = field(default_factory=list)
    #: The incidents that have ended a generation since one last formed.
    recovering: list[Incident] = field(default_factory=list)
    recoveries: list[Recovered] = field(default_factory=list)
    run_has_ended: bool = False

    def begin(self, now: float, generation: int) -> Incident:
        """Open an incident. It stays open for `LONGEST_WINDOW`, unless a primary failure shortens that."""
        self.newest = Incident(opened_at=now, generation=generation, settle_at=now + LONGEST_WINDOW, failed_at=now)
        self.open.append(self.newest)
        return self.newest

    def settle(self, incident: Incident) -> None:
        """Close an incident: its cause is final."""
        incident.settled = True
        self.open.remove(incident)
        for recovered in self.recoveries:
            if recovered.incident is incident:
                recovered.settle()

    def begin_recovery(self, incident: Incident) -> None:
        """Record that the run restarts because of an incident."""
        if incident not in self.recovering:
            self.recovering.append(incident)

    def end_recovery(self, generation: int, world_size: int, now: float) -> float:
        """Record that a generation has formed. Return the seconds since the first failure before it."""
        self.recoveries += self.unformed(now, generation, world_size)
        first, self.recovering = self.recovering[0], []
        return now - first.failed_at

    def unformed(self, now: float, generation: int = 0, world_size: int = 0) -> list[Recovered]:
        """Return the recoveries that wait for a generation, as if it formed now."""
        found = []
        for incident, following in zip_longest(self.recovering, self.recovering[1:]):
            until = None if following is None else following.failed_at
            formed_at = now if until is None else until
            found.append(
                Recovered(incident, generation, world_size, incident.generation, incident.failed_at, formed_at, until)
            )
            if incident.settled:
                found[-1].settle()
        return found

    def record_failure(self, incident: Incident, at: float) -> None:
        """Record when a generation has failed. That ends a recovery which has not reached a step."""
        if incident not in self.recovering:
            incident.failed_at = at
        if self.recoveries and self.recoveries[-1].until is None:
            self.recoveries[-1].until = at

    def record_first_step(self, generation: int, at: float) -> Recovered | None:
        """End the recovery that has waited for this step, and return it. The report may come after the next failure."""
        last = next((one for one in reversed(self.recoveries) if one.generation <= generation), None)
        if last is None or last.stepped_in or (last.until is not None and last.generation != generation):
            return None
        last.until = max(last.formed_at, at if last.until is None else min(at, last.until))
        last.stepped_in = generation
        return last

    def record_repeated(self, generation: int, steps: int | None) -> None:
        """Record how many steps a generation has repeated, if it is the first with steps after a failure."""
        last = next((one for one in reversed(self.recoveries) if one.generation <= generation), None)
        if last is not None and generation in (last.generation, last.stepped_in):
            last.repeated_steps = steps

    def end_run(self) -> None:
        """Record that no further step will come."""
        self.run_has_ended = True

    def suspects(self) -> set[str]:
        """Return the nodes whose loss may have ended a generation. The actor checks whether they are reachable."""
        return {node for incident in self.open for node in incident.suspects()}


def _ranks_in(members: list[Worker], *states: WorkerState) -> tuple[int, ...]:
    return tuple(worker.rank for worker in members if worker.state in states and worker.rank is not None)


def _with_node_loss(failure: Failure, lost: set[str]) -> Failure:
    """Return the failure, with the ending NODE_LOST if its node is lost and nothing else explains it."""
    if failure.node not in lost or failure.ending.fatal or is_cause(failure.ending):
        return failure
    return replace(failure, ending=Ending(EndKind.NODE_LOST))


def is_cause(ending: Ending) -> bool:
    """Return whether an ending is a primary failure."""
    return strength(ending) <= _CAUSE


def may_be_lost_node(ending: Ending) -> bool:
    """Return whether a first failure with this ending may mean that a node is lost."""
    silent = ending.kind in (EndKind.NODE_LOST, EndKind.UNRESPONSIVE)
    return silent or ending.collateral or _aborted(ending) or _unexplained(ending)


def _aborted(ending: Ending) -> bool:
    return ending.signal == SIGABRT


def _unexplained(ending: Ending) -> bool:
    """Return whether a process was killed for a reason that the agent hasn't reported yet."""
    return ending.kind is EndKind.KILLED and not ending.message


def ranges(ranks: Iterable[int]) -> str:
    """Return ranks as text, such as `rank 3` or `ranks 0-6, 8`. Only the first eight ranges are named."""
    ranks = sorted(ranks)
    parts: list[list[int]] = []
    for rank in ranks:
        if parts and parts[-1][-1] == rank - 1:
            parts[-1] = [parts[-1][0], rank]
        else:
            parts.append([rank])
    shown = ", ".join(["-".join(map(str, part)) for part in parts[:8]]) + (", ..." if len(parts) > 8 else "")
    return f"rank{'s'[: len(ranks) != 1]} {shown}"
