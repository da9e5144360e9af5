"""The events, which are the coordinator's only input. Each event states a fact and the time at which it became known.

The driver and the node agents create events. The driver loop writes them to the journal and sends them to the
coordinator, which replies with commands (see `commands.py`). The names of the classes and fields are therefore part of
the journal's format.

The fields `worker` and `group` (a placement group) contain ids that the coordinator has assigned in earlier
commands, so an id that was never assigned indicates a bug. It is normal, however, for an event to be *late*, which
means that its worker, placement group or generation no longer exists.

Events and commands don't use `__slots__`, because Python 3.10 to 3.13 pickle and encode objects with a `__dict__` much
faster.
"""

from __future__ import annotations

import enum
from dataclasses import dataclass, field

from raylaunch._internal.core.protocol.commands import CleanupDirectory
from raylaunch._internal.failures.endings import Ending
from raylaunch._internal.failures.signals import SIGTERM
from raylaunch._internal.options.run_spec import RunSpec

#: A `SaveProgress` contains this step number if nothing has been saved.
NO_STEP = -1


@dataclass(kw_only=True)
class Event:
    """Base class of all events."""

    #: The time in seconds on the driver's monotonic clock, which is the coordinator's only source of time. The creator
    #: of an event omits this field, and `DriverLoop.post` sets it.
    at: float = 0.0


@dataclass(kw_only=True)
class RunRequested(Event):
    """The user requested a run. This is the first event, and it occurs once.

    If raylaunch has started Ray for this run, `ray_start_seconds` is the duration of that start, which counts as part
    of the run's time.
    """

    spec: RunSpec
    ray_start_seconds: float = 0.0
    #: A random number, from which the ranks' seeds are derived.
    seed: int = 0


@dataclass(kw_only=True)
class BundlesPlaced(Event):
    """Ray has reserved a whole placement group. `nodes[i]` is the node id of bundle i."""

    group: int
    nodes: tuple[str, ...]


@dataclass(kw_only=True)
class BundlesLost(Event):
    """Ray has rejected or removed a placement group."""

    group: int
    reason: str


@dataclass(kw_only=True)
class WorkerStarted(Event):
    """A worker's process has started and reported its node. This proves that Ray has placed its bundle."""

    worker: int
    node: str
    host: str
    pid: int
    #: The start time of the process, in clock ticks since boot. Together with the pid, it identifies the process.
    pid_started: int
    versions: dict[str, str]
    #: The indices or UUIDs of the GPUs that the worker's bundle has reserved. All workers in a bundle report this list.
    devices: tuple[str, ...] = ()
    #: The subset of `devices` that Ray has assigned to this worker's actor. Ray only makes this choice if `spares=0`
    #: and the bundle contains several slots with whole GPUs. Otherwise the field is empty, and the index of the
    #: worker's slot determines its GPUs.
    own_devices: tuple[str, ...] = ()
    #: The GPUs in the mask (CUDA_VISIBLE_DEVICES) with which Ray was started on the node. Empty if there was no mask.
    device_order: tuple[str, ...] = ()
    #: The number of CPUs that the operating system lets the node use, which may differ from the node's CPU resource in
    #: Ray. None if the number is unknown.
    cpus: int | None = None
    #: The position in the order of the ranks that the node's launcher has requested, or None for any position.
    node_rank: int | None = None
    #: The name of the node's host, for messages.
    hostname: str = ""
    #: A new run gives ranks to its nodes in the natural order of this text. See `env.node_sort_name`.
    sort_name: str = ""
    #: The user's choice for MASTER_ADDR, or "" if there is none, or if the node can't resolve that name.
    master_addr: str = ""
    #: Whether that address leads to the node's own host.
    has_master_addr: bool = False


@dataclass(kw_only=True)
class WorkerReady(Event):
    """A worker is ready for promotion: it has imported its modules, and its `TCPStore` is listening on `port`."""

    worker: int
    port: int
    #: After `ImportEarly`, the names of the `Assignment` fields on which the imported libraries depend. The spare can
    #: only be promoted if these fields keep their values.
    pinned: tuple[str, ...] = ()


@dataclass(kw_only=True)
class WorkerJoined(Event):
    """A promoted worker has loaded train_fn and joined its generation's process group."""

    worker: int
    generation: int


@dataclass(kw_only=True)
class WorkerReturned(Event):
    """`train_fn` has returned or called `sys.exit(0)`. The driver has yet to fetch the return value.

    `left` is true if this was a graceful exit in response to a notice, rather than the end of the training.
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
    """A worker has reported its own failure, and is still alive. `generation` is 0 if the worker was a spare."""

    worker: int
    generation: int
    ending: Ending


@dataclass(kw_only=True)
class WorkerLost(Event):
    """A worker's process has exited, or is no longer usable.

    The node's agent normally reports this event. If the agent itself is lost, the driver reports it.
    """

    worker: int
    ending: Ending
    #: Whether the process was still alive when the agent killed it, or None if that is unknown.
    killed: bool | None = None
    #: Whether the process is known to be gone. False if only a call to it has failed, or if it is still exiting.
    certain: bool = True


@dataclass(kw_only=True)
class NodesFound(Event):
    """The driver has looked up new nodes in Ray. This event precedes other events about the nodes."""

    #: The value of `topology_label` by node id. The value is "" if a node lacks the label.
    domains: dict[str, str]
    #: The names by which messages refer to the nodes, by node id. See `placement.node_names`.
    names: dict[str, str] = field(default_factory=dict)


@dataclass(kw_only=True)
class NodeLost(Event):
    """Ray has declared a node dead."""

    node: str


@dataclass(kw_only=True)
class NodeUnreachable(Event):
    """A node has not answered for `seconds`. This event repeats until the node answers again."""

    node: str
    seconds: float
    #: Whether the host refuses the connection, which means that the node's raylet has exited.
    refused: bool = False
    #: Whether the host accepts the connection, so that only the node's heartbeats are missing.
    accepted: bool = False


@dataclass(kw_only=True)
class NodesProbed(Event):
    """All nodes were probed after the end of a generation. `NodeUnreachable` has reported the nodes that failed."""

    generation: int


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
    """The whole run is about to be preempted: the driver has received SIGUSR1, or its node is being drained."""

    reason: str


@dataclass(kw_only=True)
class NoticeIgnored(Event):
    """A rank has received a notice, but its program has never polled for notices."""

    generation: int
    #: Whether the notice asked the rank to exit. See `Notify.leaves`.
    leaves: bool = True


@dataclass(kw_only=True)
class SaveChecked(Event):
    """After a request to exit, a rank can save, or no longer can. See `RankSteps.can_save`."""

    worker: int
    can_save: bool


@dataclass(frozen=True, kw_only=True)
class WaitingRequest:
    """A placement group, a task or an actor that could use the run's resources. `driver/demand.py` finds the fields."""

    #: A description for the user, which also identifies the request.
    name: str
    #: The run's growth groups without which the request would fit. If no such groups exist, these are the unused
    #: growth groups on the nodes for which the request waits.
    needed_groups: tuple[int, ...] = ()
    #: The number of other runs that could make room too, and that go first.
    turn: int = 0
    #: Whether the request comes from a run that could train if this run, which waits too, released all its workers.
    needs_all: bool = False
    #: Whether that run holds workers while it waits.
    holds_workers: bool = False
    #: Whether the request comes from a run that Ray has queued after this run, which waits too.
    is_younger: bool = False


@dataclass(kw_only=True)
class OthersWaiting(Event):
    """The requests that wait for resources of the kind that this run uses have changed."""

    #: Whether requests wait for all nodes on which the run could grow.
    waiting: bool
    requests: tuple[WaitingRequest, ...] = ()
    #: If `waiting` is false, the nodes for which requests wait.
    nodes: tuple[str, ...] = ()
    #: Whether this run waits too, and the bundles that it lacks would fit after all other jobs have ended.
    fits_later: bool = False
    #: Whether this run waits too, and another request fits into free resources that this run doesn't need. Ray 2.60
    #: places no new group while it is retrying the lost bundles of a group (ray#65970).
    stalls_others: bool = False


class Growth(str, enum.Enum):
    """How a cluster may grow."""

    NONE = "none"  # a local cluster that the driver has started
    BY_HAND = "by hand"  # nodes are started manually, and join one after another
    MANAGED = "managed"  # an autoscaler or operator adds or replaces nodes


@dataclass(kw_only=True)
class ClusterMeasured(Event):
    """The cluster's size was measured for the first time, or has changed."""

    #: The number of nodes that are alive, healthy and not excluded.
    nodes: int
    #: Whether the run's minimum size would fit on these nodes if they were idle.
    enough: bool
    growth: Growth
    #: Whether the run may lack resources even after all other jobs have ended, because it needs a draining node, or
    #: because its caller holds resources of the same kind.
    blocked: bool = False
    #: Whether any live node has a GPU.
    has_gpus: bool = True
    #: The ids of the nodes without which the minimum size wouldn't fit.
    essential_nodes: tuple[str, ...] = ()
    #: How many bundles would fit on these nodes, if known. The other fields refer to the minimum that the user has set.
    bundles: int | None = None


@dataclass(kw_only=True)
class HeartbeatMissed(Event):
    """A worker has sent no heartbeat for `silent` seconds."""

    worker: int
    silent: float


@dataclass(kw_only=True)
class MemoryExhausted(Event):
    """The kernel's OOM killer has killed a process on a node. The process may belong to another job."""

    node: str


@dataclass(kw_only=True)
class FirstStep(Event):
    """A rank finished its first step `ago` seconds before this event.

    The step may be an optimizer step, or a step that the program has reported. An agent sends this event at most once
    per generation.
    """

    generation: int
    ago: float = 0.0


class StepSource(str, enum.Enum):
    """The source of a step number. The coordinator's decisions only treat `PROGRAM` steps as progress."""

    #: The program has reported the number through `between_steps` or `progress`.
    PROGRAM = "program"
    #: The number was read from the state of an optimizer such as Adam, so it continues after a checkpoint is loaded.
    OPTIMIZER = "optimizer"
    #: The number counts the optimizer steps of this generation only, because the starting step is unknown.
    COUNT = "count"


@dataclass(frozen=True)
class SaveProgress:
    """The latest saves of a rank's `raylaunch.State`, and the time that saving has cost in this generation."""

    #: The steps of the last committed snapshot and of the last committed checkpoint.
    snapshot: int = NO_STEP
    checkpoint: int = NO_STEP
    #: The seconds for which saving has blocked the training loop.
    blocked: float = 0.0
    #: The total seconds spent in the training loop, including `blocked`.
    seconds: float = 0.0


@dataclass(kw_only=True)
class StepReached(Event):
    """Training has reached `step`. `total` is the planned number of steps, or 0 if that number is unknown."""

    step: int
    generation: int
    total: int = 0
    #: This generation's first step, and the seconds from that step to `step`.
    first: int = 0
    seconds: float = 0.0
    #: The step from which this generation resumed. Older journals lack the field, and `first` is used instead.
    loaded: int | None = None
    source: StepSource = StepSource.PROGRAM
    #: None if the program doesn't use `State`.
    saved: SaveProgress | None = None
    #: The number of loops that the rank has left behind. A new loop begins when the program reports a lower step.
    loop: int = 0
    #: Whether the program polls for notices, so that a planned change loses no steps.
    answers_notices: bool = False

    def is_beyond(self, previous: StepReached) -> bool:
        """Return whether this event supersedes another `StepReached` event.

        The criteria are, in order: a later generation, a step that the program itself has reported, a later loop, a
        higher step, a later checkpoint, a later snapshot, and a longer time blocked by saving.
        """
        return self._sort_key() > previous._sort_key()

    def _sort_key(self) -> tuple[float, ...]:
        is_counted_by_program = self.source is StepSource.PROGRAM
        saved = self.saved or SaveProgress()
        # The checkpoint precedes the snapshot, because State discards its snapshot after the final checkpoint.
        saves = (saved.checkpoint, saved.snapshot, saved.blocked, saved.seconds)
        return self.generation, is_counted_by_program, self.loop, self.step, *saves


class StateAction(str, enum.Enum):
    """The ways in which a program uses a `raylaunch.State`."""

    OPENED = "opened"  #: it has looked for a saved state
    BEGAN = "began"  #: it has entered the loop
    FELL_BACK = "fell_back"  #: it has entered a framework's loop that saves without State
    COMPLETED = "completed"  #: the latest loop has ended as the program intended
    RAISED = "raised"  #: a call of `train` or `fit` has raised an exception, which the program may catch
    REQUESTED_CLEANUP = "requested_cleanup"  #: it keeps checkpoints in this directory only until the run has succeeded
    PAUSED = "paused"  #: `State.pause` has written its checkpoint, and the ranks are exiting
    DIVERGED = "diverged"  #: State has found a NaN or an infinity, and is about to raise `NotFiniteError`
    NEEDS_FIXED_SIZE = "needs_fixed_size"  #: the training has proved unable to continue at another world size
    OUT_OF_GPU_MEMORY = "out_of_gpu_memory"  #: a step hasn't fitted, and the program allows a smaller micro-batch


def halved(micro_batch_size: int) -> int:
    """Return the limit that follows a size that hasn't fitted."""
    return (micro_batch_size + 1) // 2


@dataclass(kw_only=True)
class StateUsed(Event):
    """A rank has used a `raylaunch.State`. `path` is empty if that State has no path."""

    generation: int
    action: StateAction
    path: str = ""
    #: With DIVERGED, the first and the last step in which the NaN or the infinity may have arisen.
    first_suspect_step: int = 0
    last_suspect_step: int = 0
    #: A State without a path is identified by its position among the States of its process, counting from 1.
    number: int = 0
    #: With REQUESTED_CLEANUP, how many of the last components of `path` don't exist yet.
    missing_levels: int = 0
    #: With REQUESTED_CLEANUP, a regular expression for the names of the library's subdirectories.
    name_pattern: str = ""
    #: With NEEDS_FIXED_SIZE, the size that the training needs, or 0 for the size of this generation.
    world_size: int = 0
    #: With NEEDS_FIXED_SIZE, an explanation for the error of a run that waits for that size in vain.
    reason: str = ""
    #: With OUT_OF_GPU_MEMORY, the number of samples that a rank has taken at once.
    micro_batch_size: int = 0

    def cleanup_directory(self) -> CleanupDirectory:
        return CleanupDirectory(path=self.path, name_pattern=self.name_pattern, missing_levels=self.missing_levels)


@dataclass(frozen=True)
class Match:
    """A file or directory that matches the pattern of a `{latest:GLOB}` placeholder."""

    path: str
    #: The modification time in nanoseconds. For a directory, this is the time of its most recently modified file.
    changed: int


@dataclass(kw_only=True)
class LatestFound(Event):
    """Rank 0's worker has searched for the patterns in `RunSpec.latest`."""

    generation: int
    #: For each pattern, the newest few matches, with the newest first.
    matches: tuple[tuple[Match, ...], ...]


@dataclass(kw_only=True)
class CudaDelayed(Event):
    """CUDA can't start on a node yet. The agent keeps trying, and the node's workers aren't ready until it succeeds."""

    node: str
    #: The error and its remedy.
    problem: str
    #: The time until the agent gives up, and reports that the workers have failed.
    seconds: float


@dataclass(kw_only=True)
class EarlierRanksRemain(Event):
    """A generation's scripts can't start on a node, because earlier ranks there are still running after SIGTERM."""

    generation: int
    host: str
    pids: tuple[int, ...]
    #: The time until the earlier ranks receive SIGKILL.
    seconds: float


class StopSource(str, enum.Enum):
    """Where a request to stop comes from. `decisions/stopping.py` decides which requests interrupt a save."""

    CTRL_C = "ctrl_c"
    SIGNAL = "signal"  #: another signal to the driver; in a Ray job, the sender is usually `ray job stop`
    EXCEPTION = "exception"  #: an exception in the driver, for example from `on_report`
    COMMAND = "command"  #: `raylaunch stop`
    COMMAND_NOW = "command_now"  #: `raylaunch stop --now`
    PAUSE = "pause"  #: `State.pause`


@dataclass(kw_only=True)
class StopRequested(Event):
    """The user, the driver or the program has requested a stop."""

    reason: str
    #: The signal for ranks that don't poll for notices. `raylaunch run` forwards the signal that it has received.
    signal: int = SIGTERM
    source: StopSource = StopSource.CTRL_C


@dataclass(kw_only=True)
class Tick(Event):
    """A `WakeAt` timer has expired, or there was no event for a minute."""
