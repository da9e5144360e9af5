"""The coordinator's input: events. Each one is a fact, with the time at which it happened.

`at` is in seconds of the driver's monotonic clock; the coordinator has no clock. The ids in `worker`, `group` and
`ping` come from the coordinator's commands, so an unknown id is a bug. An event about something that has already ended
is called late; that is normal.

Events and commands have no slots: Python pickles and encodes objects with a `__dict__` much faster (3.10 to 3.13).
"""

from __future__ import annotations

import enum
from dataclasses import dataclass

from raylaunch.errors import SIGTERM, Ending
from raylaunch.options import RunSpec


@dataclass(kw_only=True)
class Event:
    """Base class of all events."""

    #: The time of the event. The creator of an event omits this field, and `DriverLoop.post` sets it.
    at: float = 0.0


@dataclass(kw_only=True)
class HoldRequested(Event):
    """The user entered a launcher, which reserves workers for later runs. Always the first event."""

    spec: RunSpec


@dataclass(kw_only=True)
class RunRequested(Event):
    """The user requested a run. Without a launcher this is the first event, and occurs once.

    A launcher's runs have the launcher's spec, except for `run_id` and `max_restarts`. If raylaunch has started Ray
    for this run, `ray_start_seconds` is the duration of that start, which counts as part of the run's time.
    """

    spec: RunSpec
    ray_start_seconds: float = 0.0


@dataclass(kw_only=True)
class BundlesPlaced(Event):
    """Ray has reserved a whole placement group. `nodes[i]` is the node id of bundle i."""

    group: int
    nodes: tuple[str, ...]


@dataclass(kw_only=True)
class BundlesLost(Event):
    """A whole placement group is gone: Ray refused it, or it was removed."""

    group: int
    reason: str


@dataclass(kw_only=True)
class WorkerStarted(Event):
    """A worker's process has started and reported its node. Its bundle is therefore placed."""

    worker: int
    node: str
    host: str
    pid: int
    #: Start time of the process in clock ticks after boot. Pid and start time identify a process uniquely.
    pid_started: int
    versions: dict[str, str]
    #: Indices or UUIDs of the GPUs that the worker's bundle has reserved. All slots of a bundle have the same list.
    devices: tuple[str, ...] = ()
    #: Those of `devices` that Ray has given to this worker's actor. Set only if the bundle has several slots with whole
    #: GPUs and `spares=0`: Ray then chooses for each new worker. Otherwise the slot's index determines its share.
    own_devices: tuple[str, ...] = ()
    #: The node's GPUs in the order of the mask with which its Ray was started, or () if there was none.
    device_order: tuple[str, ...] = ()
    #: The number of CPUs that the node's processes may use, whatever Ray was told. None: unknown.
    cpus: int | None = None


@dataclass(kw_only=True)
class WorkerReady(Event):
    """A worker is a warm spare: it has imported its modules, and its store listens on `port`."""

    worker: int
    port: int
    #: After `ImportEarly`: the fields of the rank's `Assignment` on which the imports depend. The spare can only be
    #: promoted with the same values. "run": only in the same run of a launcher.
    pinned: tuple[str, ...] = ()


@dataclass(kw_only=True)
class WorkerAnswered(Event):
    """A spare has answered the ping with the number `ping`."""

    worker: int
    ping: int


@dataclass(kw_only=True)
class WorkerJoined(Event):
    """A promoted worker has loaded train_fn and joined its generation's process group."""

    worker: int
    generation: int


@dataclass(kw_only=True)
class WorkerReturned(Event):
    """train_fn returned or called sys.exit(0). The worker still holds the return value.

    `left` is true if it returned early because of a notice.
    """

    worker: int
    generation: int
    left: bool = False


@dataclass(kw_only=True)
class ResultCollected(Event):
    """The driver has received a worker's return value."""

    worker: int
    generation: int


@dataclass(kw_only=True)
class WorkerFailed(Event):
    """A worker has reported its own failure. Its process is still alive. Generation 0: it had no rank yet."""

    worker: int
    generation: int
    ending: Ending


@dataclass(kw_only=True)
class WorkerLost(Event):
    """A worker's process has exited, or is no longer usable.

    The node's agent reports this. If the agent is lost, the driver does.
    """

    worker: int
    ending: Ending
    #: Whether the process was still alive when the agent killed it. None: unknown.
    killed: bool | None = None
    #: False: its process may still exist. A call to it has failed, or it has only begun to exit.
    certain: bool = True


@dataclass(kw_only=True)
class DomainsFound(Event):
    """The value of `topology_label` on each of these nodes; "": a node lacks it. Precedes other events about them."""

    domains: dict[str, str]


@dataclass(kw_only=True)
class NodeLost(Event):
    """Ray has declared a node dead."""

    node: str


@dataclass(kw_only=True)
class NodeUnreachable(Event):
    """A node's heartbeat is overdue, and connections to it have failed for `seconds`. Reported repeatedly."""

    node: str
    seconds: float
    #: Whether the host refuses the connection, which means that the node's raylet has exited.
    refused: bool = False


@dataclass(kw_only=True)
class NodeDraining(Event):
    """Ray is about to remove a node (preemption, scale-down). The node still works.

    `seconds` is the time until it terminates, or None if that is unknown.
    """

    node: str
    reason: str = ""
    seconds: float | None = None


@dataclass(kw_only=True)
class PreemptionAnnounced(Event):
    """The driver has received a preemption notice for the whole run."""

    reason: str


@dataclass(kw_only=True)
class NoticeIgnored(Event):
    """A rank has received a notice, but its program has never polled for notices."""

    generation: int
    #: `Notify.leaves` of that notice.
    leaves: bool = True


@dataclass(kw_only=True)
class OthersWaiting(Event):
    """Placement groups of other jobs or runs have started or stopped waiting for resources. `groups`: their names."""

    waiting: bool
    groups: tuple[str, ...] = ()


class Growth(str, enum.Enum):
    """How a cluster may grow."""

    NONE = "none"  # a local cluster that the driver has started
    BY_HAND = "by hand"  # nodes are started manually, and join one after another
    MANAGED = "managed"  # an autoscaler or operator adds or replaces nodes


@dataclass(kw_only=True)
class ClusterMeasured(Event):
    """The cluster's size was measured for the first time, or has changed."""

    nodes: int
    #: Whether the cluster's total resources could hold the minimum.
    enough: bool
    growth: Growth


@dataclass(kw_only=True)
class HeartbeatMissed(Event):
    """A worker has sent no heartbeat for `silent` seconds."""

    worker: int
    silent: float


@dataclass(kw_only=True)
class FirstStep(Event):
    """A rank has finished its first step, `ago` seconds before the event. At most one for each node and generation.

    That is a step of a torch optimizer, or one that the program has reported.
    """

    generation: int
    ago: float = 0.0


class StepSource(str, enum.Enum):
    """Where a step's number comes from. Only the program's own reports count as progress in decisions."""

    PROGRAM = "program"  # `between_steps` or `progress`
    OPTIMIZER = "optimizer"  # the state of an optimizer such as Adam, which is loaded with a checkpoint
    COUNT = "count"  # the optimizer's steps in this generation: it isn't known which step was loaded


@dataclass(frozen=True, order=True)
class StateReport:
    """What a rank's `raylaunch.State` has saved, and what that has cost in this generation."""

    #: The steps of the last committed snapshot and checkpoint; -1: none.
    snapshot: int = -1
    checkpoint: int = -1
    #: The seconds for which it has blocked training, and those of its loop, which include them.
    blocked: float = 0.0
    seconds: float = 0.0


@dataclass(kw_only=True)
class StepReached(Event):
    """Training has reached `step`. `total` is the planned number of steps, or 0."""

    step: int
    generation: int
    total: int = 0
    #: This generation's first step, and the seconds from that step to `step`.
    first: int = 0
    seconds: float = 0.0
    #: The step at which this generation began. None, in older journals: `first`.
    loaded: int | None = None
    source: StepSource = StepSource.PROGRAM
    #: None: the program has no `State`.
    saved: StateReport | None = None

    def is_beyond(self, other: StepReached) -> bool:
        """Return whether this replaces another report: by its generation, as the program's own, or by its step.

        At the same step, the one that has saved more does, and then that of the rank that was blocked for longer.
        """
        own, others = (
            (one.generation, one.source is StepSource.PROGRAM, one.step, one.saved or StateReport())
            for one in (self, other)
        )
        return own > others


@dataclass(kw_only=True)
class EarlierRanksRemain(Event):
    """A generation's commands can't start on a node, because earlier ranks there outlive SIGTERM."""

    generation: int
    host: str
    pids: tuple[int, ...]
    #: The time until they get SIGKILL.
    seconds: float


@dataclass(kw_only=True)
class StopRequested(Event):
    """The user or the driver has requested a graceful stop. A second request kills the workers."""

    reason: str
    #: The launcher's signal, which ranks that ignore notices get unchanged.
    signal: int = SIGTERM


@dataclass(kw_only=True)
class ReleaseRequested(Event):
    """The user left the launcher. Its groups are released, and its current run is stopped."""

    reason: str


@dataclass(kw_only=True)
class Tick(Event):
    """A `WakeAt` timer has expired, or there was no event for a minute."""
