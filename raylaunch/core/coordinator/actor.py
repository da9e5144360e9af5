"""The coordinator's Ray actor: the state machine and the heartbeats of one run.

The driver sends events to `handle` and receives decisions. The call is idempotent: events have sequence numbers, and a
retry returns the cached decisions. If the actor dies, Ray restarts it with an empty state (`max_restarts=-1`). It then
returns `Behind`, and the driver sends the last snapshot and replays all later events. The state machine is pure, so
this restores the same state.

Heartbeats are not journaled. The actor is async: in Ray 2.60 all its methods run on one event loop, so long polls don't
delay heartbeats.
"""

from __future__ import annotations

import asyncio
import contextlib
import gc
import os
import pickle
import select
import threading
import time
from dataclasses import dataclass
from typing import Any

import ray
import ray.exceptions
from ray.util.placement_group import placement_group_table, remove_placement_group
from ray.util.scheduling_strategies import NodeAffinitySchedulingStrategy

from raylaunch.core.coordinator.cluster_state import WorkerState
from raylaunch.core.coordinator.liveness import HeartbeatMonitor, Reachability
from raylaunch.core.coordinator.machine import Coordinator, Decision
from raylaunch.core.protocol.commands import Process
from raylaunch.core.protocol.events import Event
from raylaunch.core.system.linux import open_pidfd
from raylaunch.errors import InternalError, RunInUseError
from raylaunch.options import Timeouts

NAMESPACE = "raylaunch"
#: The garbage collector's threshold for generation 0. With Python 3.10's default of 700, a run with thousands of ranks
#: would spend a quarter of its decision time on garbage collection.
GC_ALLOCATIONS = 50_000


@dataclass(frozen=True)
class Behind:
    """The coordinator has applied events only up to `seq`. The driver must replay the missing ones."""

    seq: int


@dataclass(frozen=True)
class Member:
    """One rank of the live generation."""

    rank: int
    node: str
    host: str
    process: Process


@dataclass(frozen=True)
class Status:
    """A snapshot of the run for users and tests."""

    phase: str
    generation: int
    members: dict[int, Member]
    ready_spares: int
    restarts: int


def actor_name(run_id: str) -> str:
    """Return the name of the coordinator actor in the Ray namespace `raylaunch`."""
    return f"raylaunch:{run_id}:coordinator"


def group_name(run_id: str, group: int, *, minimum: bool) -> str:
    """Return the name of one of the run's placement groups."""
    return f"raylaunch:{run_id}:{'minimum' if minimum else 'growth'}:{group}"


@dataclass(frozen=True)
class Silence:
    """Workers that have missed heartbeats, and unreachable nodes, each with the duration in seconds."""

    workers: list[tuple[int, float]]
    #: Node id, seconds, and whether the host refuses the connection.
    nodes: list[tuple[str, float, bool]]


@dataclass(frozen=True)
class HeartbeatReply:
    """The coordinator's reply to a heartbeat."""

    #: Seconds until the next heartbeat is due.
    interval: float
    #: Workers that have been replaced and must exit.
    ended: tuple[int, ...]


class CoordinatorActor:
    """One run's coordinator. The driver, the node agents and the ranks call its public methods remotely."""

    def __init__(self, run_id: str, timeouts: Timeouts, driver_pid: int, owns_job: bool) -> None:
        gc.set_threshold(GC_ALLOCATIONS)
        gc.freeze()  # collections skip the objects of the imports
        self._run_id = run_id
        self._machine = Coordinator()
        self._seq = 0
        self._last: dict[int, Decision | None] = {}
        self._restored = asyncio.Event()
        self._heartbeats = HeartbeatMonitor(timeouts)
        #: The number of nodes with bundles at the last poll.
        self._node_count = 0
        self._reachability = Reachability()
        self._stop_requests: asyncio.Queue[tuple[str, bool]] = asyncio.Queue()
        if not owns_job:
            self._watch_driver(driver_pid)

    async def handle(self, first: int, events: bytes, *, replay: bool = False) -> bytes:
        """Handle pickled events, which are numbered from `first`. Return the pickled decisions, or a `Behind`.

        With `replay`, no decisions are returned: the caller already has them. Most decisions are empty, and are sent as
        None. Events and decisions are pickled here because Ray's serialization takes three times as long (2.60).
        """
        return pickle.dumps(self._handle(first, pickle.loads(events), replay=replay))  # noqa: S301 - the driver's

    def _handle(self, first: int, events: list[Event], *, replay: bool) -> list[Decision | None] | Behind:
        if first > self._seq + 1:
            return Behind(self._seq)
        decisions: list[Decision | None] = []
        self._last = {known: decision for known, decision in self._last.items() if known >= first}
        for seq, event in enumerate(events, first):
            if seq > self._seq:
                self._last[seq] = _decide(self._machine, event)
                self._seq = seq
            decisions += [] if replay else [self._last[seq]]
        if replay:
            self._last.clear()
            return []
        if self._seq:  # the driver's first call has no events
            self._restored.set()
        return decisions

    async def snapshot(self) -> tuple[int, bytes]:
        """Return the number of the last event and the pickled state after it."""
        return self._seq, pickle.dumps(self._machine)

    async def restore(self, seq: int, state: bytes) -> None:
        """Continue from a snapshot after a restart of this actor."""
        self._machine, self._seq = pickle.loads(state), seq  # noqa: S301 - `snapshot` made it

    async def heartbeat(self, workers: list[int]) -> HeartbeatReply:
        """Record that these workers are alive. A node's agent calls this for all of its workers."""
        self._heartbeats.record(workers, time.monotonic())
        if not self._restored.is_set():
            return HeartbeatReply(self._heartbeats.interval(0), ())
        cluster = self._machine.cluster
        known = [cluster.workers.get(worker) for worker in workers]
        ended = [
            n for n, record in zip(workers, known, strict=True) if record is None or record.state is WorkerState.DYING
        ]
        return HeartbeatReply(self._heartbeats.interval(self._node_count), tuple(ended))

    async def is_current(self, generation: int) -> bool:
        """Return whether a generation is live and may commit a checkpoint. Blocks until the state is restored."""
        await self._restored.wait()
        return self._machine.is_current(generation)

    async def status(self) -> Status:
        """Return the run's current status, for users and tests."""
        await self._restored.wait()
        machine = self._machine
        workers = machine.cluster.workers
        members = {
            rank: Member(rank, worker.node, worker.host, worker.process)
            for rank, number in sorted(machine.generation.members.items())
            if (worker := workers.get(number)) is not None and worker.process is not None
        }
        spares = sum(worker.state is WorkerState.READY for worker in workers.values())
        return Status(machine.phase.value, machine.generation.number, members, spares, machine.run.restarts.total)

    async def run_status(self, epoch: float) -> object:
        """Return the status that the driver publishes about the run. See `CoordinatorHooks.run_status`."""
        await self._restored.wait()
        for hooks in self._machine.hooks:
            if hooks.run_status is not None:
                return hooks.run_status(self._machine, epoch)
        raise InternalError("the run's status was requested, but none of its plugins provides a status")

    async def request_stop(self, *, run_id: str, at_once: bool) -> None:
        """Ask the driver to stop a run. Called by `raylaunch stop`."""
        self._stop_requests.put_nowait((run_id, at_once))

    async def next_stop(self) -> tuple[str, bool]:
        """Long-poll for a stop request. Return the run's id, and whether to stop immediately."""
        return await self._stop_requests.get()

    async def over(self) -> None:
        """Block forever. The call fails when this actor exits, and so tells other launchers that the run is over."""
        await asyncio.Event().wait()

    async def next_silent(self) -> Silence:
        """Long-poll for workers that have missed heartbeats, and for unreachable nodes.

        A worker is reported twice: after `timeouts.lease` and after `timeouts.unresponsive`. Nodes are probed if their
        heartbeat is overdue or an incident suspects them, and are reported at every poll while they are unreachable.
        """
        await self._restored.wait()
        while True:
            await asyncio.sleep(self._heartbeats.poll_interval(self._node_count))
            cluster, now = self._machine.cluster, time.monotonic()
            workers = self._heartbeats.silent(cluster.workers, now)
            last_seen = self._heartbeats.last_seen_by_node(cluster.workers)
            due = now - self._heartbeats.interval(self._node_count)
            self._node_count = sum(bool(node.bundles) for node in cluster.nodes.values())
            late = {node for node, at in last_seen.items() if at < due} | self._machine.run.incidents.suspects()
            nodes = await asyncio.get_running_loop().run_in_executor(None, self._reachability.check, last_seen, late)
            if workers or nodes:
                return Silence(workers, nodes)

    def _watch_driver(self, pid: int) -> None:
        """Remove the run's placement groups when the driver dies. Ray 2.60 removes them only when the whole job ends.

        Needed if the driver is itself a Ray task or actor. The coordinator is then detached, because Ray would kill it
        together with its owner. The watcher is a thread because the constructor runs outside the event loop.
        """

        def watch() -> None:
            with contextlib.suppress(ProcessLookupError):  # the driver died while this actor was restarting
                select.select([open_pidfd(pid)], [], [])
            for info in placement_group_table().values():
                if info["name"].startswith(f"raylaunch:{self._run_id}:"):
                    with contextlib.suppress(ValueError):  # the group is already removed
                        remove_placement_group(ray.util.get_placement_group(info["name"]))
            ray.kill(ray.get_runtime_context().current_actor)

        threading.Thread(target=watch, name="raylaunch-driver-watch", daemon=True).start()


def _decide(machine: Coordinator, event: Event) -> Decision | None:
    try:
        decision = machine.handle(event)
        return None if decision.is_empty() else decision
    except InternalError as error:  # the machine's state is unchanged
        return machine.refuse(error)


def start_coordinator(run_id: str, timeouts: Timeouts, *, owns_job: bool) -> Any:
    """Start the coordinator actor on this node, without resources. Raises `RunInUseError` if the run id is in use."""
    here = NodeAffinitySchedulingStrategy(ray.get_runtime_context().get_node_id(), soft=False)
    remote_class = ray.remote(enable_task_events=False)(CoordinatorActor)  # its calls would flood `ray list tasks`
    try:
        return remote_class.options(
            name=actor_name(run_id),
            namespace=NAMESPACE,
            lifetime=None if owns_job else "detached",
            num_cpus=0,
            max_restarts=-1,
            max_concurrency=100_000,  # many calls may wait while it restarts
            scheduling_strategy=here,
        ).remote(run_id, timeouts, os.getpid(), owns_job)
    except ray.exceptions.ActorAlreadyExistsError as error:
        raise RunInUseError(f"run_id={run_id!r} is in use: a run with this id is active in this cluster") from error
