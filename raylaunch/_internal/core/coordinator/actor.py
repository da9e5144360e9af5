"""The Ray actor that hosts the coordinator's state machine, and monitors the heartbeats of its workers.

The actor runs on the driver's node. The driver sends batches of events to `handle`, and receives the decisions. A Ray
call can fail even though it was executed, so `handle` is idempotent: events have sequence numbers, and a retry returns
the cached decisions.

If the actor dies, Ray restarts it with an empty state. `handle` then notices a gap in the sequence numbers, and returns
`ReplayRequest`. The driver responds by restoring its latest copy of the state, and by replaying all later events. The
state machine is pure, so this rebuilds exactly the state that was lost.

Heartbeats bypass the state machine and the journal. The driver polls `next_silent`, and creates an event only when
heartbeats are missing.

The actor is async. In Ray 2.60, all of its methods run on one event loop, so long polls don't delay the heartbeats.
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

from raylaunch._internal.core.coordinator.cluster_state import WorkerState
from raylaunch._internal.core.coordinator.liveness import HeartbeatMonitor, Reachability
from raylaunch._internal.core.coordinator.machine import Coordinator, Decision
from raylaunch._internal.core.coordinator.observer import ObservedCoordinator
from raylaunch._internal.core.protocol.commands import Process
from raylaunch._internal.core.protocol.events import Event, NodesProbed
from raylaunch._internal.core.system.background import result_within
from raylaunch._internal.core.system.pidfds import open_pidfd
from raylaunch._internal.failures.errors import InternalError, RunInUseError
from raylaunch._internal.options.timeouts import Timeouts

NAMESPACE = "raylaunch"
#: The number of allocations that triggers Python's garbage collector. With Python 3.10's default of 700, a run with
#: thousands of ranks would spend a quarter of its decision time on garbage collection.
GC_ALLOCATIONS = 50_000
#: The pause in seconds before the probe that follows a failure. A dying raylet may not have closed its port yet, and
#: the event of the root cause may still be on its way.
PROBE_DELAY = 0.05


@dataclass(frozen=True)
class ReplayRequest:
    """The actor's reply if it has handled events only up to number `seq`, and needs the driver to replay the rest."""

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
    """The current phase and ranks of a run, for the command line and for tests."""

    phase: str
    generation: int
    members: dict[int, Member]
    ready_spares: int
    restart_count: int


def actor_name(run_id: str) -> str:
    """Return the name of the coordinator actor in the Ray namespace `raylaunch`."""
    return f"raylaunch:{run_id}:coordinator"


def coordinated_runs() -> set[str]:
    """Return the ids of the cluster's runs that have a coordinator, including a coordinator that is still starting."""
    run_ids = set()
    for actor in ray.util.list_named_actors(all_namespaces=True):
        run_id = actor["name"].removeprefix("raylaunch:").removesuffix(":coordinator")
        if actor["name"] == actor_name(run_id):
            run_ids.add(run_id)
    return run_ids


def group_name(run_id: str, group: int, *, minimum: bool) -> str:
    kind = "minimum" if minimum else "growth"
    return f"raylaunch:{run_id}:{kind}:{group}"


@dataclass(frozen=True)
class HeartbeatReply:
    """The coordinator's reply to a heartbeat."""

    #: Seconds until the next heartbeat is due.
    interval: float
    #: Workers that have been replaced and must exit.
    ended: tuple[int, ...]


class CoordinatorActor:
    """One run's coordinator. The driver, the node agents and the ranks call its public methods remotely."""

    def __init__(self, run_id: str, timeouts: Timeouts, driver_pid: int, owns_job: bool, identity: bytes) -> None:
        gc.set_threshold(GC_ALLOCATIONS)
        gc.freeze()  # Later collections needn't scan the objects that the imports have created.
        self._run_id = run_id
        self._launch_identity = identity
        self._machine = ObservedCoordinator()
        #: The sequence number of the last event that was handled.
        self._seq = 0
        #: The decisions of the latest batch by sequence number, in case the driver retries the call.
        self._cached_decisions: dict[int, Decision | None] = {}
        #: Set once the state is up to date, after the actor's start or restart.
        self._state_ready = asyncio.Event()
        self._heartbeats = HeartbeatMonitor(timeouts)
        #: The number of nodes with bundles at the last poll, or of the nodes that send heartbeats if that is larger.
        self._node_count = 0
        self._reachability = Reachability()
        #: Set while a rendezvous waits for `NodesProbed`, so that the next poll begins at once.
        self._probe_needed = asyncio.Event()
        self._stop_requests: asyncio.Queue[bool] = asyncio.Queue()
        if not owns_job:
            self._watch_driver(driver_pid)

    async def handle(self, first: int, events: bytes, *, replay: bool = False) -> bytes:
        """Pass a batch of events to the state machine.

        Events and decisions are pickled explicitly, because the serialization of Ray 2.60 takes three times as long.

        Args:
            first: The sequence number of the first event.
            events: The pickled list of events.
            replay: Whether the driver already has the decisions for these events, so that none need to be returned.

        Returns:
            The pickled list of decisions, in which None stands for an empty decision. If earlier events are missing,
            the result is a pickled `ReplayRequest` instead.
        """
        batch = pickle.loads(events)  # noqa: S301 - the data comes from the driver
        return pickle.dumps(self._handle(first, batch, replay=replay))

    def _handle(self, first: int, events: list[Event], *, replay: bool) -> list[Decision | None] | ReplayRequest:
        if first > self._seq + 1:
            return ReplayRequest(seq=self._seq)

        self._cached_decisions = {seq: decision for seq, decision in self._cached_decisions.items() if seq >= first}
        decisions: list[Decision | None] = []
        for seq, event in enumerate(events, first):
            if seq > self._seq:
                self._cached_decisions[seq] = _decide(self._machine, event)
                self._seq = seq
            if not replay:
                decisions.append(self._cached_decisions[seq])

        if replay:
            self._cached_decisions.clear()
        elif self._seq > 0:  # The driver's first call contains no events.
            self._state_ready.set()
        if self._machine.awaits_probe:
            self._probe_needed.set()
        return decisions

    async def dump_state(self) -> tuple[int, bytes]:
        """Return the sequence number of the last event, and the pickled state after that event."""
        return self._seq, pickle.dumps(self._machine)

    async def restore(self, seq: int, state: bytes) -> None:
        """Load the result of an earlier `dump_state`, after Ray has restarted this actor."""
        self._machine = pickle.loads(state)  # noqa: S301 - the data comes from `dump_state`
        self._seq = seq

    async def heartbeat(self, node: str, workers: list[int]) -> HeartbeatReply:
        """Record that a node and the given workers are alive. The node's agent calls this method periodically."""
        self._heartbeats.record(node, workers, time.monotonic())
        # Until the next poll, the shortest interval would flood an actor that has just started or restarted.
        self._node_count = max(self._node_count, len(self._heartbeats.last_seen))
        interval = self._heartbeats.interval(self._node_count)
        if not self._state_ready.is_set():
            return HeartbeatReply(interval=interval, ended=())

        replaced_ids = []
        for worker_id in workers:
            worker = self._machine.cluster.workers.get(worker_id)
            if worker is None or worker.state is WorkerState.DYING:
                replaced_ids.append(worker_id)
        return HeartbeatReply(interval=interval, ended=tuple(replaced_ids))

    async def is_current(self, generation: int) -> bool:
        """Return whether a generation is live and may commit a checkpoint. Blocks until the state is restored."""
        await self._state_ready.wait()
        return self._machine.is_current(generation)

    async def status(self) -> Status:
        await self._state_ready.wait()
        machine = self._machine
        workers = machine.cluster.workers
        members = {}
        for rank, worker_id in sorted(machine.generation.members.items()):
            worker = workers.get(worker_id)
            if worker is not None and worker.process is not None:
                members[rank] = Member(rank=rank, node=worker.node, host=worker.host, process=worker.process)
        return Status(
            phase=machine.phase.value,
            generation=machine.generation.number,
            members=members,
            ready_spares=sum(1 for worker in workers.values() if worker.state is WorkerState.READY),
            restart_count=machine.run.restarts.total,
        )

    async def launch_identity(self) -> bytes:
        """Return the driver's `RankCommand.launch_identity`, for other launchers with the same run id."""
        return self._launch_identity

    async def run_status(self, epoch: float) -> object:
        """Return the status that the driver publishes about the run. See `CoordinatorHooks.run_status`."""
        await self._state_ready.wait()
        for hooks in self._machine.hooks:
            if hooks.run_status is not None:
                return hooks.run_status(self._machine, epoch)
        raise InternalError("the run's status was requested, but none of its plugins provides a status")

    async def request_stop(self, *, at_once: bool) -> None:
        """Ask the driver to stop the run. Called by `raylaunch stop`."""
        self._stop_requests.put_nowait(at_once)

    async def next_stop(self) -> bool:
        """Wait for the next call of `request_stop`, and return its `at_once` to the driver."""
        return await self._stop_requests.get()

    async def wait_forever(self) -> None:
        """Never return. The call fails when this actor exits, which tells the caller that the run is over."""
        await asyncio.Event().wait()

    async def next_silent(self) -> list[Event]:
        """Wait until the next poll is due, and return the missed heartbeats and the unreachable nodes, if any.

        Nodes are probed if their heartbeat is overdue, if none of their workers has started, if an incident suspects
        them, or if a rendezvous waits for a probe. They are reported at every poll while they don't answer.

        Each poll takes a call of its own, which waits in the same queue as the heartbeats. So if that queue is long,
        the poll is late too, and `HeartbeatMonitor` leaves out the delay.
        """
        await self._state_ready.wait()
        if await result_within(self._probe_needed.wait(), self._heartbeats.poll_interval(self._node_count)):
            await asyncio.sleep(PROBE_DELAY)
        self._probe_needed.clear()
        return await self._poll_liveness()

    async def _poll_liveness(self) -> list[Event]:
        machine = self._machine
        now = time.monotonic()
        silent_workers = self._heartbeats.poll_silent_workers(machine.cluster.workers, now)
        if silent_workers:  # These events aren't repeated, so an exception in the probes must not lose them.
            return [*silent_workers]

        cutoff = now - self._heartbeats.interval(self._node_count)
        used_nodes = {node.id for node in machine.cluster.nodes.values() if node.bundles}
        self._node_count = len(used_nodes)
        overdue_seconds = {node: cutoff - seen_at for node, seen_at in self._heartbeats.last_seen.items()}
        nodes_without_heartbeats = used_nodes - overdue_seconds.keys()
        suspect_nodes = machine.run.incidents.suspect_nodes() | nodes_without_heartbeats
        confirmations = []
        if machine.awaits_probe:
            suspect_nodes.update(overdue_seconds)
            confirmations.append(NodesProbed(generation=machine.generation.number))

        unreachable_nodes = await asyncio.to_thread(self._reachability.check, overdue_seconds, suspect_nodes)
        return [*unreachable_nodes, *confirmations]

    def _watch_driver(self, pid: int) -> None:
        """Start a thread that removes the run's placement groups and kills this actor when the driver dies.

        This is needed if the driver is itself a Ray task or actor, because Ray 2.60 removes placement groups only when
        the whole job ends. In that case this actor is detached, so that it survives the driver to clean up. A thread
        is used because the constructor runs outside the event loop.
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
    """Return the state machine's decision for an event, or None if the decision is empty and has no facts."""
    try:
        decision = machine.handle(event)
        return None if decision.is_empty() and not decision.facts else decision
    except InternalError as error:  # the machine's state is unchanged
        return machine.refuse(error)


def start_coordinator(
    run_id: str, timeouts: Timeouts, *, owns_job: bool, launch_identity: bytes, variables: dict[str, str]
) -> Any:
    """Start the coordinator's actor on this node, and return its handle. The actor reserves no resources.

    `owns_job` is true if the calling process is the driver of its Ray job, and false if it is a Ray task or actor.
    `variables` are added to the actor's environment.

    Raises:
        RunInUseError: A run with this id is already active in the cluster.
    """
    this_node = NodeAffinitySchedulingStrategy(ray.get_runtime_context().get_node_id(), soft=False)
    # The actor's calls would flood `ray list tasks`. The annotations of Ray 2.60 lack this documented option.
    remote_class = ray.remote(enable_task_events=False)(CoordinatorActor)  # type: ignore[call-overload]
    try:
        return remote_class.options(
            name=actor_name(run_id),
            namespace=NAMESPACE,
            lifetime=None if owns_job else "detached",
            num_cpus=0,
            max_restarts=-1,
            max_concurrency=100_000,  # many calls may wait while it restarts
            scheduling_strategy=this_node,
            runtime_env={"env_vars": variables} if variables else None,
        ).remote(run_id, timeouts, os.getpid(), owns_job, launch_identity)
    except ray.exceptions.ActorAlreadyExistsError as error:
        raise RunInUseError(
            f"run_id={run_id!r} is in use: a run with this id is active in this cluster. Choose another run_id"
            " (--rdzv-id), or wait until that run has ended"
        ) from error
