"""Restores a `State` when it is created, and schedules its snapshots and checkpoints during training.

Each rank has one `Saver` per State. The constructor of `State` calls `restore`, which tries the snapshots and
checkpoints from newest to oldest. A damaged candidate is skipped. A candidate that is intact but doesn't match the
program is an error, because an older candidate wouldn't match either.

During training, the loop calls `save_if_due` between steps, and the ranks agree on whether a snapshot or a checkpoint
is due (see `pacing.py` and `schedule.py`). A snapshot has these phases:

1. The training thread copies the state into memory, and then continues with the next step.
2. A background thread holds a *vote*, which is a single all-reduce. Each rank reports whether its copy is usable.
3. If all copies are usable, the thread seals, mirrors and commits the snapshot (see `memory.py`). A snapshot with NaN
   or infinity in its trained parameters or optimizer state is dropped, and step 4 raises `NotFiniteError`. The restart
   then returns to the previous snapshot.
4. Between two later steps, the training thread collects the result of the vote.

Training doesn't wait for a mirror. While any rank is still in phase 2 or 3, all ranks skip their snapshots. They
also skip them during the pause that follows a mirror (see `pacing.py`). Neither rule applies to "every_step".

A second background thread writes the checkpoints, one at a time. It has its own copy of the tensors and its own process
group, so snapshots continue while a slow checkpoint is being written. If there isn't enough memory for that copy,
training waits for the checkpoint. A copy into new memory is slow, so a regular checkpoint begins together with a
snapshot, and its thread copies the tensors from there. The checkpoint is therefore postponed for a limited time while a
mirror is under way. During the pause after a mirror, the checkpoint's snapshot is sealed, but is neither mirrored nor
committed. Such a snapshot survives the death of a rank, and the last committed snapshot remains for the loss of a node.

No snapshot is sealed from the boundary of a requested checkpoint until the end of its write. A restart in that time
therefore resumes before the program's call of `save`, and the program requests the checkpoint again.

No later checkpoint makes up for a permanent one, or for the last one of a generation, so an outage repeats these.

A `DrivenState` only warns if its state isn't finite or can't be captured. All ranks then skip that save, so the earlier
snapshot and checkpoints remain, and the next save is attempted as usual.
"""

from __future__ import annotations

import contextlib
import functools
import math
import statistics
import threading
import time
import weakref
from collections import deque
from collections.abc import Callable, Iterator
from concurrent.futures import Future, ThreadPoolExecutor, wait
from dataclasses import replace
from typing import TYPE_CHECKING, Any, NamedTuple, ParamSpec

import torch

from raylaunch._client import NOT_SAVED, Client, CostMeter, wait_until
from raylaunch._deadlines import Deadline
from raylaunch._internal.failures.errors import CheckpointError, NotFiniteError, StateError
from raylaunch.state._entries import tree
from raylaunch.state._entries.captured import CapturedState
from raylaunch.state._entries.tensors import Chunk, digest
from raylaunch.state._format import Position, Structure
from raylaunch.state._run.messages import FRESH_START_ADVICE, Messages
from raylaunch.state._run.peers import PeerGroup
from raylaunch.state._run.run_link import agree_on_new_run, is_new_run, raise_not_finite
from raylaunch.state._saving.candidates import CheckpointId, SnapshotId
from raylaunch.state._saving.checkpoints.checksums import UnreadableError
from raylaunch.state._saving.contents import (
    CaptureError,
    StateContents,
    garbage_collector_paused,
    replica_mismatch_error,
)
from raylaunch.state._saving.pacing import generation_age, pause_after_mirror, snapshot_interval
from raylaunch.state._saving.retention import Kind
from raylaunch.state._saving.schedule import Poll, Schedule
from raylaunch.state._saving.snapshots.forks import allocate_uninherited
from raylaunch.state._saving.snapshots.gpus import wait_for_gpus
from raylaunch.state._saving.snapshots.memory import NoMemoryError, SnapshotStore, require_memory
from raylaunch.state._saving.sources import find_sources, read_on_all_ranks

if TYPE_CHECKING:
    from raylaunch.state._saving.checkpoints.storage import CheckpointStore

P = ParamSpec("P")
#: How long to wait for the background threads after an early exit from the loop, in seconds. The wait is bounded
#: because another rank may be hanging.
BACKGROUND_WORK_TIMEOUT = 10.0
#: The pause before a checkpoint that has failed in an outage is written again, in seconds.
REPEAT_SECONDS = 2.0
#: The pace of the snapshots follows the median duration of this many recent copies and mirrors.
MEDIAN_WINDOW = 5
#: A function that fills tensors, which are given by key, from a snapshot or a checkpoint.
Fill = Callable[[dict[str, torch.Tensor]], None]
#: A checkpoint's tensor, and its source in a snapshot.
_DeferredCopy = tuple[torch.Tensor, torch.Tensor]


class SnapshotVote(NamedTuple):
    """One rank's contribution to the vote on a snapshot. All fields are numbers, so that they fit into one tensor."""

    out_of_memory: float
    non_finite: float
    #: CUDA's error code if memory couldn't be pinned.
    pin_error: float
    #: The digest of one replicated tensor, as a spot check that the ranks are in sync. Each snapshot checks the
    #: next tensor in the list.
    spot_check_digest: float
    #: Whether the program has requested a checkpoint of this step, which isn't written yet.
    precedes_request: float


class CopiedState(NamedTuple):
    """A captured state, and the copies of its tensors in the snapshot that was just begun."""

    capture: CapturedState
    copies: list[Chunk]


class Saver:
    """Saves and restores the contents of one State. All ranks must restore and save together.

    The saving methods take the `step` and the `position` of the training loop. The position is saved along with the
    entries. No second checkpoint is written for the same position, so the caller must pass a new position whenever the
    state may have changed.
    """

    def __init__(
        self,
        contents: StateContents,
        *,
        snapshot_store: SnapshotStore | None,
        snapshot_peers: PeerGroup,
        checkpoint_store: CheckpointStore | None,
        peers: PeerGroup,
        meter: CostMeter,
        messages: Messages,
        local_world_size: int,
        save_interval_seconds: float | None,
        overhead: float | str,
    ) -> None:
        self._contents = contents
        self._snapshot_store = snapshot_store
        self._snapshot_peers = snapshot_peers
        self._writer_index = peers.rank if snapshot_store is None else snapshot_store.writer_index()
        self._checkpoint_store = checkpoint_store
        self._peers = peers
        self._meter = meter
        self._messages = messages
        self._local_world_size = local_world_size
        self.save_interval_seconds = math.inf if save_interval_seconds is None else save_interval_seconds
        self._overhead = overhead
        self._copy_durations: deque[float] = deque(maxlen=MEDIAN_WINDOW)
        self._mirror_durations: deque[float] = deque(maxlen=MEDIAN_WINDOW)
        self._select_gpu = _gpu_selector()
        self._pending_vote: Future[None] | None = None
        self._pending_checkpoint: Future[None] | None = None
        #: This event is clear while the checkpoint's thread is copying tensors from a snapshot.
        self._snapshots_are_free = threading.Event()
        self._snapshots_are_free.set()
        #: The former `_snapshot_store`, if snapshots have been disabled for lack of memory. This store keeps the last
        #: committed snapshot until a newer checkpoint has been written.
        self._disabled_snapshot_store: SnapshotStore | None = None
        self._schedule = Schedule(peers)
        #: The step at which the last snapshot was begun.
        self._snapshot_step = NOT_SAVED
        self._vote_count = 0
        #: The loaded step, if fewer ranks have saved it.
        self._step_of_growth: int | None = None
        #: The steps in which an earlier generation's NaN may have arisen. `restore` determines them.
        self._suspect_steps = range(0)
        #: The signature of the replicated tensors when they were last compared in full between the ranks.
        self._checked_signature: float | None = None
        #: The signature of the replicated tensors in the last snapshot that passed the vote.
        self._agreed_signature: float | None = None
        #: The Unix time at which the last checkpoint was started. Once the checkpoint is complete, this time is copied
        #: to `contents.saved_at`. Snapshots include that value, so resuming from a snapshot doesn't postpone the next
        #: checkpoint.
        self._checkpoint_started_at = contents.saved_at
        #: The position of the last checkpoint that was loaded or started. It is reset to None if writing fails.
        self._checkpoint_position: Any = None
        #: The kind of the next checkpoint. See `request`.
        self._next_kind: Kind = "regular"
        #: The position and the kind of the last checkpoint that was started, even if it has failed.
        self._attempted_position: Any = None
        self._attempted_kind: Kind = "regular"
        #: The kind of the checkpoint that completes the loop.
        self.final_kind: Kind = "permanent"
        #: The copy that `save_if_due` has made at the boundary of a request, until that request is carried out.
        self._requested_copy: CopiedState | None = None
        #: The step of the pending checkpoint, if `save_in_background` has begun that checkpoint.
        self._background_step: int | None = None
        #: The step of a finished training, once for each `save(keep=True)` that earlier runs have made below its loop.
        self._repeated_steps: list[int] = []
        #: The steps whose permanent checkpoints have failed while the training went on.
        self._lost_steps: frozenset[int] = frozenset()
        #: Whether `restore` has loaded a snapshot with steps that no checkpoint contains.
        self.has_loaded_unwritten_steps = False
        #: Whether `save_if_due` should begin a checkpoint regardless of the time. All ranks must set this together.
        self.needs_checkpoint = False
        #: The message of `announce_resume`, until it is shown.
        self._resume_message: str | None = None

    # -- restoring ---------------------------------------------------------------------------------------------------

    def restore(self, *, start: Position, may_reset_per_rank: bool, is_restart: bool) -> Structure | None:
        """Load the newest intact snapshot or checkpoint, and return its structure, or None if nothing was saved.

        Snapshots and checkpoints from before the step or the epoch of `start` are ignored.

        Raises:
            CheckpointError: The storage can't be used.
            StateError: No checkpoint can be loaded, or the saved state doesn't fit the program.
        """
        sources = find_sources(self._snapshot_store, self._checkpoint_store, first_step=start.step)
        if self._checkpoint_store is not None:
            self._checkpoint_store.claim()
        if start.epoch and sources.candidates and self._is_before_epoch(sources.candidates[0], start.epoch):
            self._messages.warn(
                f"{self._describe(sources.candidates[0])} is from before first_epoch={start.epoch}, so it is ignored,"
                " and all entries keep the program's values"
            )
            sources = replace(sources, candidates=[], checkpoints=[], newest_snapshot_step=0)
        is_unsaved = not (sources.candidates or self._contents.is_driven)
        agree_on_new_run(self._peers, earlier_run_path=sources.earlier_run_path, is_unsaved=is_unsaved)
        source = None
        structure = None
        problem = None
        for candidate in sources.candidates:
            try:
                structure = self._load(candidate, may_reset_per_rank=may_reset_per_rank, is_restart=is_restart)
            except UnreadableError as error:
                problem = f"{self._describe(candidate)} can't be loaded: {error}"
                self._messages.warn(f"{problem}; it is skipped")
            else:
                source = candidate
                break

        if sources.outage is not None:
            # A run that has loaded a snapshot can continue during a storage outage. Without regular snapshots, however,
            # the unreachable checkpoints may be much newer, so the outage is an error.
            if source is None or self._overhead == "no_regular_snapshots":
                raise sources.outage
            self._messages.warn(f"{sources.outage}. The next checkpoint tries again")
        if source is None and sources.checkpoints:
            raise StateError(f"{problem}, nor can any newer one. {FRESH_START_ADVICE}")

        step = start.step if structure is None else structure.step
        newest_snapshot_step = sources.newest_snapshot_step
        # An incomplete snapshot is never a candidate, so the loop above hasn't warned about it.
        is_fallback_unexplained = not isinstance(source, SnapshotId) and problem is None
        if newest_snapshot_step > step and is_fallback_unexplained:
            self._messages.warn(
                f"parts of the snapshot of step {newest_snapshot_step} are missing; training continues at step {step}"
            )

        if self._snapshot_store:
            self._snapshot_store.free_obsolete_parts(source if isinstance(source, SnapshotId) else None)
        if source is not None and structure is not None:
            self._step_of_growth = step if structure.world_size < self._peers.size else None
            is_resized = structure.world_size != self._peers.size
            sizes = f", with {self._peers.size} instead of {structure.world_size} ranks" if is_resized else ""
            self._resume_message = f"continuing from {self._describe(source)}{sizes}"
            # A training that turns out to be skipped has its own message.
            if structure.position.completed_total is None and not self._contents.is_driven:
                self.announce_resume()

        if isinstance(source, SnapshotId):
            self._meter.record_snapshot(step)
        elif structure is not None:
            self._checkpoint_position = structure.position
            self._contents.saved_at = time.time()
        checkpoint_steps = [checkpoint.step for checkpoint in sources.checkpoints if checkpoint.step <= step]
        self._meter.record_checkpoint(max(checkpoint_steps, default=NOT_SAVED))
        self.has_loaded_unwritten_steps = self.has_storage and step > max(checkpoint_steps, default=start.step)
        if structure is not None and self._checkpoint_store is not None:
            self._compare_permanent_steps(
                structure.position, self._checkpoint_store.permanent_steps(sources.checkpoints)
            )
        self._contents.finite_step = step
        last_suspect_step = Client().last_suspect_step
        if last_suspect_step is not None:
            self._suspect_steps = range(step, last_suspect_step + 1)
        # A snapshot may come from a node whose clock is ahead.
        checkpoint_age = max(0.0, time.time() - self._contents.saved_at)
        self._schedule.checkpoint_at = time.monotonic() - checkpoint_age + self.save_interval_seconds
        self._contents.finish_restoring()
        return structure

    def announce_resume(self, *, instead: str | None = None) -> None:
        """Say what `restore` has loaded, unless that has been said. `instead` replaces that message."""
        message = instead or self._resume_message
        self._resume_message = None
        if message is not None:
            self._messages.warn(message)

    def _compare_permanent_steps(self, position: Any, permanent_steps: list[int]) -> None:
        """Note which permanent checkpoints the loaded training has lost, and which ones a rerun would only repeat."""
        is_finished = position.completed_total is not None
        if not (is_finished and is_new_run()):  # The run that has finished the training has reported the loss.
            self._lost_steps = position.lost_steps.difference(permanent_steps)
        if is_finished:
            self._repeated_steps = [position.step] * (permanent_steps.count(position.step) - 1)

    @garbage_collector_paused()
    def _load(self, candidate: SnapshotId | CheckpointId, *, may_reset_per_rank: bool, is_restart: bool) -> Structure:
        """Load a snapshot or checkpoint into the entries, and return its structure.

        Raises:
            UnreadableError: The candidate is damaged. Tensors may have been overwritten, but no `load_state_dict`
                method has been called, so the caller can try another candidate.
            CheckpointError: The storage is unreachable.
            StateError: The candidate doesn't match the program.
        """
        try:
            structure, fill = self._read_structure(candidate)
            if structure.stages and structure.world_size != self._peers.size:
                # The structure is that of rank 0, which describes only the first stage of the pipeline.
                structure, fill = self._read_structure(candidate, self._contents.stages.saved_rank(structure))
            if structure.world_size != self._peers.size:
                self._take_own_generators(structure, candidate)
            restoration = self._contents.prepare(structure, may_reset_per_rank=may_reset_per_rank)
            with torch.no_grad():
                if isinstance(candidate, SnapshotId):
                    # The snapshot has been verified already. An error in the transfers must not be treated as damage.
                    fill(restoration.targets)
                else:
                    read_on_all_ranks(lambda: fill(restoration.targets), candidate, self._peers)
            self._contents.apply(structure, restoration, is_restart=is_restart and self._is_from_this_run(candidate))
        except StateError as error:  # An older candidate wouldn't match the program either.
            advice = (
                f". {FRESH_START_ADVICE}" if self._checkpoint_store and FRESH_START_ADVICE not in str(error) else ""
            )
            raise StateError(f"{self._describe(candidate)} doesn't fit this program: {error}{advice}") from error
        if structure.position.loop == "epochs" and structure.position.samples:
            self._contents.loaded_checksums = restoration.digests
            self._contents.read_again = functools.partial(Saver._read_again, weakref.proxy(self), candidate, fill)
        return structure

    def _is_before_epoch(self, candidate: SnapshotId | CheckpointId, epoch: int) -> bool:
        try:
            return bool(self._preview(candidate).position.epoch < epoch)
        except UnreadableError:  # The attempt to load the candidate reports the damage.
            return False

    def _preview(self, candidate: SnapshotId | CheckpointId, saved_rank: int | None = None) -> Structure:
        """Read a candidate's structure without the program's classes. All ranks must call this method."""
        pickled_structure, _ = read_on_all_ranks(lambda: self._open(candidate, saved_rank), candidate, self._peers)
        return tree.loads_without_definitions(pickled_structure)

    def _take_own_generators(self, structure: Structure, candidate: SnapshotId | CheckpointId) -> None:
        """After a resize, replace rank 0's generators with this rank's, if a complete loop may be skipped."""
        if structure.position.completed_total is None and not structure.position.stage_generators:
            return
        own = self._preview(candidate, saved_rank=self._peers.rank % structure.world_size)
        structure.position = replace(structure.position, stage_generators=own.position.stage_generators)
        if structure.position.completed_total is not None:
            structure.generators = own.generators

    def _read_again(self, source: SnapshotId | CheckpointId, fill: Fill, targets: dict[str, torch.Tensor]) -> None:
        """Read tensors of the loaded state again, before the first step. All ranks must call this method."""
        if isinstance(source, SnapshotId):
            self._wait_for_vote()  # The vote's thread uses the same process group.
            fill(targets)
            return
        if self._attempted_position is not None:  # A further checkpoint of the step may have displaced the loaded one.
            assert self._checkpoint_store is not None
            self._wait_for_checkpoint(must_succeed=False)
            source = max(saved for saved in self._checkpoint_store.checkpoints() if saved.step == source.step)
            _, fill = self._read_structure(source)
        try:
            read_on_all_ranks(lambda: fill(targets), source, self._peers)
        except UnreadableError as error:  # A restart skips this checkpoint.
            raise CheckpointError(f"{self._describe(source)} can't be read a second time: {error}") from None

    def _read_structure(
        self, candidate: SnapshotId | CheckpointId, saved_rank: int | None = None
    ) -> tuple[Structure, Fill]:
        pickled_structure, fill = read_on_all_ranks(lambda: self._open(candidate, saved_rank), candidate, self._peers)
        structure = read_on_all_ranks(lambda: self._contents.unpickle(pickled_structure), candidate, self._peers)
        return structure, fill

    def _open(self, candidate: SnapshotId | CheckpointId, saved_rank: int | None) -> tuple[bytes, Fill]:
        """Return a candidate's pickled structure, and a function that fills tensors from the candidate."""
        if isinstance(candidate, CheckpointId):
            assert self._checkpoint_store is not None
            return self._checkpoint_store.open_checkpoint(candidate, saved_rank=saved_rank)
        assert self._snapshot_store is not None
        reader = self._snapshot_store.open_snapshot(candidate)
        return reader.structure(saved_rank), functools.partial(reader.fill, describer=self._contents.describer)

    def _is_from_this_run(self, candidate: SnapshotId | CheckpointId) -> bool:
        if isinstance(candidate, CheckpointId) and self._checkpoint_store is not None:
            return self._checkpoint_store.is_from_this_run(candidate)
        return True

    def _describe(self, candidate: SnapshotId | CheckpointId) -> str:
        if isinstance(candidate, CheckpointId) and self._checkpoint_store is not None:
            return f"the checkpoint {self._checkpoint_store.url(candidate.name)}"
        return f"the snapshot of step {candidate.step} in memory"

    # -- methods that the training loop calls ------------------------------------------------------------------------

    def request(self, kind: Kind) -> None:
        """Set the kind of the next checkpoint. Of several requests, the kind that lasts longest applies."""
        if kind != "regular" and self._next_kind != "permanent":
            self._next_kind = kind

    def save_if_due(self, step: int, position: Any, *, is_requested: bool, refuse: Callable[[], None]) -> None:
        """Take a snapshot and begin a checkpoint, if they are due at this step.

        `is_requested` tells the other ranks whether the program has asked this rank to save at this step. If any rank
        has reported a mistake, all ranks call `refuse`.
        """
        poll = self._schedule.finish_poll()
        if self._background_step is not None and step <= self._background_step + 1:
            poll = poll._replace(is_writing=True)  # No poll has been started since that checkpoint began.
        if poll.has_mistake:
            refuse()
        if step - 1 in self._suspect_steps and not self._contents.is_driven:
            self._require_finite(step, position)
        checkpoint_is_due = (
            self.has_storage and (poll.checkpoint_is_due or self.needs_checkpoint) and not poll.is_writing
        )
        if checkpoint_is_due or not poll.snapshot_is_too_early:
            poll = self._update_mirror_status(step, poll)
        checkpoint_can_wait = self.save_interval_seconds > 0 and not poll.checkpoint_is_overdue
        if poll.is_mirroring and checkpoint_can_wait:
            checkpoint_is_due = False
        wants_snapshot = checkpoint_is_due or not (poll.snapshot_is_too_early or poll.mirror_is_too_early)
        # If the first step after growth fails, the run returns to its earlier nodes, and needs their snapshot.
        snapshot_is_due = wants_snapshot and step != self._step_of_growth and not poll.is_mirroring
        if not poll.is_writing:
            self._wait_for_checkpoint(must_succeed=False)
        if self._background_step is not None:
            snapshot_is_due = False
        if self._pending_vote is not None and self._pending_vote.done():
            self._wait_for_vote()  # If the vote has found a NaN, further steps would be wasted.

        if snapshot_is_due or checkpoint_is_due:
            # Pending GPU work belongs to the training steps, so wait for it before measuring the cost of saving.
            wait_for_gpus(self._contents.gpus)
            with self._meter.blocking():
                copied = None
                if snapshot_is_due:
                    copied = self._begin_regular_snapshot(step, position, with_mirror=not poll.mirror_is_too_early)
                    self._requested_copy = copied if is_requested else None
                if checkpoint_is_due:
                    self.needs_checkpoint = False
                    self._schedule.checkpoint_at = (
                        time.monotonic() + self.save_interval_seconds
                    )  # The save may be skipped.
                    with self._skipping_if_driven():
                        self._begin_checkpoint(step, position, copy_tensors=True, copied=copied)

        self._schedule.start_poll(
            step,
            is_writing=_is_running(self._pending_checkpoint),
            is_mirroring=_is_running(self._pending_vote),
            is_requested=is_requested,
            has_mistake=self._messages.refusal is not None,
        )

    def between_steps(self, step: int, total: int | None, *, save: Callable[[], None]) -> bool:
        """Act on any notice, and return whether training continues. Call this method after `save_if_due`."""
        return self._schedule.between_steps(step, total, save=save)

    def is_requested_on_all_ranks(self) -> bool:
        """Wait until all ranks have called `save_if_due` for this step, and return whether all had a request."""
        return not self._schedule.finish_poll().lacks_request

    @contextlib.contextmanager
    def _skipping_if_driven(self) -> Iterator[None]:
        """In a `DrivenState`, warn about the errors with which all ranks have given up the same save."""
        try:
            yield
        except (CaptureError, NotFiniteError) as error:
            if not self._contents.is_driven:
                raise
            self._messages.warn_once(
                f"training continues, but isn't saved while this problem lasts, so a restart would repeat these steps:"
                f" {error}",
                topic=type(error).__name__,
            )

    def _update_mirror_status(self, step: int, poll: Poll) -> Poll:
        """Return the poll with the answers about mirrors that apply to this step. All ranks get one result."""
        if self._overhead == "every_step" or self._snapshot_step == NOT_SAVED:
            return poll._replace(is_mirroring=False, mirror_is_too_early=False)
        if not poll.is_mirroring or step > self._snapshot_step + 1:
            return poll
        # The poll was started together with the previous snapshot, which has usually finished during the step.
        answers = [_is_running(self._pending_vote), time.monotonic() < self._schedule.mirror_at]
        is_mirroring, is_too_early = map(bool, self._peers.maximum(answers))
        return poll._replace(is_mirroring=is_mirroring, mirror_is_too_early=is_too_early)

    def _begin_regular_snapshot(self, step: int, position: Any, *, with_mirror: bool) -> CopiedState | None:
        """Begin a snapshot, and schedule the next snapshot. Without snapshots, only check the entries once."""
        self._wait_for_vote()
        copied = None
        if self._snapshot_store is not None and self._overhead != "no_regular_snapshots":
            started_at = time.monotonic()
            with self._skipping_if_driven():
                copied = self._begin_snapshot(
                    self._snapshot_store,
                    step,
                    position,
                    with_mirror=with_mirror,
                    precedes_request=self.has_storage and self._next_kind != "regular",
                )
            duration = statistics.median_low(self._copy_durations or [0.0])
            if copied is None:
                duration = time.monotonic() - started_at
            interval = snapshot_interval(duration, age=generation_age(), overhead=self._overhead)
            self._schedule.snapshot_at = time.monotonic() + interval
        elif not self._contents.has_stepped:
            with self._skipping_if_driven():
                self._capture(step, position)  # This capture records which infinities are deliberate.
        else:
            if self._checked_signature is None:  # Report invalid entries long before the first checkpoint.
                with self._skipping_if_driven():
                    self._check_tensors(self._capture(step, position))
            self._schedule.snapshot_at = math.inf
        return copied

    def save_now(
        self,
        step: int,
        position: Any,
        *,
        must_succeed: bool,
        with_snapshot: bool = True,
        is_final: bool = False,
        precedes_exit: bool = False,
    ) -> None:
        """Write a checkpoint and take a snapshot at the same time, and wait for both.

        A stop or a drain may kill the ranks at any moment. So the checkpoint never waits for a mirror. The snapshot
        goes first only if it can begin at once, whereas the checkpoint has to wait for an earlier checkpoint.

        `is_final` means that this run trains the state no further. The snapshots are then about to be freed, so a
        snapshot is taken only if no checkpoint can be written. `precedes_exit` means that the ranks exit next, as for a
        planned change.

        Raises:
            CheckpointError: The checkpoint can't be written. If `must_succeed` is False, or in a `DrivenState`,
                a warning is shown instead.
            NotFiniteError: A trained parameter or optimizer state contains NaN or infinity. A `DrivenState` warns.
        """
        self._schedule.finish_poll()  # This save makes the result obsolete.
        self._requested_copy = None
        store = self._checkpoint_store
        if store is not None:
            store.is_leaving = is_final
        is_last = is_final or precedes_exit
        if is_final:  # A run that skips this training shows the date.
            self._contents.saved_at = time.time()
        if self._background_step is not None:  # The saved state must say whether the request has been carried out.
            self._wait_for_checkpoint(must_succeed=False)
        with self._skipping_if_driven():
            capture = self._require_finite(step, position)
            pending_jobs = (self._pending_checkpoint, self._pending_vote)
            is_writing, is_mirroring = self._peers.maximum([_is_running(job) for job in pending_jobs])
            snapshot_goes_first = is_writing and not is_mirroring and not is_final
            if not snapshot_goes_first:
                self._begin_blocking_checkpoint(capture, position, is_last=is_last)
            if with_snapshot:
                self._wait_for_vote()
                is_redundant = is_final and self.has_storage and not self._checkpoint_fails()
                if self._snapshot_store is not None and not is_redundant:
                    self._begin_snapshot(self._snapshot_store, step, position, with_mirror=True, capture=capture)
            if snapshot_goes_first:
                self._begin_blocking_checkpoint(capture, position, is_last=is_last)

        self._next_kind = "regular"
        if with_snapshot:
            self._wait_for_vote()
        self._wait_for_checkpoint(must_succeed=must_succeed)
        if store is not None and is_final:
            store.release()
            store.is_leaving = False  # A program may save a finished training, and then train it to a larger total.

    def require_permanent_checkpoints(self) -> None:
        """Raise `StateError` if a checkpoint of `save(keep=True)` is missing. Call this after the final checkpoint."""
        if self._lost_steps and self._checkpoint_store is not None and not self._contents.is_driven:
            raise StateError(
                f"the training is complete and saved in {self._checkpoint_store.path}, but save(keep=True) couldn't"
                f" write its checkpoints of the steps {sorted(self._lost_steps)}. The warnings at those steps give the"
                " cause. To run the code below the loop anyway, start the program again"
            )

    def _capture(self, step: int, position: Any) -> CapturedState:
        return self._contents.capture(step, replace(position, lost_steps=self._lost_steps))

    def save_in_background(self, step: int, position: Any) -> None:
        """Begin the requested checkpoint from a copy of the state. Call this method after `save_if_due`."""
        copied = self._requested_copy
        self._requested_copy = None
        if self._checkpoint_position != position:  # A regular checkpoint may have been due, and has taken the request.
            wait_for_gpus(self._contents.gpus)
            with self._meter.blocking():
                self._wait_for_checkpoint(must_succeed=False)
                self._begin_checkpoint(step, position, copy_tensors=True, copied=copied)
        self._background_step = step
        self._next_kind = "regular"

    def _checkpoint_fails(self) -> bool:
        """Wait for the pending checkpoint, and return whether it has failed. All ranks get one answer."""
        checkpoint = self._pending_checkpoint
        wait_until(lambda: not _is_running(checkpoint))
        return checkpoint is not None and isinstance(checkpoint.exception(), (CheckpointError, NotFiniteError))

    def _begin_blocking_checkpoint(self, capture: CapturedState, position: Any, *, is_last: bool) -> None:
        """Wait for the pending checkpoint. Then begin a checkpoint of the live tensors, unless that exists already."""
        self._wait_for_checkpoint(must_succeed=False)
        if self.has_storage and self._checkpoint_position != position:
            copied = CopiedState(capture, [])
            self._begin_checkpoint(capture.step, position, copy_tensors=False, copied=copied, is_last=is_last)

    def _require_finite(self, step: int, position: Any) -> CapturedState:
        """Check all live tensors, because snapshots and checkpoints may be disabled, and contain only one replica."""
        capture = self._capture(step, position)
        self._contents.require_finite([*capture.replicated, *capture.rank_local], step=step, peers=self._peers)
        self._contents.finite_step = step
        return capture

    def free_snapshots(self, position: Any) -> None:
        """Free all snapshots if this position has a checkpoint. If its save was skipped, keep only the last one."""
        self._wait_for_vote()
        self._wait_for_checkpoint(must_succeed=False)
        if self._snapshot_store is not None and self._checkpoint_position == position:
            self._snapshot_store.release()
            self._meter.record_snapshot(NOT_SAVED)
        elif self._snapshot_store is not None and self._contents.finite_step < position.step:
            self._snapshot_store.abandon()

    def wait_briefly(self) -> None:
        """Wait a limited time for the background threads, because the program may destroy their process groups."""
        jobs: list[Future[Any]] = [job for job in (self._pending_vote, self._pending_checkpoint) if job is not None]
        finished_jobs, _ = wait(jobs, timeout=BACKGROUND_WORK_TIMEOUT)
        for job in finished_jobs:
            if isinstance(job.exception(), NotFiniteError):  # After a `break` without `close`, nothing raises it.
                self._messages.warn_once(str(job.exception()), topic="non-finite")
            elif isinstance(job.exception(), CheckpointError):
                self._wait_for_checkpoint(must_succeed=False)

    def unmap_snapshots(self) -> None:
        """Unmap the snapshots once the threads have finished with them. The agent continues to hold the snapshots."""
        self._contents.read_again = None
        self._snapshot_store = None

    def release_groups(self) -> None:
        """Leave the path, and destroy the process groups. No work may be pending."""
        self._peers.close()
        self._snapshot_peers.close()
        if self._checkpoint_store is not None:
            self._checkpoint_store.release()
            self._checkpoint_store.peers.close()

    @property
    def has_storage(self) -> bool:
        """Whether checkpoints are written."""
        return self._checkpoint_store is not None

    def _start_thread(self, job: Callable[P, None], *args: P.args, **kwargs: P.kwargs) -> Future[None]:
        """Run a job in a thread that ends with the job. An idle thread would hang a program that joins all threads."""
        executor = ThreadPoolExecutor(max_workers=1, thread_name_prefix="raylaunch-state", initializer=self._select_gpu)
        future = executor.submit(job, *args, **kwargs)
        executor.shutdown(wait=False)
        return future

    # -- snapshots ---------------------------------------------------------------------------------------------------

    def _begin_snapshot(
        self,
        snapshot_store: SnapshotStore,
        step: int,
        position: Any,
        *,
        with_mirror: bool,
        precedes_request: bool = False,
        capture: CapturedState | None = None,
    ) -> CopiedState:
        """Copy the state into memory, and start the vote in a background thread."""
        self._snapshots_are_free.wait()
        started_at = time.monotonic()
        capture = capture or self._capture(step, position)

        # Repeat the full check if the replicated tensors have new keys or shapes. The check is a collective, so the
        # decision must use the signature on which all ranks have agreed, and not this rank's current signature.
        has_new_tensors = self._agreed_signature not in (None, self._checked_signature)
        needs_full_check = self._contents.has_stepped and (self._checked_signature is None or has_new_tensors)
        if needs_full_check:
            self._check_tensors(capture)
        signature = capture.signature()

        spot_check_key = None
        spot_check_digest = 0
        has_replicas = self._peers.size > 1 and bool(capture.replicated)
        if has_replicas and self._contents.has_stepped and self._contents.checks_replicas:
            spot_check_chunk = capture.replicated[self._vote_count % len(capture.replicated)]
            spot_check_key = spot_check_chunk.leaf.key
            spot_check_digest = digest(spot_check_chunk.tensor)

        memory_problem = None
        try:
            reuses_memory = snapshot_store.copy(capture)
            # Allocations and full checks are rare, so they must not count towards the typical duration of a copy.
            if reuses_memory and not needs_full_check:
                self._copy_durations.append(time.monotonic() - started_at)
        except NoMemoryError as error:
            memory_problem = str(error)

        copied = CopiedState(capture, snapshot_store.copies)  # The vote resets the store's attribute.
        self._vote_count += 1
        self._snapshot_step = step
        self._pending_vote = self._start_thread(
            self._complete_snapshot,
            snapshot_store,
            step,
            signature=signature,
            memory_problem=memory_problem,
            spot_check_key=spot_check_key,
            spot_check_digest=spot_check_digest,
            replicated=[] if spot_check_key is None else capture.replicated,
            with_mirror=with_mirror,
            precedes_request=precedes_request,
        )
        return copied

    def _complete_snapshot(
        self,
        snapshot_store: SnapshotStore,
        step: int,
        *,
        signature: int,
        memory_problem: str | None,
        spot_check_key: str | None,
        spot_check_digest: int,
        replicated: list[Chunk],
        with_mirror: bool,
        precedes_request: bool,
    ) -> None:
        """Hold the vote, and commit the snapshot if it passes. This runs in a background thread during training.

        Args:
            snapshot_store: The store that contains the new copy.
            step: The step of the snapshot.
            signature: See `CapturedState.signature`.
            memory_problem: The reason why this rank couldn't copy its state, or None.
            spot_check_key: The key of the tensor whose digest is in the vote, or None.
            spot_check_digest: That tensor's digest, or 0.
            replicated: The live replicated tensors, which are read only if the spot check fails.
            with_mirror: If False, the snapshot is only sealed, and the next snapshot overwrites it.
            precedes_request: If True on any rank, the snapshot is only checked.
        """
        non_finite_key = None if memory_problem else snapshot_store.non_finite_key()
        vote = SnapshotVote(
            out_of_memory=bool(memory_problem),
            non_finite=bool(non_finite_key),
            pin_error=snapshot_store.pin_error(),
            spot_check_digest=spot_check_digest,
            precedes_request=precedes_request,
        )
        minimum, maximum = map(SnapshotVote._make, self._snapshot_peers.extremes(vote))

        if maximum.non_finite:
            key = self._snapshot_peers.gather_texts(non_finite_key)[0]
            raise_not_finite(key, step=step, finite_step=self._contents.finite_step, is_driven=self._contents.is_driven)
        if minimum.spot_check_digest != maximum.spot_check_digest:
            # Each rank copies only a share of its replica, so the mismatch may be a NaN that no copy contains.
            self._contents.require_finite(replicated, step=step, peers=self._snapshot_peers)
            raise replica_mismatch_error(
                spot_check_key or "a tensor", "the ranks", advice=self._contents.per_rank_advice
            )
        if maximum.pin_error:
            text = f"memory can't be pinned (CUDA error {maximum.pin_error:.0f}), so snapshots are slower"
            self._messages.warn_once(text, topic="pinning")

        # Several ranks may report a problem. `max` picks the same report on all ranks.
        if maximum.out_of_memory:
            reason = max(self._snapshot_peers.gather_texts(memory_problem))
            self._stop_taking_snapshots(reason)
        elif not maximum.precedes_request:
            self._contents.finite_step = max(self._contents.finite_step, step)
            self._agreed_signature = signature
            snapshot_store.seal(step)
            if with_mirror:
                self._commit_snapshot(snapshot_store, step)

    def _commit_snapshot(self, snapshot_store: SnapshotStore, step: int) -> None:
        try:
            snapshot_store.mirror()
        except NoMemoryError as error:
            self._stop_taking_snapshots(str(error))
            return

        # The median ignores a mirror that an outage has delayed. The higher median is used because the first snapshot
        # lacks the optimizer's state.
        self._mirror_durations.append(snapshot_store.mirror_seconds)
        self._schedule.mirror_at = time.monotonic() + pause_after_mirror(statistics.median_high(self._mirror_durations))

        # The previous snapshot may be given up only when all ranks have sealed their parts and received their mirrors.
        self._snapshot_peers.barrier()
        snapshot_store.commit()
        self._meter.record_snapshot(step)

    def _stop_taking_snapshots(self, reason: str) -> None:
        """Disable snapshots for the rest of this State's life, but keep the last committed snapshot."""
        assert self._snapshot_store is not None
        self._snapshot_store.abandon()
        self._disabled_snapshot_store = self._snapshot_store
        self._snapshot_store = None
        if self._checkpoint_store:
            consequence = "a failure now costs the steps since the last checkpoint"
        else:
            consequence = "set State's path to save checkpoints instead"
        self._messages.warn(f"no more snapshots are taken: {reason}; {consequence}")

    def _wait_for_vote(self) -> None:
        """Wait for the pending vote and its snapshot. Errors of the thread are raised here."""
        pending_vote = self._pending_vote
        self._pending_vote = None
        if pending_vote is not None:
            with self._skipping_if_driven():
                pending_vote.result()

    def _check_tensors(self, capture: CapturedState) -> None:
        self._contents.check_tensors(capture)
        self._checked_signature = capture.signature()

    # -- checkpoints -------------------------------------------------------------------------------------------------

    def _begin_checkpoint(
        self, step: int, position: Any, *, copy_tensors: bool, copied: CopiedState | None = None, is_last: bool = False
    ) -> None:
        """Start writing a checkpoint in a thread.

        If `copy_tensors` is False, the thread reads the live tensors, so the caller must wait for the checkpoint
        before training continues. `copied` is the snapshot of the same step or, for live tensors, a capture that is
        known to be finite. `is_last` means that this generation writes no further checkpoint.
        """
        assert self._checkpoint_store is not None
        capture, copies = copied or CopiedState(self._capture(step, position), [])
        if self._contents.has_stepped:  # Before the first step, the ranks may not have synchronized their weights.
            self._check_tensors(capture)

        chunks = [*capture.rank_local, *capture.checkpoint_share(self._writer_index, self._peers.size)]
        deferred_copies: list[_DeferredCopy] = []
        lacks_memory = False
        if copy_tensors:
            try:
                require_memory(sum(chunk.tensor.nbytes for chunk in chunks) * self._local_world_size)
                chunks, deferred_copies = _copy_to_host(chunks, snapshot=copies)
                capture = capture.without_tensors()
            except NoMemoryError:
                lacks_memory = True

        # A finished program may run again and again, and save after its skipped loop. That must not fill the disk.
        last = self._checkpoint_position
        has_final_checkpoint = last is not None and last.completed_total is not None and last.step == step
        ends_loop = position.completed_total is not None and not has_final_checkpoint
        if position != self._attempted_position:  # A repeated attempt has the kind of the first attempt.
            self._attempted_position = position
            self._attempted_kind = self.final_kind if ends_loop else self._next_kind
            if self._attempted_kind == "permanent" and step in self._repeated_steps and not ends_loop:
                self._repeated_steps.pop()
                self._attempted_kind = "regular"
        self._checkpoint_position = position
        self._checkpoint_started_at = time.time()
        self._schedule.checkpoint_at = time.monotonic() + self.save_interval_seconds
        if deferred_copies:
            self._snapshots_are_free.clear()
        self._pending_checkpoint = self._start_thread(
            self._write,
            self._checkpoint_store,
            capture,
            chunks,
            kind=self._attempted_kind,
            completes=ends_loop and self._attempted_kind == "permanent",
            is_last=is_last,
            is_finite=not copy_tensors and copied is not None,
            deferred_copies=deferred_copies,
            disabled_snapshot_store=self._disabled_snapshot_store,
        )
        if lacks_memory:
            wait_until(self._pending_checkpoint.done)

    def _write(
        self,
        checkpoint_store: CheckpointStore,
        capture: CapturedState,
        chunks: list[Chunk],
        *,
        kind: Kind,
        completes: bool,
        is_last: bool,
        is_finite: bool,
        deferred_copies: list[_DeferredCopy],
        disabled_snapshot_store: SnapshotStore | None,
    ) -> None:
        """Write a checkpoint, and then free the snapshots of a disabled store. This runs in a background thread."""
        started_at = time.monotonic()
        try:
            with torch.inference_mode():  # The training thread may have created the targets in this mode.
                while deferred_copies:  # A remaining reference would keep the snapshot's memory mapped.
                    torch.Tensor.copy_(*deferred_copies.pop())
        finally:
            self._snapshots_are_free.set()
        if not is_finite:
            self._contents.require_finite(chunks, step=capture.step, peers=checkpoint_store.peers)
        self._contents.finite_step = max(self._contents.finite_step, capture.step)
        write = functools.partial(checkpoint_store.write, capture, chunks, kind, completes)
        is_permanent = checkpoint_store.peers.gather(kind)[0] == "permanent"
        if is_permanent:
            self._lost_steps |= {capture.step}  # The step counts as lost until the write has succeeded.
        with self._meter.writing():
            if is_last or is_permanent:
                self._repeat_during_outage(write, checkpoint_store, step=capture.step)
            else:
                write()
        if is_permanent:
            self._lost_steps -= {capture.step}
        self._meter.record_checkpoint_duration(time.monotonic() - started_at)
        self._contents.saved_at = self._checkpoint_started_at
        self._meter.record_checkpoint(capture.step)

        if disabled_snapshot_store is not None:
            disabled_snapshot_store.release()
            self._disabled_snapshot_store = None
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

    def _wait_for_checkpoint(self, *, must_succeed: bool) -> None:
        """Wait for the pending checkpoint. A `CheckpointError` becomes a warning unless the checkpoint is required."""
        pending_checkpoint = self._pending_checkpoint
        self._pending_checkpoint = None
        self._background_step = None
        if pending_checkpoint is None:
            return

        wait_until(pending_checkpoint.done)  # Hang detection could mistake a long wait in `result` for a hang.
        try:
            pending_checkpoint.result()
        except (CheckpointError, NotFiniteError) as error:
            self._checkpoint_position = None
            if not self._contents.is_driven and (must_succeed or isinstance(error, NotFiniteError)):
                raise
            self._messages.warn(f"a checkpoint has failed: {error}. {self._meter.describe_saved_steps()}")


def _copy_to_host(chunks: list[Chunk], *, snapshot: list[Chunk]) -> tuple[list[Chunk], list[_DeferredCopy]]:
    """Return new chunks in CPU memory. Those that are in the snapshot stay empty until the deferred copies are made."""
    sources = {(chunk.leaf.key, chunk.offsets): chunk.tensor for chunk in snapshot}
    new_chunks = []
    deferred_copies = []
    for chunk in chunks:
        source = sources.get((chunk.leaf.key, chunk.offsets))
        target = allocate_uninherited(chunk)
        if source is None:
            target.copy_(chunk.tensor)
        else:
            deferred_copies.append((target, source))
        new_chunks.append(chunk._replace(tensor=target))
    return new_chunks, deferred_copies


def _is_running(job: Future[None] | None) -> bool:
    return job is not None and not job.done()


def _gpu_selector() -> Callable[[], None] | None:
    """Return a thread initializer that selects the caller's GPU, or None without CUDA. Threads default to GPU 0."""
    if not torch.cuda.is_initialized():
        return None
    return functools.partial(torch.cuda.set_device, torch.cuda.current_device())
