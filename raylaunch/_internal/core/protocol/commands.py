"""The commands, which are the coordinator's output. Each command is an action for the driver or for a node agent.

`driver/executor.py` executes the commands or forwards them to the agents. A command has no return value. Its result
reaches the coordinator later as an event (see `events.py`), and the docstrings below name these events.

Commands are written to the journal, so the names of the classes and fields are part of the journal's format.
"""

from __future__ import annotations

import enum
from collections.abc import Iterator
from dataclasses import dataclass, field, replace

from raylaunch._internal.failures.endings import Failure
from raylaunch._internal.failures.signals import SIGTERM
from raylaunch._result import Costs, Recovery


@dataclass(frozen=True)
class Command:
    """Base class of all commands."""


@dataclass(frozen=True, kw_only=True)
class WorkersCommand(Command):
    """Base class of the commands that the driver passes on to the agents of `workers`."""

    workers: tuple[int, ...]


@dataclass(frozen=True, kw_only=True)
class RequestBundles(Command):
    """Request a placement group from Ray. The result is `BundlesPlaced` or `BundlesLost`."""

    #: The id by which later commands and events refer to the placement group.
    group: int
    #: The number of bundles. Ray places either all of them or none.
    bundles: int
    #: Whether the placement group is for the run's minimum size. Otherwise it contains a single bundle for growth.
    minimum: bool
    #: Nodes on which the bundles must not be placed. With `workers_per_node`, this includes the nodes already in use.
    avoid_nodes: tuple[str, ...] = ()
    #: If this isn't empty, the bundles must be placed on these nodes.
    only_nodes: tuple[str, ...] = ()


@dataclass(frozen=True, kw_only=True)
class ReleaseBundles(Command):
    """Release placement groups, placed or pending. An earlier command has killed all of their workers."""

    groups: tuple[int, ...]


@dataclass(frozen=True)
class Process:
    """Identifies an operating-system process by pid and start time. A pid alone may be reused."""

    pid: int
    #: The start time, in clock ticks since boot.
    started: int


@dataclass(frozen=True, kw_only=True)
class StartWorker(Command):
    """Start a worker in a bundle.

    The result is `WorkerStarted` followed by `WorkerReady`. A failure results in `WorkerFailed` or `WorkerLost`.
    """

    worker: int
    group: int
    bundle: int
    #: The bundle's node. Empty if that node has died, and Ray hasn't placed the bundle again yet.
    node: str = ""
    #: Whether the worker must pass the user's health check to become ready. See `Slot.needs_health_check`.
    check: bool = False
    #: Earlier processes of the bundle that may still use its GPUs. They must exit before the health check.
    predecessors: tuple[Process, ...] = ()
    #: Whether the worker is started in advance, for example while a generation is running.
    #: False if a rendezvous needs the worker now.
    spare: bool = False
    #: The slot's rank and the world size, for display only. They come from the running generation or from a
    #: prediction, and keep their defaults if they are unknown. `Promote` assigns the actual values later.
    rank: int | None = None
    world_size: int = 0


@dataclass(frozen=True, kw_only=True)
class ImportEarly(Command):
    """Tell a ready spare to import the libraries that the given rank has imported (ADR 28).

    The result is a second `WorkerReady`. A failure results in `WorkerFailed` or `WorkerLost`.
    """

    worker: int
    rank: int
    generation: int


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
    #: The GPUs of all ranks on this node, ordered by local rank. Each GPU appears once.
    devices: tuple[str, ...] = ()
    #: Positions in `devices` that belong to this rank.
    own_devices: tuple[int, ...] = ()
    #: Whether the rank needs CUDA_VISIBLE_DEVICES to see exactly `devices`. The node's agent decides this.
    needs_mask: bool = True
    #: Earlier processes of this slot that may still exist. They must exit before the rank allocates GPU memory.
    predecessors: tuple[Process, ...] = ()
    #: Whether the program has raised an exception, and no later generation has made progress. `State` then writes the
    #: state that it loads as a checkpoint.
    follows_exception: bool = False
    #: Whether training may continue during that checkpoint, because the snapshots would survive the exception's return.
    may_save_in_background: bool = False
    #: After a NaN, `State` checks its tensors after every step, up to this step.
    last_suspect_step: int | None = None
    #: After a step has run out of GPU memory, the largest micro-batch that `State` may choose.
    micro_batch_limit: int | None = None
    #: Together with the rank, this number determines the initial state of the global random generators.
    seed: int | None = None
    #: See `coordinator/state_history.py`.
    state_paths: tuple[str, ...] = ()
    interrupted_path: str = ""
    #: The name of rank 0's host if `master_addr` is an IPv6 address that the user hasn't chosen. URLs need a name.
    master_hostname: str = ""


@dataclass(frozen=True, kw_only=True)
class Promote(Command):
    """Promote the spares of one node to ranks.

    For each worker, the result is `WorkerJoined` and eventually `WorkerReturned`, unless the worker fails.
    """

    #: The worker ids, ordered by local rank.
    workers: tuple[int, ...]
    #: The assignment of local rank 0. `assignments` derives the others.
    first: Assignment
    #: `Assignment.own_devices` and `Assignment.predecessors`, by local rank.
    own_devices: tuple[tuple[int, ...], ...]
    predecessors: tuple[tuple[Process, ...], ...]

    def assignments(self) -> Iterator[tuple[int, Assignment]]:
        return ((worker, self.assignment(local_rank)) for local_rank, worker in enumerate(self.workers))

    def assignment(self, local_rank: int) -> Assignment:
        return replace(
            self.first,
            rank=self.first.rank + local_rank,
            local_rank=local_rank,
            own_devices=self.own_devices[local_rank],
            predecessors=self.predecessors[local_rank],
        )


@dataclass(frozen=True, kw_only=True)
class FindLatest(WorkersCommand):
    """Search for the patterns in `RunSpec.latest`, in rank 0's worker.

    The agent responds with `LatestFound`, or reports that the worker has failed.
    """

    generation: int


@dataclass(frozen=True, kw_only=True)
class UseLatest(WorkersCommand):
    """Replace the placeholders in the command line with these paths, and start the ranks."""

    #: One path for each placeholder, or None if nothing matches the placeholder's pattern.
    paths: tuple[str | None, ...]


@dataclass(frozen=True, kw_only=True)
class CollectResult(Command):
    """Fetch a rank's return value to the driver. The result is `ResultCollected`, unless the worker fails."""

    worker: int
    generation: int


@dataclass(frozen=True, kw_only=True)
class Notify(WorkersCommand):
    """Send a notice, which asks ranks to save a checkpoint between two steps.

    If `leaves` is true, the result is a `WorkerReturned` from each rank. If the program doesn't poll for notices, the
    result is `NoticeIgnored`.
    """

    generation: int
    #: A sequence number, so that all ranks can agree on the newest notice.
    number: int
    reason: str
    #: Whether the ranks exit gracefully after saving. Otherwise they continue to train.
    leaves: bool = False
    #: Whether the run ends when the ranks have exited, so that no generation could load a snapshot.
    stops_run: bool = False
    #: Whether a signal other than Ctrl-C has caused that stop.
    is_terminating: bool = False
    #: The seconds until a node terminates or the run is killed, or None if the time is unknown.
    seconds: float | None = None


@dataclass(frozen=True, kw_only=True)
class StopWorkers(WorkersCommand):
    """Send a signal to running workers. Their exits are reported as usual."""

    #: The grace period before SIGKILL.
    seconds: float
    signal: int = SIGTERM


@dataclass(frozen=True, kw_only=True)
class KillWorkers(WorkersCommand):
    """Kill workers. The result is a `WorkerLost` for each worker, once it has exited.

    With `collect_errors`, each worker first has a short time to report a pending error, which may be the root cause. In
    addition, a `RankAbsent` event is sent for each rank that isn't waiting in a collective.
    """

    collect_errors: bool = False
    #: Whether a peer has failed. A script that waits for its peers can't save then, and loses its grace period.
    after_failure: bool = False
    #: How many seconds the workers keep running first, so that they can reach an exception that a peer has raised.
    delay: float = 0.0


@dataclass(frozen=True, kw_only=True)
class WakeAt(Command):
    """Post a `Tick` event at the given time. Each `WakeAt` cancels the previous timer."""

    at: float


class Level(str, enum.Enum):
    """The log level of a message for the user."""

    DEBUG = "debug"  # a message that repeats what the user has already seen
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
    NO_ROOM = "no_room"  # the cluster had no capacity for the minimum size within `timeouts.placement`
    STOPPED = "stopped"


@dataclass(frozen=True, kw_only=True, order=True)
class CleanupDirectory:
    """A directory of the user in which a library keeps temporary checkpoints. `StateUsed` describes the fields."""

    path: str
    name_pattern: str
    missing_levels: int


@dataclass(frozen=True, kw_only=True)
class Finish(Command):
    """Deliver the outcome of the run to the user.

    Earlier commands have already killed the ranks and the spares, and released the placement groups.
    """

    outcome: Outcome
    reason: str
    #: Whether the program itself has stopped the run, with `State.pause`.
    is_paused: bool = False
    #: Whether the remaining scripts are killed without their grace period, because the user has insisted on the stop.
    kills_at_once: bool = False
    root_cause: Failure | None = None
    #: All failures of the incident that ended the run. An incident groups the failures that share a root cause.
    failures: tuple[Failure, ...] = ()
    #: The id of the worker whose failure is the root cause, or 0 if there is none. The driver fetches its exception.
    culprit: int = 0
    #: The last generation's workers, by rank.
    workers: tuple[int, ...] = ()
    world_size: int = 0
    generation: int = 0
    restart_count: int = 0
    recoveries: tuple[Recovery, ...] = ()
    costs: Costs = field(default_factory=Costs)
    #: See `core/node/cleanup_directories.py`.
    directories_to_clean: tuple[CleanupDirectory, ...] = ()
