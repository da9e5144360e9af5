"""Drives the coordinator by hand: tests send events and read commands, without a cluster or a clock.

`Scenario` plays the driver loop: it remembers where each worker is and what was requested. Nothing happens by itself.
After every event the invariants and the witness are checked.
"""

from __future__ import annotations

from dataclasses import replace
from typing import Any, TypeVar

from raylaunch._internal.core.coordinator.decisions.spares import SECONDS_AFTER_FIRST_STEP, SECONDS_WITHOUT_STEPS
from raylaunch._internal.core.coordinator.machine import Coordinator, Decision
from raylaunch._internal.core.coordinator.restart_policy import decide
from raylaunch._internal.core.coordinator.state import Phase
from raylaunch._internal.core.protocol import commands as c
from raylaunch._internal.core.protocol import events as e
from raylaunch._internal.failures.causes import Cause
from raylaunch._internal.failures.endings import Ending, EndKind
from raylaunch._internal.options.timeouts import StopLimits, Timeouts
from tests.helpers.specs import make_event, make_spec
from tests.simulator.invariants import check
from tests.simulator.witness import Witness

C = TypeVar("C", bound=c.Command)

SIGKILL = Ending(EndKind.SIGNALED, signal=9)
SIGABRT = Ending(EndKind.SIGNALED, signal=6)
KILLED = Ending(EndKind.KILLED)
OUT_OF_MEMORY = Ending(EndKind.NODE_OUT_OF_MEMORY)
NODE_LOST = Ending(EndKind.NODE_LOST)
CLOSED = Ending(EndKind.RAISED, error_type="RuntimeError", message="Connection closed by peer", _cause=Cause.LOST_PEER)
RAISED = Ending(EndKind.RAISED, error_type="ValueError", message="no such column")
FATAL = Ending(EndKind.RAISED, error_type="KeyError", message="'model'", _cause=Cause.NO_RESTART)


def nan(finite_step: int, step: int, cause: Cause = Cause.DIVERGENCE) -> tuple[dict[str, Any], Ending]:
    """Return the steps that State reports for a NaN, and the rank's failure."""
    steps = {"first_suspect_step": finite_step, "last_suspect_step": max(0, step - 1)}
    return steps, Ending(EndKind.RAISED, _cause=cause)


def is_fatal(ending: Ending) -> bool:
    """Return whether a rank's failure ends a new run, whatever `max_restarts` is."""
    return bool(decide(ending._cause, is_spare=False, is_first_start=True).end_reason)


class Scenario:
    """One run. Times are seconds since the first event."""

    def __init__(self, num_workers: int | tuple[int, int] = 2, **spec: Any) -> None:
        timeouts = Timeouts(**{"last_call": 2.0, "min_generation_age": 10.0, **spec.pop("timeouts", {})})
        self.coordinator = Coordinator()
        self.witness = Witness()
        self.now = 0.0
        self.decisions: list[Decision] = []
        self.since = 0  # the first decision that `new` looks at
        self.wake: float | None = None
        #: (group, bundle) -> node.
        self.where: dict[tuple[int, int], str] = {}
        self.starts: dict[int, c.StartWorker] = {}
        self.started: set[int] = set()
        self.ready: set[int] = set()
        self.devices: dict[tuple[int, int], tuple[str, ...]] = {}
        #: The number of CPUs that each node reports. The default of two per slot lets spares start late but together.
        self.cpus: int | None = spec.pop("cpus", None)
        ray_start_seconds = spec.pop("ray_start_seconds", 0.0)
        versions, latest = spec.pop("versions", {}), spec.pop("latest", ())
        job_stop_seconds = spec.pop("job_stop_seconds", None)
        has_own_ray = spec.pop("has_own_ray", False)
        runs_script = spec.pop("runs_script", False)
        self.spec = make_spec(num_workers=num_workers, timeouts=timeouts, **{"run_id": "scenario", **spec})
        self.spec = replace(
            self.spec,
            versions=versions,
            latest=latest,
            stop_limits=StopLimits.resolve(timeouts, job_seconds=job_stop_seconds),
            has_own_ray=has_own_ray,
            has_long_ray_limits=has_own_ray,
            runs_script=runs_script,
        )
        #: Whether the program asks for notices. The driver answers for one that doesn't.
        self.asks = False
        #: The nodes whose raylet has exited. A probe reports these nodes.
        self.refusing: set[str] = set()
        #: If this is false, the test calls `probe` itself.
        self.probes_at_once = True
        self.send(e.RunRequested, self.spec, ray_start_seconds=ray_start_seconds)

    # -- events ------------------------------------------------------------------------------------------------------

    def send(self, event: type[e.Event], *args: Any, after: float = 0.0, **fields: Any) -> Decision:
        """Send one event, `after` seconds after the one before."""
        self.now += after
        fact = make_event(event, self.now, *args, **fields)
        decision = self.coordinator.handle(fact)
        self.decisions.append(decision)
        for command in decision.commands:
            if isinstance(command, c.StartWorker):
                self.starts[command.worker] = command
            elif isinstance(command, c.WakeAt):
                self.wake = command.at
        self.witness.observe(fact, decision, has_plan=self.coordinator.generation.plan is not None)
        check(self.coordinator, self.witness.overdue_nodes)
        if not self.asks and any(isinstance(x, c.Notify) for x in decision.commands):
            return self.send(e.NoticeIgnored, self.generation)
        if self.probes_at_once and self.coordinator.awaits_probe and decision.before is not Phase.RENDEZVOUS:
            self.probe()
        return decision

    def probe(self) -> None:
        """Answer the request for a probe of all nodes, as the coordinator's actor does."""
        for node in sorted(self.refusing):
            self.send(e.NodeUnreachable, node, 0.0, refused=True)
        self.send(e.NodesProbed, self.generation)

    def wait(self, seconds: float) -> None:
        """Let time pass, and wake the coordinator when it has asked for that."""
        until = self.now + seconds
        for _ in range(1000):
            if self.wake is None or self.wake > until:
                break
            self.now, self.wake = max(self.now, self.wake) + 1e-6, None  # no timer is exact
            self.send(e.Tick)
        else:
            raise AssertionError("the coordinator wakes itself for ever")
        self.now = max(self.now, until)

    def place(self, group: int, *nodes: str) -> Decision:
        """Place a group, as Ray does."""
        for index, node in enumerate(nodes):
            self.where[group, index] = node
        return self.send(e.BundlesPlaced, group, nodes)

    def move(self, group: int, bundle: int, node: str) -> None:
        """Place a lost bundle on another node, as Ray does: the workers queued in it can start there."""
        self.where[group, bundle] = node

    def start(self, *workers: int, get_ready: bool = True) -> Decision:
        """Start these workers, or all that are due, and make them ready."""
        for worker in workers or self.due():
            command = self.starts[worker]
            place = (command.group, command.bundle)
            node, devices = self.where[place], self.devices.get(place, ())
            slot_count = list(self.where.values()).count(node) * self.spec.bounds.unit
            cpus = self.cpus or 2 * slot_count
            self.send(e.WorkerStarted, worker, node, f"host-{node}", 1000 + worker, 7, {}, devices, cpus=cpus)
            self.started.add(worker)
        if get_ready:
            self.get_ready(*workers)
        return self.decisions[-1]

    def get_ready(self, *workers: int) -> None:
        """Make these workers, or all that have started, warm spares."""
        for worker in workers or sorted(self.started - self.ready):
            if not self._ended(worker):
                self.send(e.WorkerReady, worker, 20_000 + worker)
            self.ready.add(worker)

    def due(self) -> list[int]:
        """Return the workers that have been requested and have not started, and whose bundle is placed."""
        waiting = [w for w in self.starts if w not in self.started and not self._ended(w)]
        return [w for w in waiting if (self.starts[w].group, self.starts[w].bundle) in self.where]

    def _ended(self, worker: int) -> bool:
        seen = self.witness.workers[worker]
        return seen.killed or seen.lost

    def join(self) -> Decision:
        """Let all ranks of the newest generation join."""
        for rank in range(self.coordinator.generation.world_size):
            self.send(e.WorkerJoined, self.rank(rank), self.generation)
        return self.decisions[-1]

    def run(self, *nodes: str) -> Scenario:
        """Go on until the first generation is running, with the minimum on these nodes."""
        self.place(1, *nodes)
        self.start()
        if self.phase is Phase.RENDEZVOUS:
            self.wait(self.spec.timeouts.last_call + 1)
        self.join()
        assert self.phase is Phase.RUNNING
        self.mark()
        return self

    def wait_for_spares(self) -> None:
        """Let time pass until the coordinator starts the spares of the running generation."""
        has_stepped = self.coordinator.generation.first_step_at is not None
        self.wait((SECONDS_AFTER_FIRST_STEP if has_stepped else SECONDS_WITHOUT_STEPS) + 0.1)

    def warm(self) -> Scenario:
        """Make the spares for the next failure ready."""
        self.wait_for_spares()
        self.start()
        self.mark()
        return self

    def succeed(self) -> c.Finish:
        """Let every rank return."""
        for rank in range(self.coordinator.generation.world_size):
            worker, generation = self.rank(rank), self.generation
            self.send(e.WorkerReturned, worker, generation)
            self.send(e.ResultCollected, worker, generation)
        return self.finish

    def lose(self, worker: int, ending: Ending = SIGKILL, after: float = 0.0) -> Decision:
        """Report that a worker's process is gone, or can't be reached."""
        return self.send(e.WorkerLost, worker, ending, after=after)

    def fail(self, rank: int, ending: Ending = RAISED, after: float = 0.0) -> Decision:
        """Report how a rank of the newest generation failed."""
        return self.send(e.WorkerFailed, self.rank(rank), self.generation, ending, after=after)

    # -- results -----------------------------------------------------------------------------------------------------

    @property
    def phase(self) -> Phase:
        return self.coordinator.phase

    @property
    def generation(self) -> int:
        return self.coordinator.generation.number

    @property
    def finish(self) -> c.Finish:
        """The end of the run."""
        (finish,) = self.all(c.Finish)
        return finish

    def mark(self) -> None:
        """Make `new` start here."""
        self.since = len(self.decisions)

    def all(self, kind: type[C]) -> list[C]:
        """Return every command of a kind so far."""
        return [x for decision in self.decisions for x in decision.commands if isinstance(x, kind)]

    def new(self, kind: type[C]) -> list[C]:
        """Return the commands of a kind since the last `mark`."""
        return [x for decision in self.decisions[self.since :] for x in decision.commands if isinstance(x, kind)]

    def killed(self) -> set[int]:
        """Return the workers killed since the last `mark`."""
        return {worker for command in self.new(c.KillWorkers) for worker in command.workers}

    def logged(self) -> str:
        """Return all messages to the user."""
        return "\n".join(command.text for command in self.all(c.Log))

    def rank(self, rank: int) -> int:
        """Return the worker that holds a rank of the newest generation."""
        return self.witness.members[rank]

    def ranks(self) -> list[tuple[str, int, int, int]]:
        """Return (node, local rank, local world size, node rank) of each rank of the newest generation."""
        found = []
        for rank in sorted(self.witness.members):
            seen = self.witness.workers[self.witness.members[rank]]
            assert seen.promoted is not None
            a = seen.promoted
            found.append((seen.node, a.local_rank, a.local_world_size, a.node_rank))
        return found

    def assignment(self, rank: int) -> c.Assignment:
        """Return the assignment of a rank of the newest generation."""
        promoted = self.witness.workers[self.rank(rank)].promoted
        assert promoted is not None
        return promoted

    def spare_of(self, rank: int) -> int:
        """Return the newest worker in the bundle of a rank that isn't the rank itself."""
        seen = self.witness.workers[self.rank(rank)]
        place = (seen.group, seen.bundle)
        return max(w for w, s in self.starts.items() if (s.group, s.bundle) == place and w != self.rank(rank))


def in_phase(phase: Phase) -> Scenario:
    """Return a run that is in a given phase."""
    if phase is Phase.RENDEZVOUS:
        return Scenario(2)
    if phase is Phase.FORMING:
        scenario = Scenario(2)
        scenario.place(1, "a", "b")
        scenario.start()
        return scenario
    scenario = Scenario(2, max_restarts=0 if phase is Phase.SETTLING else 3).run("a", "b")
    if phase is Phase.SETTLING:
        scenario.fail(0, CLOSED)
    elif phase is Phase.STOPPING:
        scenario.send(e.StopRequested, "enough")
    elif phase is Phase.DONE:
        scenario.succeed()
    assert scenario.phase is phase
    return scenario
