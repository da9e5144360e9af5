"""Measure what a run on many nodes costs its driver and its coordinator.

`python -m benchmarks.scale --nodes 1000 --json` uses the real driver and coordinator. The agents are simulated: a few
processes speak their protocol, heartbeats included, each for hundreds of nodes. Placement groups exist only in the
driver's memory. All figures are CPU seconds of driver and coordinator together, without the simulated agents.
"""

from __future__ import annotations

import argparse
import asyncio
import gc
import json
import logging.handlers
import os
import sys
import threading
import time
from collections import defaultdict
from collections.abc import Sequence
from dataclasses import dataclass, replace
from typing import Any
from unittest import mock
from unittest.mock import patch

import psutil
import ray

from raylaunch._internal.core.driver import executor, nodes, placement
from raylaunch._internal.core.driver.console_logging import show_messages
from raylaunch._internal.core.driver.loop import DriverLoop
from raylaunch._internal.core.driver.runner import execute_run
from raylaunch._internal.core.node.driver_link import DriverLink
from raylaunch._internal.core.node.rank_requests import HeartbeatForwarder
from raylaunch._internal.core.pickling.serialization import pack
from raylaunch._internal.core.protocol import commands as do
from raylaunch._internal.core.protocol import events as e
from raylaunch._internal.core.protocol.config import WorkerConfig
from raylaunch._internal.core.protocol.inline import from_pieces
from raylaunch._internal.core.protocol.messages import AgentEvent, AgentReply, CommandBatch
from raylaunch._internal.core.system import own_ray
from raylaunch._internal.core.system.versions import versions
from raylaunch._internal.failures.causes import Cause
from raylaunch._internal.failures.endings import Ending, EndKind
from raylaunch._internal.options.run_options import Options
from raylaunch._internal.options.timeouts import Timeouts
from raylaunch._internal.plugins import PLUGINS
from raylaunch._internal.workers import ACTORS

RANKS_PER_NODE = 8
#: The number of processes that simulate agents.
HOSTS = 2
#: How long a simulated process takes to start, to join its process group, or to end, in seconds.
PROCESS_SECONDS = 5.0
#: The time for which the idle run is measured, in seconds.
IDLE_SECONDS = 20.0
CONNECTION_CLOSED = Ending(
    EndKind.RAISED, error_type="RuntimeError", message="Connection closed by peer", _cause=Cause.LOST_PEER
)


class UnfencedForwarder(HeartbeatForwarder):
    """Sends heartbeats, but never probes the coordinator's node. The probes of all agents would overload a host."""

    async def _monitor_connection(self) -> None:
        pass


class SimulatedAgent:
    """One node's agent, whose workers carry out commands at once."""

    def __init__(self, found: dict[str, str], config: WorkerConfig, node: str) -> None:
        self._node = node
        self._versions = found
        self._heartbeats = UnfencedForwarder(
            config.coordinator,
            node=node,
            address=config.coordinator_node,
            unreachable_timeout=config.spec.unreachable_seconds,
            kill_workers=lambda _: None,
        )
        self._driver = DriverLink(self._execute)
        self._workers: dict[int, asyncio.Task[None]] = {}
        self.emit = self._driver.emit
        self.ranks: dict[int, int] = {}
        self.generation = self.ready = 0

    async def apply(self, batch: CommandBatch) -> None:
        """Do what `NodeAgent.apply` does."""
        self._driver.apply(batch)

    async def last_applied(self) -> int:
        """Do what `NodeAgent.last_applied` does."""
        return self._driver.last_applied

    async def next_reply(self, received: int, first: Sequence[CommandBatch]) -> AgentReply:
        """Do what `NodeAgent.next_reply` does."""
        for batch in first:
            self._driver.apply(batch)
        return await self._driver.next_reply(received)

    async def next_output(self, _: int) -> None:
        """Report that the ranks have no output."""

    async def exception(self, _: int) -> None:
        """Do what `NodeAgent.exception` does."""

    def _execute(self, batch: CommandBatch) -> None:
        for command in batch.commands:
            self._carry_out(command)

    def _carry_out(self, command: do.Command) -> None:
        if isinstance(command, do.StartWorker):
            self._heartbeats.start()
            worker = command.worker
            self._workers[worker] = asyncio.get_running_loop().create_task(self._live(worker))
            asyncio.get_running_loop().call_later(PROCESS_SECONDS, self._start, worker)
        elif isinstance(command, do.Promote):
            self.generation = command.first.generation
            for worker, assignment in command.assignments():
                self.ranks[assignment.rank] = worker
                self.ready -= 1
                self._emit_later(e.WorkerJoined(at=0.0, worker=worker, generation=self.generation))
        elif isinstance(command, do.KillWorkers):
            for worker in command.workers:
                if worker in self._workers:
                    self._workers.pop(worker).cancel()
                    self._emit_later(e.WorkerLost(at=0.0, worker=worker, ending=Ending(EndKind.KILLED), killed=True))
            self.ranks = {rank: worker for rank, worker in self.ranks.items() if worker in self._workers}

    def _start(self, worker: int) -> None:
        if worker in self._workers:
            self.emit(
                e.WorkerStarted(
                    at=0.0,
                    worker=worker,
                    node=self._node,
                    host="10.0.0.1",
                    pid=worker,
                    pid_started=1,
                    versions=self._versions,
                )
            )
            self.emit(e.WorkerReady(at=0.0, worker=worker, port=1234))
            self.ready += 1

    def _emit_later(self, event: AgentEvent) -> None:
        asyncio.get_running_loop().call_later(PROCESS_SECONDS, self.emit, event)

    async def _live(self, worker: int) -> None:
        while True:
            await self._heartbeats.send_heartbeat(worker)


class AgentHost:
    """A process with many simulated agents."""

    def __init__(self) -> None:
        gc.disable()  # Collections among the tasks of hundreds of agents would delay their heartbeats.
        self._agents: dict[str, SimulatedAgent] = {}
        self._versions = versions()
        self._started: dict[str, asyncio.Event] = defaultdict(asyncio.Event)

    async def start(self, node: str, coordinator: Any, *pieces: bytes) -> None:
        """Start a node's agent."""
        config = replace(from_pieces(pieces), coordinator=coordinator)
        self._agents[node] = SimulatedAgent(self._versions, config, node)
        self._started[node].set()

    async def call(self, node: str, method: str, *arguments: Any) -> Any:
        """Call an agent's method."""
        await self._started[node].wait()
        return await getattr(self._agents[node], method)(*arguments)

    async def counts(self) -> tuple[int, int, int]:
        """Return the oldest generation of its agents, and their numbers of ranks and ready spares."""
        agents = self._agents.values()
        oldest = min((one.generation for one in agents), default=0)
        return oldest, sum(len(one.ranks) for one in agents), sum(one.ready for one in agents)

    async def kill_rank(self, others_fail: bool) -> None:
        """End the first rank; with `others_fail`, all others lose a peer."""
        for agent in self._agents.values():
            for rank, worker in list(agent.ranks.items()):
                if rank == 0:
                    agent.emit(
                        e.WorkerLost(at=0.0, worker=worker, ending=Ending(EndKind.SIGNALED, signal=9), killed=False)
                    )
                elif others_fail:
                    agent.emit(
                        e.WorkerFailed(at=0.0, worker=worker, generation=agent.generation, ending=CONNECTION_CLOSED)
                    )


@dataclass(frozen=True)
class Method:
    """A simulated agent's method, called like an actor's."""

    host: Any
    node: str
    name: str

    def remote(self, *arguments: Any) -> Any:
        """Call it."""
        return self.host.call.remote(self.node, self.name, *arguments)


@dataclass(frozen=True)
class Handle:
    """A simulated agent, called like an actor."""

    host: Any
    node: str

    def __getattr__(self, name: str) -> Method:
        return Method(self.host, self.node, name)


async def _is_reachable(*_: Any) -> bool:
    return True


class SimulatedGroup:
    """A placement group that exists only in this process. It has no nodes if there is no room for it."""

    def __init__(self, placed: Sequence[str]) -> None:
        self.placed = tuple(placed)

    async def ready(self) -> None:
        """Return at once if the group is placed, otherwise never."""
        if not self.placed:
            await asyncio.Event().wait()

    def __reduce__(self) -> Any:
        return tuple, ()  # Ray's own groups are as small


class Simulation:
    """Replaces the driver's calls to Ray for the rest of the process."""

    def __init__(self, count: int) -> None:
        self._free = [f"{number:056x}" for number in range(1, count + 1)]
        host: Any = ray.remote(enable_task_events=False)(AgentHost)  # type: ignore[call-overload]
        self.hosts = [host.options(num_cpus=0, max_concurrency=100_000).remote() for _ in range(HOSTS)]

    def begin(self) -> None:
        """Install the replacements."""
        count = len(self._free)
        survey = placement.Survey(
            frozenset(),
            {},
            others=e.OthersWaiting(waiting=False),
            nodes=count,
            enough=True,
            growth=e.Growth.NONE,
            needed=frozenset(self._free),
        )
        for where, name, new in (
            (placement, "create_group", self._create_group),
            (placement, "node_names", lambda _nodes: {node: node for node in survey.needed}),
            (placement, "nodes_of", lambda group: group.placed),
            (placement, "survey", lambda *_: survey),
            (executor, "remove_placement_group", lambda _: None),
            (nodes.Nodes, "_is_reachable", _is_reachable),
            (nodes, "ACK_TIMEOUT", 600.0),  # hundreds of agents share a process here
            (nodes.Nodes, "_start_agent", lambda *which: self._start_agent(*which)),  # noqa: PLW0108 - binds it
        ):
            patch.object(where, name, new).start()

    def _create_group(self, _: Any, command: do.RequestBundles) -> SimulatedGroup:
        placed, self._free = self._free[: command.bundles], self._free[command.bundles :]
        return SimulatedGroup(placed)

    def _start_agent(self, own: Any, node: str, _incarnation: int) -> Handle:
        host = self.hosts[int(node, 16) % HOSTS]
        host.start.remote(node, own._config.coordinator, *own._remote_pieces)  # noqa: SLF001
        return Handle(host, node)

    def wait(self, run: threading.Thread, *, generation: int, ranks: int, spares: int) -> None:
        """Wait until this generation has this many ranks, and this many spares are ready."""
        while True:
            assert run.is_alive(), "the run has ended early"
            generations, there, ready = zip(*ray.get([host.counts.remote() for host in self.hosts]), strict=True)
            if min(generations) == generation and sum(there) == ranks and sum(ready) >= spares:
                return
            time.sleep(0.25)


def cpu_seconds() -> float:
    """Return the CPU time of the driver, which is this process, and of the coordinator."""
    own = psutil.Process()
    raylets = [one for one in own.children() if "raylet" in one.name()]
    found = [one for raylet in raylets for one in raylet.children() if "CoordinatorActor" in " ".join(one.cmdline())]
    return sum(sum(one.cpu_times()[:2]) for one in (own, *found[:1]))


def nothing() -> None:
    """Do nothing: the ranks never call this function."""


def measure(count: int) -> dict[str, float]:
    """Return the figures for this number of nodes."""
    with own_ray.starting():
        ray.init(address="local", num_cpus=4, log_to_driver=False, **own_ray.HEAD_OPTIONS)
    simulation = Simulation(count)
    simulation.begin()
    ranks = count * RANKS_PER_NODE
    options = Options(
        nothing,
        max_restarts=-1,
        num_workers=ranks,
        workers_per_node=RANKS_PER_NODE,
        preload=None,
        timeouts=Timeouts(last_call=0),
    )
    # The measurement begins with the run's request, which therefore waits until the coordinator has started.
    is_set_up = threading.Event()
    is_measuring = threading.Event()
    request_run = DriverLoop.request_run

    def request_when_measured(loop: DriverLoop, function: Any) -> None:
        is_set_up.set()
        is_measuring.wait()
        request_run(loop, function)

    mock.patch.object(DriverLoop, "request_run", request_when_measured).start()
    run = threading.Thread(
        target=lambda: execute_run(
            options,
            "scale",
            pickled_call=pack(options),
            workers=ACTORS,
            plugins=PLUGINS,
        ),
        daemon=True,
    )
    run.start()
    is_set_up.wait(60)
    coordinator = ray.get_actor("raylaunch:scale:coordinator", namespace="raylaunch")
    ray.get([coordinator.heartbeat.remote("", []), *(host.counts.remote() for host in simulation.hosts)])

    def settle(generation: int) -> None:
        """Wait until all spares are ready, after which the run is idle."""
        simulation.wait(run, generation=generation, ranks=ranks, spares=ranks)
        while ray.get(coordinator.status.remote()).ready_spares < ranks:
            time.sleep(1.0)

    figures: dict[str, float] = {"nodes": count}
    before = cpu_seconds()
    is_measuring.set()
    simulation.wait(run, generation=1, ranks=ranks, spares=0)
    figures["launch_cpu_s"] = cpu_seconds() - before
    settle(1)
    before, started = cpu_seconds(), time.monotonic()
    time.sleep(IDLE_SECONDS)
    figures["idle_cpu_share"] = (cpu_seconds() - before) / (time.monotonic() - started)
    for generation, name, others_fail in ((2, "recovery_cpu_s", False), (3, "cause_cpu_s", True)):
        before = cpu_seconds()
        ray.get([host.kill_rank.remote(others_fail) for host in simulation.hosts])
        simulation.wait(run, generation=generation, ranks=ranks, spares=0)
        figures[name] = cpu_seconds() - before
        settle(generation)
    assert run.is_alive(), "the run has ended early"
    return figures


def main() -> None:
    """Print the figures."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--nodes", type=int, default=1000)
    parser.add_argument("--json", action="store_true", help="as one JSON object")
    chosen = parser.parse_args()
    show_messages()  # The driver wouldn't show its messages after the next handler has been added.
    # The driver survives an error in a background task, as from an outdated replacement, but then does less work.
    errors = logging.handlers.BufferingHandler(capacity=sys.maxsize)
    errors.setLevel(logging.ERROR)
    logging.getLogger("raylaunch").addHandler(errors)
    figures = {name: round(value, 3) for name, value in measure(chosen.nodes).items()}
    if errors.buffer:
        print(f"The figures are invalid. The driver has logged: {errors.format(errors.buffer[0])}", file=sys.stderr)
        os._exit(1)
    print(json.dumps(figures) if chosen.json else "\n".join(f"{name:15} {value}" for name, value in figures.items()))
    sys.stdout.flush()
    os._exit(0)  # the simulated run can't be stopped cleanly


if __name__ == "__main__":
    main()
