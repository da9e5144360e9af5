"""The services of the launcher for State, the integrations and `raylaunch.train`, besides the `Context`.

These packages import the launcher's machinery only through this module, so that the boundary is visible in one place
(ADR 37).

- `Client` shows messages, tells the run which paths are in use, and describes the earlier generations. It also lets
  State merge the all-reduce of `between_steps` into its own.
- `NodeMemory` is memory that outlives a rank.
- `CostMeter` publishes which steps have been saved, and at what cost.
- `ResumableShard` continues an epoch of Ray Data, and `CustomSplit` divides a dataset in another way.
- `new_group` and `wait_until` communicate and wait without misleading hang detection.
- `connect` and `draining_nodes` serve the trainer's controller, an actor that exists before the run.

The module also works outside a run, where there is no `NodeMemory`, and where announcements have no effect.
"""

from __future__ import annotations

import contextlib
import datetime as dt
import json
import os
import time
from collections.abc import Callable, Iterator, Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Any, BinaryIO, NamedTuple, cast

from raylaunch._context import get_context
from raylaunch._internal.core.protocol import agent_socket
from raylaunch._internal.core.protocol.control_page import ControlPage
from raylaunch._internal.core.protocol.events import StateAction, halved
from raylaunch._internal.core.rank import current
from raylaunch._internal.core.rank.current import STEPS_LIMIT
from raylaunch._internal.core.rank.progress import wait_until
from raylaunch._internal.core.rank.seeds import has_program_seed
from raylaunch._internal.core.rank.step_loop import AGREEMENT_GROUP, state_loop_listeners
from raylaunch._internal.core.system import env
from raylaunch._internal.core.system.cgroups import free_memory
from raylaunch._internal.core.system.descriptors import open_memory_file
from raylaunch._internal.core.system.import_hooks import when_imported
from raylaunch._internal.core.system.own_ray import import_ray
from raylaunch._internal.core.system.timer import calling_if_slow
from raylaunch._internal.failures.errors import ConfigError
from raylaunch._internal.options.checks import check_integer, refuse_other_accelerators, require_linux
from raylaunch._internal.options.run_options import Options
from raylaunch._internal.options.splits import CustomSplit, as_split
from raylaunch._internal.options.timeouts import DEFAULT_SAVE_SECONDS

if TYPE_CHECKING:
    from torch.distributed import ProcessGroup

#: The names that this module only passes on.
__all__ = [
    "STEPS_LIMIT",
    "CustomSplit",
    "StateAction",
    "as_split",
    "calling_if_slow",
    "check_integer",
    "free_memory",
    "halved",
    "has_program_seed",
    "wait_until",
    "when_imported",
]

#: The value that `CostMeter` takes instead of a step if there is no snapshot or checkpoint.
NOT_SAVED = -1
#: How long the node's agent may take to answer a request about memory, in seconds.
_MEMORY_TIMEOUT = 60.0


class Notice(NamedTuple):
    """A request to the ranks to save between two steps, and perhaps to exit. A newer notice replaces an older one."""

    number: int
    #: The time at which the nodes or processes will be terminated, in seconds since the epoch, if it is known.
    deadline: float | None
    should_exit: bool


class Client:
    """A rank's connection to the run. A client is cheap to create, and any thread may use it.

    Attributes:
        memory: The memory of this node, or None outside a run.
        node_directory: A directory for small files that the node's later ranks should find, or None outside a run.
            raylaunch keeps its own files there too, and deletes the directory when the node leaves the run.
        earlier_paths: The paths that earlier generations have passed to `announce`.
        interrupted_path: The path of a loop that an earlier generation began and didn't complete, or an empty string.
        follows_exception: Whether the program has raised an exception in an earlier generation, and training has made
            no progress since. If the exception occurs again, the run may fail and lose its `NodeMemory`. State
            therefore begins by writing a checkpoint of any state that exists only in memory.
        may_save_in_background: Whether training may continue while that checkpoint is written. This is true after
            the first exception without progress, provided that the run and its `NodeMemory` would survive a second
            occurrence. If false, wait for the checkpoint before training.
        last_suspect_step: If an earlier generation has found NaN or infinity and announced `DIVERGED`, the last step in
            which that value may have arisen. Otherwise None. State checks each step up to this step to find the
            exact origin.
        micro_batch_limit: After an announcement of `OUT_OF_GPU_MEMORY`, the largest micro-batch to try. Otherwise None.
        save_seconds: How long a stop waits for a save. Outside a run, this is the default of `timeouts.save`.
    """

    def __init__(self) -> None:
        self._context = get_context()
        control_page = self._context._control_page
        self.node_directory = None if control_page is None else control_page.parent
        self.memory = None if self.node_directory is None else NodeMemory(self.node_directory)
        self.earlier_paths = os.environ.get(env.STATE_PATHS, "").splitlines()
        self.interrupted_path = os.environ.get(env.INTERRUPTED_PATH, "")
        self.follows_exception = env.FOLLOWS_EXCEPTION in os.environ
        self.may_save_in_background = os.environ.get(env.FOLLOWS_EXCEPTION) == env.SAVE_IN_BACKGROUND
        suspect_step = os.environ.get(env.LAST_SUSPECT_STEP)
        self.last_suspect_step = None if suspect_step is None else int(suspect_step)
        self.micro_batch_limit = int(os.environ.get(env.MICRO_BATCH_LIMIT, "0")) or None
        self.save_seconds = float(os.environ.get("RAYLAUNCH_STOP_SECONDS", DEFAULT_SAVE_SECONDS))

    def is_stopping(self) -> bool:
        """Return whether this rank's latest notice ends the whole run. The other ranks may not have the notice yet."""
        loop = self._context._loop
        return loop is not None and bool(loop.page.stops_run)

    def is_asked_to_exit(self) -> bool:
        """Return whether this rank's latest notice asks for an exit, as for a stop or a planned change."""
        loop = self._context._loop
        return loop is not None and bool(loop.page.leaves)

    def is_terminating(self) -> bool:
        """Return whether a signal such as SIGTERM stops the run. Schedulers preempt a whole job in that way."""
        loop = self._context._loop
        return loop is not None and bool(loop.page.is_terminating)

    def peek_notice(self) -> Notice | None:
        """Return the latest notice of this generation, or None. A notice can reach the ranks at different steps.

        The call records that the program handles notices, so that the run gives the program time to save.
        """
        loop = self._context._loop
        if loop is None:
            return None
        loop.record_poll()
        page = loop.page
        if not page.notice:
            return None
        return Notice(number=page.notice, deadline=page.deadline or None, should_exit=bool(page.leaves))

    def acknowledge_exit(self) -> None:
        """Accept a notice's request to exit, so that the run doesn't mistake the exit for the end of the training."""
        loop = self._context._loop
        if loop is not None and loop.page.leaves:
            loop.page.left = 1

    def is_last_attempt(self) -> bool:
        """Return whether the run has used as many restarts as `max_restarts` allows."""
        return 0 <= self._context._max_restarts <= self._context.restart_count

    def has_saving_loop(self) -> bool:
        """Return whether State or an integration's fallback has begun a training loop in this rank.

        Such a loop saves the state when a `Notice` arrives, so other code needn't handle notices.
        """
        loop = self._context._loop
        return loop is not None and bool(loop.page.saves)

    def cast_vote(self, step: int) -> Sequence[int]:
        """Return a few 64-bit integers, which State adds to its own all-reduce. See `between_steps`."""
        context = self._context
        loop = context._loop
        return () if loop is None else loop.cast_vote(step, context.rank, context.world_size)

    def between_steps(self, step: int, total: int | None, *, save: Callable[[], Any], votes: Sequence[int]) -> bool:
        """Act like `Context.between_steps`, but start no all-reduce.

        `Context.between_steps` uses an all-reduce to make all ranks act on a notice at the same step. State has its
        own all-reduce in each step, and avoids this second collective. State appends the integers from `cast_vote` to
        its tensor, reduces the tensor with `ReduceOp.MAX`, and passes the reduced integers as `votes`.

        The votes may come from this step or the previous step. If `votes` is empty on all ranks, the call makes a
        blocking all-reduce instead.
        """
        return self._context._between_steps(step, total, save=save, carried=votes)

    def plain_shards(self) -> list[str]:
        """Return the names of this rank's dataset shards that would be read from the beginning after a restart.

        These are the shards from `Context.get_dataset_shard` that could be wrapped in a `ResumableShard`, but aren't.
        """
        shards = current.shards
        return [] if shards is None else sorted((shards.fetched.keys() & shards.resumable_names) - shards.claimed_names)

    def half_read_shards(self) -> list[str]:
        """Return the names of the `plain_shards` over which the program is in the middle of a loop."""
        return [name for name in self.plain_shards() if current.shards.is_within_epoch(name)]

    def show_message(self, text: str, *, topic: str | None = None) -> bool:
        """Show a message on the driver's console, and return whether the run has accepted the message.

        Args:
            text: The message.
            topic: The run shows only the first message on each topic, over all ranks and generations.
        """
        return _ask(self.node_directory, agent_socket.SHOW_MESSAGE, {"topic": topic or "", "text": text})

    def announce(self, action: StateAction, path: str = "", **details: int | str) -> None:
        """Tell the run how the program uses a path. All ranks should call this method.

        The run remembers the paths for later generations. It fails if a restarted program ends without having opened
        the `interrupted_path` again, because that program has probably begun anew under another path.

        When a loop begins, the run warns if `path` is a directory that the driver can't see. Rank 0 waits for that
        check, which takes a few seconds if it fails.

        Args:
            action: What the program has done. A plain loop announces `OPENED`, `BEGAN` and `COMPLETED`, in this order.
                After `NEEDS_FIXED_SIZE`, the run keeps its present world size. If `details` has another `world_size`
                that the run allows, the run ends this generation, and keeps that size instead. If that size doesn't
                become available, the run's error quotes the `reason` in `details`. After `OUT_OF_GPU_MEMORY`, the run
                restarts with half of the `micro_batch_size` in `details`.
            path: The absolute path or URL of the checkpoints. The journal records it, so remove any password.
            details: Keyword arguments that depend on the action. If the state has no path, pass `number` to identify
                the state: 1 for the first state that the process creates, and so on. With `DIVERGED`, pass
                `first_suspect_step` and `last_suspect_step`, the range of steps in which the NaN or infinity may have
                arisen. With `REQUESTED_CLEANUP`, pass the regular expression `name_pattern`. When the run succeeds, it
                deletes the subdirectories of `path` whose names begin with `_raylaunch` and match that expression. Also
                pass `missing_levels`, the number of trailing components of `path` that don't exist yet. The run removes
                these directories too if they are empty.

        Raises:
            ConnectionError: `PAUSED` wasn't delivered, so the run would mistake the pause for its completion.
        """
        for listener in state_loop_listeners:
            listener(action is StateAction.BEGAN)
        loop = self._context._loop
        if loop is not None and action in (StateAction.COMPLETED, StateAction.RAISED, StateAction.PAUSED):
            # The loop has ended, so a stop has no save to wait for until another loop begins.
            loop.expect_save(is_expected=False)
            loop.has_storage = True
            loop.page.optimizer_steps_at_loop_end = loop.page.optimizer_steps

        # Every rank announces these actions, so that the coordinator learns of them before the exit of any rank.
        last_actions = (StateAction.PAUSED, StateAction.DIVERGED, StateAction.OUT_OF_GPU_MEMORY)
        precedes_exit = action in last_actions or "world_size" in details
        if self.node_directory is None or (self._context.rank > 0 and not precedes_exit):
            return
        fields = {"generation": self._context.generation, "action": action, "path": path, **details}
        is_delivered = _ask(self.node_directory, agent_socket.STATE_USED, fields)
        if action is StateAction.PAUSED and not is_delivered:
            raise ConnectionError("the state is saved, but the node's agent hasn't confirmed the pause")

        begins_loop = action in (StateAction.BEGAN, StateAction.FELL_BACK)
        if is_delivered and begins_loop and os.path.isabs(path):  # A URL doesn't depend on a node.
            self.is_unshared(path)  # The driver shows the warning.

    def is_unshared(self, path: str) -> bool:
        """Have the driver look for a file in this node's directory `path`, and return whether it has seen none."""
        wait_until(lambda: not _ask(self.node_directory, agent_socket.CHECK_PATH, path), agent_socket.MESSAGE_TIMEOUT)
        return _ask(self.node_directory, agent_socket.IS_PATH_UNSHARED, path)


class NodeMemory:
    """Files in a node's memory that outlive the ranks, until the node leaves the run. See `Client.memory`.

    All ranks of a node share these files, in all generations. A replaced rank may still be running, so a name should
    contain the generation of its writer. Names have no slash. Compare a file's size with
    `free_memory` before you fill the file.
    """

    def __init__(self, directory: Path) -> None:
        self._directory = directory

    def create_file(self, label: str = "raylaunch-file") -> BinaryIO:
        """Return a new, empty file in memory. The file ends with this process unless it is passed to `keep`.

        Linux shows the label in /proc, for each process that has the file open or mapped.
        """
        return open(open_memory_file(label), "r+b")

    def keep(self, name: str, descriptor: int) -> bool:
        """Keep an open file under a name, and return whether that has succeeded.

        An earlier file with that name is dropped even if the call fails. To replace a file safely, keep the new file
        under another name, and then drop the old file.
        """
        path = f"/proc/{os.getpid()}/fd/{descriptor}"
        return _ask(self._directory, agent_socket.KEEP_SNAPSHOT, [name, path], _MEMORY_TIMEOUT)

    def path(self, name: str) -> Path:
        """Return the path through which a kept file can be opened."""
        return self._directory / agent_socket.SNAPSHOTS / name

    def find(self, pattern: str) -> list[Path]:
        """Return the sorted paths of the kept files whose names match a glob pattern."""
        return sorted((self._directory / agent_socket.SNAPSHOTS).glob(pattern))

    def drop(self, names: Sequence[str]) -> None:
        """Stop keeping files. The memory of a file is freed once no process has the file open or mapped."""
        _ask(self._directory, agent_socket.DROP_SNAPSHOTS, list(names), _MEMORY_TIMEOUT)

    def set_up_exceeds(self, free_bytes: float) -> bool:
        """Return whether the peak memory use of the node's ranks exceeds their current use by more than `free_bytes`.

        A program may need the most memory during its setup, for example when it builds a model on the CPU and then
        moves the model to the GPU. A restart repeats the setup while the kept files still occupy memory. Before you
        fill a file, pass the number of bytes that would remain free. If the result is True, a restart could run out of
        memory.
        """
        return _ask(self._directory, agent_socket.PEAK_EXCEEDS, free_bytes, _MEMORY_TIMEOUT)


class ResumableShard:
    """A shard of Ray Data whose epoch can continue without the rows that have been trained.

    Args:
        iterator: The result of `Context.get_dataset_shard`.
        id_column: The name of a column with a different integer in each row.

    Attributes:
        name: The name of the dataset.

    Raises:
        ConfigError: `iterator` isn't this rank's shard of a dataset that the run splits evenly.
    """

    def __init__(self, iterator: Any, *, id_column: str) -> None:
        fetched = {} if current.shards is None else current.shards.fetched
        names = [name for name, shard in fetched.items() if shard is iterator]
        if not names or names[0] not in current.shards.resumable_names:
            raise ConfigError(
                f"id_column needs the result of get_dataset_shard, but this {type(iterator).__name__} isn't a shard of"
                " an evenly split dataset. Pass the dataset to the run or the trainer in `datasets`. A trainer must"
                " split the dataset with DataConfig's own `configure`"
            )
        self.iterator = iterator
        self.id_column = id_column
        self.name: str = names[0]
        current.shards.claimed_names.add(self.name)
        current.shards.ask_splitter("claim", self.name)

    def omit(self, ids: bytes) -> str:
        """Divide the dataset among the ranks again, leaving out some rows, and return a key for this new split.

        The argument is a serialized `pyroaring.BitMap64` with the ids of the rows to leave out. The bitmap holds
        unsigned integers, so store a negative id as `id + 2**64`. One rank calls this method, and sends the key to the
        other ranks. Each rank then passes the key to `remainder`.
        """
        return str(current.shards.ask_splitter("omit", self.name, self.id_column, ids))

    def remainder(self, key: str) -> Any:
        """Return this rank's `ray.data.DataIterator` of a split that `omit` has made. Iterate over it only once."""
        return current.shards.ask_splitter("remainder", key, get_context().rank)

    def omitted_count(self, key: str) -> int:
        """Return the number of rows that the split with this key has left out so far.

        If the result exceeds the number of ids that were passed to `omit`, the dataset contains duplicate ids. If it
        is lower at the end of the split, some of these ids are no longer in the dataset. Any thread may call this
        method.
        """
        return int(current.shards.ask_splitter("omitted_count", key))

    def id_problem(self) -> str:
        """Describe how a pair `(dataset, function)` fails to keep the ids of a few rows, or return an empty text."""
        return str(current.shards.ask_splitter("id_problem", self.name, self.id_column))

    def id_type(self) -> Any:
        """Return the type of the id column, or None if the column is missing. Ray Data may have to read a block."""
        return current.shards.ask_splitter("column_types", self.name).get(self.id_column)


class CostMeter:
    """Publishes the step of the last snapshot, the step of the last checkpoint, and the time spent on saving.

    `raylaunch status` shows these values. A snapshot is a copy in `NodeMemory`, and a checkpoint is a copy in storage.
    The methods only write to shared memory, so State can call them in every step.
    """

    def __init__(self) -> None:
        self._loop = get_context()._loop
        self._page = ControlPage() if self._loop is None else self._loop.page
        self._snapshot_step = NOT_SAVED
        self._checkpoint_step = NOT_SAVED
        self._last_step_ended_at = 0.0
        #: How long saving has blocked training since the last step ended.
        self._blocked_seconds = 0.0

    def __reduce__(self) -> tuple[Any, ...]:
        """Let a child process open the control page itself, because the agent can't read a copy of the page."""
        values = {name: value for name, value in vars(self).items() if name not in ("_loop", "_page")}
        return type(self), (), values

    def begin(self, step: int, total: int | None, *, has_storage: bool) -> None:
        """Record that a loop starts at `step`, and whether the loop writes checkpoints."""
        # The page may still show the last snapshot and checkpoint of an earlier meter in this process.
        self._page.snapshot = self._snapshot_step
        self._page.checkpoint = self._checkpoint_step
        self._page.saves = 1  # This flag tells the agent that the page contains statistics about saving.
        self._last_step_ended_at = time.monotonic()
        self._blocked_seconds = 0.0
        if self._loop is not None and self._loop.is_rank_process:
            self._loop.loaded(step, total)
            self._loop.has_storage = has_storage
            self._loop.expect_save(is_expected=True)

    def record_snapshot(self, step: int) -> None:
        """Record the step of the last committed snapshot, or `NOT_SAVED`."""
        self._snapshot_step = step
        self._page.snapshot = step

    def record_checkpoint(self, step: int) -> None:
        """Record the step of the last committed checkpoint, or `NOT_SAVED`."""
        self._checkpoint_step = step
        self._page.checkpoint = step

    def describe_saved_steps(self) -> str:
        """Return a sentence that says from which step training would continue."""
        checkpoint = "step 0" if self._checkpoint_step == NOT_SAVED else f"step {self._checkpoint_step}"
        if self._snapshot_step > self._checkpoint_step:
            return (
                f"A restart would continue from the snapshot of step {self._snapshot_step} if its nodes remain, and"
                f" a new run from {checkpoint}"
            )
        return f"A restart or a new run would continue from {checkpoint}"

    def record_checkpoint_duration(self, seconds: float) -> None:
        """Record how long a checkpoint took to write, so that raylaunch can warn if a stop would allow less time."""
        if self._loop is not None:
            self._loop.stop_warning.checkpoint_seconds = seconds

    @contextlib.contextmanager
    def blocking(self) -> Iterator[None]:
        """Count the time in the `with` block as blocked training. The time is published when the next step ends."""
        started_at = time.monotonic()
        yield
        self._blocked_seconds += time.monotonic() - started_at

    @contextlib.contextmanager
    def writing(self) -> Iterator[None]:
        """Mark the `with` block as writing a checkpoint.

        Ranks that wait for slow storage can appear hung. If the run is stopped during this block, raylaunch waits for
        the write instead of treating the ranks as hung.

        The block may run in a background thread, but a rank's blocks must not overlap.
        """
        self._page.is_writing = True
        try:
            yield
        finally:
            self._page.is_writing = False

    def record_step(self) -> None:
        """Record that a step has ended."""
        now = time.monotonic()
        self._page.loop_seconds += now - self._last_step_ended_at
        self._page.blocked += self._blocked_seconds
        self._last_step_ended_at = now
        self._blocked_seconds = 0.0


def world_sizes() -> Sequence[int]:
    """Return the world sizes that this run can have, in ascending order. The result may be a very long `range`."""
    context = get_context()
    return context._world_sizes or (context.world_size,)


def can_resize() -> bool:
    return len(world_sizes()) > 1


def new_group(timeout: float) -> ProcessGroup:
    """Create a gloo process group of all ranks for State's own collectives. All ranks must call this function.

    Hang detection derives its limit from the timeouts of the program's process groups, and ignores this group's
    `timeout`, which is in seconds.
    """
    import torch.distributed as dist

    group = dist.new_group(backend="gloo", timeout=dt.timedelta(seconds=timeout), group_desc=AGREEMENT_GROUP)
    return cast("ProcessGroup", group)


def connect(**options: Any) -> None:
    """Connect the driver to Ray as `raylaunch.run` would, and start a local Ray instance if there is no cluster.

    Ray's own functions would otherwise start an instance with Ray's defaults. An existing connection is kept.

    Args:
        options: The keyword arguments for `raylaunch.run`, except `run_id`. They determine the size of a new instance.

    Raises:
        ConfigError: An option is invalid, or the system isn't Linux.
        ConnectionError: The cluster doesn't answer, or Ray can't start.
    """
    require_linux()
    checked_options = Options(**options)
    refuse_other_accelerators(checked_options.resources_per_worker)
    import_ray()
    from raylaunch._internal.core.driver import connection

    connection.connect(checked_options)


def draining_nodes() -> set[str]:
    """Return the ids of the nodes that Ray is draining, as before a preemption. The caller must be connected to Ray."""
    from raylaunch._internal.private_apis import ray_private

    return set(ray_private.draining_nodes())


def _ask(directory: Path | None, request: str, value: object, timeout: float = agent_socket.MESSAGE_TIMEOUT) -> bool:
    """Send a request to the node's agent, and return the reply. Return False outside a run, or after an error."""
    return directory is not None and agent_socket.ask_agent(str(directory), f"{request} {json.dumps(value)}", timeout)
