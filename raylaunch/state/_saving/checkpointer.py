"""Writes the checkpoints of a `State` in a background thread, one at a time, when `saver.py` asks for them.

The thread has its own copy of the tensors and its own process group, so snapshots continue while a slow checkpoint is
being written. If there isn't enough memory for that copy, training waits for the checkpoint. A large regular
checkpoint that has no snapshot to copy from is postponed once, while the thread prepares that memory.

No later checkpoint makes up for a permanent one, or for the last one of a generation, so an outage repeats these.
"""

from __future__ import annotations

import contextlib
import functools
import time
from collections.abc import Callable
from typing import TYPE_CHECKING

import torch

from raylaunch._client import NOT_SAVED, Client, CostMeter, wait_until
from raylaunch._deadlines import Deadline
from raylaunch._internal.failures.errors import CheckpointError, NotFiniteError, StateError
from raylaunch.state._entries.captured import CapturedState
from raylaunch.state._entries.tensors import Chunk
from raylaunch.state._format import Position
from raylaunch.state._run.messages import Messages
from raylaunch.state._run.run_link import is_new_run
from raylaunch.state._saving import pages
from raylaunch.state._saving.capturer import Capturer
from raylaunch.state._saving.contents import StateContents
from raylaunch.state._saving.job import BackgroundJob
from raylaunch.state._saving.retention import Kind
from raylaunch.state._saving.schedule import Schedule
from raylaunch.state._saving.snapshots.memory import NoMemoryError, SnapshotStore
from raylaunch.state._saving.snapshotter import CopiedState, Snapshotter
from raylaunch.state._saving.staging import DeferredCopy, StagingMemory, staging_size

if TYPE_CHECKING:
    from raylaunch.state._saving.checkpoints.storage import CheckpointStore

#: The pause before a checkpoint that has failed in an outage is written again, in seconds.
REPEAT_SECONDS = 2.0


class Checkpointer:
    """Chooses the kinds of one State's checkpoints, and writes them. All ranks must begin and wait together.

    Attributes:
        store: The store of the checkpoints, or None if the State has no path.
        interval: The time between regular checkpoints, in seconds. It may be infinite.
        writer: The thread that writes the pending checkpoint.
    """

    def __init__(
        self,
        store: CheckpointStore | None,
        *,
        contents: StateContents,
        capturer: Capturer,
        snapshotter: Snapshotter,
        schedule: Schedule,
        meter: CostMeter,
        messages: Messages,
        writer_index: int,
        local_world_size: int,
        interval: float,
    ) -> None:
        self.store = store
        self._contents = contents
        self._capturer = capturer
        self._snapshotter = snapshotter
        self._schedule = schedule
        self._meter = meter
        self._messages = messages
        self._writer_index = writer_index
        self._local_world_size = local_world_size
        self.interval = interval
        self.writer = BackgroundJob()
        #: The position of the last checkpoint that was loaded or started. It is reset to None if writing fails.
        self.position: Position | None = None
        #: The kind of the next checkpoint. See `request`.
        self.next_kind: Kind = "regular"
        #: The position and the kind of the last checkpoint that was started, even if it has failed.
        self.attempted_position: Position | None = None
        self._attempted_kind: Kind = "regular"
        #: The kind of the checkpoint that completes the loop.
        self.final_kind: Kind = "permanent"
        #: The step of the pending checkpoint, if `Saver.save_in_background` has begun that checkpoint.
        self.background_step: int | None = None
        #: The step of a finished training, once for each `save(keep=True)` that earlier runs have made below its loop.
        self._repeated_steps: list[int] = []
        #: Whether the next checkpoint has been postponed already. All ranks have the same value.
        self._is_postponed = False
        #: The memory that the thread has prepared for that checkpoint, if the node has had enough.
        self._prepared: StagingMemory | None = None

    def request(self, kind: Kind) -> None:
        """Set the kind of the next checkpoint. Of several requests, the kind that lasts longest applies."""
        if kind != "regular" and self.next_kind != "permanent":
            self.next_kind = kind

    def compare_permanent_steps(self, position: Position, permanent_steps: list[int]) -> None:
        """Note which permanent checkpoints the loaded training has lost, and which ones a rerun would only repeat."""
        is_finished = position.completed_total is not None
        if not (is_finished and is_new_run()):  # The run that has finished the training has reported the loss.
            self._capturer.lost_steps = position.lost_steps.difference(permanent_steps)
        if is_finished:
            self._repeated_steps = [position.step] * (permanent_steps.count(position.step) - 1)

    def require_permanent_checkpoints(self) -> None:
        """Raise `StateError` if a checkpoint of `save(keep=True)` is missing. Call this after the final checkpoint."""
        if self._capturer.lost_steps and self.store is not None and not self._contents.is_driven:
            raise StateError(
                f"the training is complete and saved in {self.store.path}, but save(keep=True) couldn't write its"
                f" checkpoints of the steps {sorted(self._capturer.lost_steps)}. The warnings at those steps give the"
                " cause. To run the code below the loop anyway, start the program again"
            )

    def schedule_next(self, *, age: float = 0.0) -> None:
        """Set the time of the next regular checkpoint. `age` is the time since the last one."""
        self._schedule.checkpoint_at = time.monotonic() - age + self.interval

    def begin_with_copy(
        self, step: int, position: Position, copied: CopiedState | None, *, may_postpone: bool = False
    ) -> None:
        """Begin a checkpoint during which training may continue. `copied` is the snapshot of this step, if any."""
        assert self.store is not None
        capture, copies = copied or CopiedState(self._capturer.capture(step, position), [])
        if may_postpone and copied is None and not self._is_postponed:
            size = staging_size(self._own_chunks(capture))
            if self.store.peers.is_true_on_any_rank(size > pages.MAX_UNREADY_BYTES):
                self._is_postponed = True
                self._schedule.checkpoint_at = time.monotonic()
                self.writer.start_preparation(functools.partial(self._prepare, size))
                return
        self._begin(capture, position, copies=copies)

    def _own_chunks(self, capture: CapturedState) -> list[Chunk]:
        assert self.store is not None
        return [*capture.rank_local, *capture.checkpoint_share(self._writer_index, self.store.peers.size)]

    def _prepare(self, size: int, should_stop: Callable[[], bool]) -> None:
        """Fault in the memory for the next checkpoint's copy. This runs in a background thread."""
        with contextlib.suppress(NoMemoryError):  # The checkpoint then tries again.
            self._prepared = StagingMemory(size, local_world_size=self._local_world_size)
            pages.fault_in(self._prepared.bytes[:size], should_stop)

    def _take_memory(self, size: int) -> StagingMemory:
        """Return the prepared memory, or new memory if the state has outgrown it."""
        if self._prepared is not None and len(self._prepared.bytes) >= size:
            return self._prepared
        self._prepared = None
        return StagingMemory(size, local_world_size=self._local_world_size)

    def begin_without_copy(self, capture: CapturedState, position: Position, *, is_last: bool) -> None:
        """Wait for the pending checkpoint. Then begin a checkpoint of the live tensors, unless that exists already.

        The capture must be finite, and the caller must wait for the checkpoint before training continues. `is_last`
        means that this generation writes no further checkpoint.
        """
        self.wait(must_succeed=False)
        if self.store is not None and self.position != position:
            self._begin(capture, position, copies=None, is_last=is_last)

    def _begin(
        self, capture: CapturedState, position: Position, *, copies: list[Chunk] | None, is_last: bool = False
    ) -> None:
        """Start the thread. `copies` are the chunks that a snapshot can supply, or None to write the live tensors."""
        assert self.store is not None
        if self._contents.has_stepped:  # Before the first step, the ranks may not have synchronized their weights.
            self._capturer.check_tensors(capture)

        chunks = self._own_chunks(capture)
        deferred_copies: list[DeferredCopy] = []
        lacks_memory = False
        if copies is not None:
            try:
                chunks, deferred_copies = self._take_memory(staging_size(chunks)).copy(chunks, snapshot=copies)
                capture = capture.without_tensors()
            except NoMemoryError:
                lacks_memory = True
        self._is_postponed = False
        self._prepared = None

        # A finished program may run again and again, and save after its skipped loop. That must not fill the disk.
        last = self.position
        has_final_checkpoint = last is not None and last.completed_total is not None and last.step == capture.step
        ends_loop = position.completed_total is not None and not has_final_checkpoint
        if position != self.attempted_position:  # A repeated attempt has the kind of the first attempt.
            self.attempted_position = position
            self._attempted_kind = self.final_kind if ends_loop else self.next_kind
            if self._attempted_kind == "permanent" and capture.step in self._repeated_steps and not ends_loop:
                self._repeated_steps.pop()
                self._attempted_kind = "regular"
        self.position = position
        self.schedule_next()
        if deferred_copies:
            self._snapshotter.may_overwrite.clear()
        self.writer.start(
            self._write,
            self.store,
            capture,
            chunks,
            kind=self._attempted_kind,
            completes=ends_loop and self._attempted_kind == "permanent",
            is_last=is_last,
            is_finite=copies is None,
            deferred_copies=deferred_copies,
            disabled_snapshot_store=self._snapshotter.disabled_store,
        )
        if lacks_memory:
            wait_until(lambda: not self.writer.is_running())

    def _write(
        self,
        store: CheckpointStore,
        capture: CapturedState,
        chunks: list[Chunk],
        *,
        kind: Kind,
        completes: bool,
        is_last: bool,
        is_finite: bool,
        deferred_copies: list[DeferredCopy],
        disabled_snapshot_store: SnapshotStore | None,
    ) -> None:
        """Write a checkpoint, and then free the snapshots of a disabled store. This runs in a background thread."""
        started_at = time.monotonic()
        saved_at = time.time()
        try:
            with torch.inference_mode():  # The training thread may have created the targets in this mode.
                while deferred_copies:  # A remaining reference would keep the snapshot's memory mapped.
                    torch.Tensor.copy_(*deferred_copies.pop())
        finally:
            self._snapshotter.may_overwrite.set()
        value_check = self._contents.value_check
        if not is_finite:
            value_check.require_finite(chunks, step=capture.step, peers=store.peers)
        value_check.finite_step = max(value_check.finite_step, capture.step)
        write = functools.partial(store.write, capture, chunks, kind, completes)
        is_permanent = store.peers.gather(kind)[0] == "permanent"
        if is_permanent:
            self._capturer.lost_steps |= {capture.step}  # The step counts as lost until the write has succeeded.
        with self._meter.writing():
            if is_last or is_permanent:
                self._repeat_during_outage(write, store, step=capture.step)
            else:
                write()
        if is_permanent:
            self._capturer.lost_steps -= {capture.step}
        self._meter.record_checkpoint_duration(time.monotonic() - started_at)
        # Snapshots include this time, so resuming from a snapshot doesn't postpone the next checkpoint.
        self._contents.saved_at = saved_at
        self._meter.record_checkpoint(capture.step)

        if disabled_snapshot_store is not None:
            disabled_snapshot_store.release()
            self._snapshotter.disabled_store = None
            self._meter.record_snapshot(NOT_SAVED)

    def _repeat_during_outage(self, write: Callable[[], None], store: CheckpointStore, *, step: int) -> None:
        """Write a checkpoint again while an outage makes it fail, for as long as a stop would wait."""
        seconds = Client().save_seconds
        deadline = Deadline(seconds)
        while True:
            try:
                write()
            except CheckpointError as error:
                if not store.has_failed_in_outage() or store.peers.is_true_on_any_rank(deadline.has_passed):
                    raise
                text = f"a checkpoint has failed: {error}. State tries again for up to {seconds:g} s"
                self._messages.warn_once(text, topic=f"outage at step {step}")
            else:
                return
            time.sleep(REPEAT_SECONDS)

    def fails(self) -> bool:
        """Wait for the pending checkpoint, and return whether it has failed. All ranks get one answer."""
        wait_until(lambda: not self.writer.is_running())
        future = self.writer.future
        return future is not None and isinstance(future.exception(), (CheckpointError, NotFiniteError))

    def wait(self, *, must_succeed: bool) -> None:
        """Wait for the pending checkpoint. A `CheckpointError` becomes a warning unless the checkpoint is required."""
        pending_checkpoint = self.writer.take()
        self.background_step = None
        if pending_checkpoint is None:
            return

        wait_until(pending_checkpoint.done)  # Hang detection could mistake a long wait in `result` for a hang.
        try:
            pending_checkpoint.result()
        except (CheckpointError, NotFiniteError) as error:
            self.position = None
            if not self._contents.is_driven and (must_succeed or isinstance(error, NotFiniteError)):
                raise
            self._messages.warn(f"a checkpoint has failed: {error}. {self._meter.describe_saved_steps()}")
