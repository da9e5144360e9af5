"""The coordinator's output: commands. The driver loop executes them and makes no decisions.

The results of a command reach the coordinator as events.
"""

from __future__ import annotations

import enum
from collections.abc import Iterator
from dataclasses import dataclass, field, replace

from raylaunch.core.protocol.costs import Costs, Recovery
from raylaunch.errors import SIGTERM, Failure


@dataclass(frozen=True)
class Command:
    """Base class of all commands."""


@dataclass(frozen=True, kw_only=True)
class WorkersCommand(Command):
    """Base class of the commands that the driver passes on to the agents of `workers`."""

    workers: tuple[int, ...]


@dataclass(frozen=True, kw_only=True)
class RequestBundles(Command):
    """Request a placement group of `bundles` bundles from Ray. Response: `BundlesPlaced` or `BundlesLost`.

    `minimum`: the group is for the run's minimum, and Ray places all of its bundles or none. Otherwise it has one
    bundle for growth, which must not be placed on `avoid_nodes` (with workers_per_node, the nodes that the run uses).
    If `only_nodes` isn't empty, the bundle must be placed on one of them.
    """

    group: int
    bundles: int
    minimum: bool
    avoid_nodes: tuple[str, ...] = ()
    only_nodes: tuple[str, ...] = ()


@dataclass(frozen=True, kw_only=True)
class ReleaseBundles(Command):
    """Release placement groups, placed or pending. An earlier command has killed all of their workers."""

    groups: tuple[int, ...]


@dataclass(frozen=True)
class Process:
    """Identifies an operating-system process by pid and start time. A pid alone may be reused."""

    pid: int
    started: int


@dataclass(frozen=True, kw_only=True)
class StartWorker(Command):
    """Start a spare in a bundle. Responses: `WorkerStarted` and `WorkerReady`, or `WorkerFailed` or `WorkerLost`."""

    worker: int
    group: int
    bundle: int
    #: The bundle's node. "": the bundle was lost with its node, and Ray hasn't placed it again yet.
    node: str = ""
    #: Whether to run the user's health check before the worker counts as ready: a rank has failed in this slot.
    check: bool = False
    #: Earlier processes of the bundle that may still use its GPUs. They must exit before the health check.
    predecessors: tuple[Process, ...] = ()
    #: Whether the start is off the critical path: a generation is live, or a launcher is between runs.
    spare: bool = False
    #: The slot's rank and the world size in the live generation, or else as predicted for the next one. None and 0:
    #: unknown. Only for display: `Promote` has the real rank.
    rank: int | None = None
    world_size: int = 0


@dataclass(frozen=True, kw_only=True)
class ImportEarly(Command):
    """Have a ready spare import the libraries that the program of `rank` has imported (ADR 28).

    Responses: `WorkerReady` again, or `WorkerFailed` or `WorkerLost`.
    """

    worker: int
    rank: int
    generation: int


@dataclass(frozen=True, kw_only=True)
class PingWorkers(WorkersCommand):
    """Ping spares. Responses: `WorkerAnswered`."""

    ping: int


@dataclass(frozen=True)
class Assignment:
    """Everything that a spare needs to know to become a rank."""

    generation: int
    rank: int
    local_rank: int
    node_rank: int
    world_size: int
    local_world_size: int
    num_nodes: int
    master_addr: str
    master_port: int
    restart_count: int
    #: GPU indices of this node's workers in the order of their local ranks; one entry per GPU.
    devices: tuple[str, ...] = ()
    #: Positions in `devices` that belong to this rank.
    own_devices: tuple[int, ...] = ()
    #: Earlier processes of this slot that may still exist. They must exit before the rank allocates GPU memory.
    predecessors: tuple[Process, ...] = ()


@dataclass(frozen=True, kw_only=True)
class Promote(Command):
    """Promote the spares of one node to ranks.

    Responses for each: `WorkerJoined` and `WorkerReturned`, or a failure.
    """

    #: By local rank.
    workers: tuple[int, ...]
    #: The assignment of local rank 0. `assignments` derives the others.
    first: Assignment
    #: `Assignment.own_devices` and `Assignment.predecessors`, by local rank.
    own_devices: tuple[tuple[int, ...], ...]
    predecessors: tuple[tuple[Process, ...], ...]

    def assignments(self) -> Iterator[tuple[int, Assignment]]:
        """Iterate over the workers and their assignments."""
        return ((worker, self.assignment(local_rank)) for local_rank, worker in enumerate(self.workers))

    def assignment(self, local_rank: int) -> Assignment:
        """Return the assignment of one of the workers."""
        return replace(
            self.first,
            rank=self.first.rank + local_rank,
            local_rank=local_rank,
            own_devices=self.own_devices[local_rank],
            predecessors=self.predecessors[local_rank],
        )


@dataclass(frozen=True, kw_only=True)
class CollectResult(Command):
    """Fetch a worker's return value to the driver. Response: `ResultCollected`, or a failure."""

    worker: int
    generation: int


@dataclass(frozen=True, kw_only=True)
class Notify(WorkersCommand):
    """Send a notice to ranks. Responses: `NoticeIgnored`, or with `leaves` a `WorkerReturned` for each."""

    generation: int
    #: A sequence number, so that all ranks can agree on the newest notice.
    number: int
    reason: str
    #: Whether the ranks leave after saving a checkpoint. Otherwise they save one and continue.
    leaves: bool = False
    #: Seconds until a node terminates or the run is killed; None: unknown.
    seconds: float | None = None


@dataclass(frozen=True, kw_only=True)
class StopWorkers(WorkersCommand):
    """Send a signal to running workers. Their exits are reported as usual."""

    #: The grace period before SIGKILL.
    seconds: float
    signal: int = SIGTERM


@dataclass(frozen=True, kw_only=True)
class KillWorkers(WorkersCommand):
    """Kill workers asynchronously. Response: one `WorkerLost` for each, once it has exited.

    With `collect_errors`, each worker first gets a grace period to report its own error, which may be the root cause,
    and each rank that is in no collective is reported by `RankAbsent`.
    """

    collect_errors: bool = False


@dataclass(frozen=True, kw_only=True)
class WakeAt(Command):
    """Send a `Tick` at this time. A new `WakeAt` replaces the one before."""

    at: float


class Level(str, enum.Enum):
    """The log level of a message for the user."""

    INFO = "info"  # normal progress
    WARNING = "warning"  # a failure, a recovery, a long wait


@dataclass(frozen=True, kw_only=True)
class Log(Command):
    """Log a message for the user. With `shortage`, the driver appends the available and the missing resources."""

    text: str
    level: Level = Level.INFO
    shortage: bool = False


class Outcome(str, enum.Enum):
    """How a run ends."""

    SUCCEEDED = "succeeded"
    FAILED = "failed"
    NO_PROGRESS = "no_progress"  # too many consecutive generations have failed without a new highest step
    NO_ROOM = "no_room"  # the cluster had no room for the minimum within `timeouts.placement`
    STOPPED = "stopped"


@dataclass(frozen=True, kw_only=True)
class Finish(Command):
    """End the run. Earlier commands have killed its ranks.

    They have also killed its spares and released its groups, unless a launcher keeps them for its next run.
    """

    outcome: Outcome
    reason: str
    root_cause: Failure | None = None
    #: All failures of the incident, including the root cause.
    failures: tuple[Failure, ...] = ()
    #: The worker whose failure is the root cause: the driver looks up its exception. 0: none.
    culprit: int = 0
    #: The last generation's workers, by rank.
    workers: tuple[int, ...] = ()
    world_size: int = 0
    generation: int = 0
    restarts: int = 0
    recoveries: tuple[Recovery, ...] = ()
    costs: Costs = field(default_factory=Costs)
