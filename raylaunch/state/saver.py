"""Loads the newest snapshot or checkpoint of a `State`, and takes new ones between the steps.

Training waits only while the tensors are copied. A thread then completes the snapshot: the ranks vote on whether it is
usable, mirror it to the next node, and commit it. The same vote decides when the next snapshot and the next checkpoint
are due, so all ranks take them at the same steps. A second thread writes the checkpoints.
"""

from __future__ import annotations

import functools
import time
from collections.abc import Callable
from concurrent.futures import Future, ThreadPoolExecutor, wait
from typing import TYPE_CHECKING, Any, NamedTuple

import torch

from raylaunch.core.rank.progress import wait_until
from raylaunch.errors import CheckpointError, StateError
from raylaunch.state.candidates import Checkpoint, Snapshot
from raylaunch.state.checksums import UnreadableError
from raylaunch.state.contents import DIFFERENT_TENSORS, Capture, Contents, differs_between_ranks
from raylaunch.state.gpus import wait_for_gpus
from raylaunch.state.memory import Memory, NoMemoryError, require_memory
from raylaunch.state.messages import Messages
from raylaunch.state.pace import Meter, Pace, Times, interval
from raylaunch.state.peers import Peers
from raylaunch.state.sources import find_sources, read_on_all_ranks
from raylaunch.state.tensors import Chunk, digest
from raylaunch.state.tree import Structure

if TYPE_CHECKING:
    from raylaunch.state.storage import Storage

#: How long a loop that is left early waits for the threads, in seconds. A peer may be hanging.
LEAVING_SECONDS = 10.0
START_ANEW = "To begin at step 0, choose another path"


class Vote(NamedTuple):
    """The view of one rank after it has copied a snapshot. The ranks compute the extremes of each field."""

    out_of_memory: float = False
    non_finite: float = False
    checkpoint_is_due: float = False
    #: CUDA's error code if memory couldn't be pinned.
    pin_error: float = 0
    #: See `Capture.signature`.
    signature: float = 0
    #: The digest of one of the replicated tensors. Each snapshot takes the next tensor.
    sample_digest: float = 0
    step_seconds: float = 0.0
    copy_seconds: float = 0.0
    background_seconds: float = 0.0


class VoteResult(NamedTuple):
    """The result of a vote."""

    times: Times = Times()
    checkpoint_is_due: bool = False


class Saver:
    """Saves and restores the contents of one State. All ranks call each method together.

    The methods take the `step` and the `position` of the training loop. The position is saved as it is, and two equal
    positions must imply equal states.
    """

    def __init__(
        self,
        contents: Contents,
        *,
        memory: Memory | None,
        storage: Storage | None,
        peers: Peers,
        meter: Meter,
        messages: Messages,
        local_world_size: int,
        save_every: float,
        overhead: float,
    ) -> None:
        self._contents = contents
        self._memory = memory
        self._storage = storage
        self._peers = peers
        self._meter = meter
        self._messages = messages
        self._local_world_size = local_world_size
        self._save_every = save_every
        self._overhead = overhead
        self._pace = Pace()
        self._threads = ThreadPoolExecutor(2, "raylaunch-state", _gpu_selector())
        self._voting: Future[VoteResult] | None = None
        self._writing: Future[None] | None = None
        #: The memory of a node that had no room for a new snapshot. It keeps the last one until a checkpoint is newer.
        self._full_memory: Memory | None = None
        self._next_snapshot_step = 0
        self._snapshot_step: int | None = None
        self._snapshot_count = 0
        self._resumed_at = time.monotonic()
        #: The signature of the replicated tensors at their last comparison between the ranks, and at the last vote.
        self._checked_signature: float | None = None
        self._agreed_signature: float | None = None
        #: When the last checkpoint was begun, in seconds since the epoch. A restart doesn't postpone the next one.
        self._checkpoint_at = contents.saved_at
        #: The position of the last checkpoint that was loaded or begun, unless that has failed.
        self._checkpoint_position: Any = None

    # -- restoring ---------------------------------------------------------------------------------------------------

    def restore(self, *, first_step: int, may_reset_per_rank: bool) -> Structure | None:
        """Load the newest snapshot or checkpoint that is intact, and return its structure. None: nothing is saved.

        Snapshots and checkpoints of steps before `first_step` are ignored.

        Raises:
            CheckpointError: The storage can't be used.
            StateError: No checkpoint can be loaded, or the saved state doesn't fit the program.
        """
        sources = find_sources(self._memory, self._storage, first_step=first_step)
        source = None
        structure = None
        problem = ""
        for candidate in sources.candidates:
            try:
                structure = self._load(candidate, may_reset_per_rank=may_reset_per_rank)
            except UnreadableError as error:
                problem = f"{self._describe(candidate)} can't be loaded: {error}"
                self._messages.warn(f"{problem}; it is skipped")
            else:
                source = candidate
                break

        if sources.outage is not None:
            # A run that has a snapshot outlives an outage. Without regular snapshots, a checkpoint may be much newer.
            if source is None or not self._overhead:
                raise sources.outage
            self._messages.warn(f"{sources.outage}. The next checkpoint tries again")
        if source is None and sources.checkpoints:
            raise StateError(f"{problem}, nor can any newer one. {START_ANEW}")
        step = first_step if structure is None else structure.step
        newest_snapshot_step = sources.newest_snapshot_step
        if newest_snapshot_step > step and not (isinstance(source, Snapshot) or problem):
            self._messages.warn(
                f"parts of the snapshot of step {newest_snapshot_step} are missing; training continues at step {step}"
            )
        if self._memory:
            self._memory.keep_only(source if isinstance(source, Snapshot) else None)
        if source is not None and structure is not None:
            is_resized = structure.world_size != self._peers.size
            sizes = f", with {self._peers.size} instead of {structure.world_size} ranks" if is_resized else ""
            self._messages.warn(f"continuing from {self._describe(source)}{sizes}")
        if isinstance(source, Snapshot):
            self._meter.record_snapshot(step)
        elif structure is not None:
            self._checkpoint_position = structure.position
            self._contents.saved_at = time.time()
        checkpoint_steps = [checkpoint.step for checkpoint in sources.checkpoints if checkpoint.step <= step]
        self._meter.record_checkpoint(max(checkpoint_steps, default=-1))
        self._checkpoint_at = self._contents.saved_at
        self._contents.finish_restoring()
        return structure

    def _load(self, candidate: Snapshot | Checkpoint, *, may_reset_per_rank: bool) -> Structure:
        """Load a snapshot or a checkpoint. Raises `UnreadableError` before any object has got its state dict."""
        try:
            pickled, fill = read_on_all_ranks(lambda: self._open(candidate), self._peers)
            structure = read_on_all_ranks(lambda: self._contents.unpickle(pickled), self._peers)
            restoration = self._contents.prepare(structure, may_reset_per_rank=may_reset_per_rank)
            with torch.no_grad():
                if isinstance(candidate, Snapshot):  # This uses collectives, whose errors don't mean damage.
                    fill(restoration.targets)
                else:
                    read_on_all_ranks(lambda: fill(restoration.targets), self._peers)
            self._contents.apply(restoration, is_same_run=isinstance(candidate, Snapshot))
        except CheckpointError:
            raise
        except StateError as error:  # An older one wouldn't fit either.
            advice = f". {START_ANEW}" if self._storage else ""
            raise StateError(f"{self._describe(candidate)} doesn't fit this program: {error}{advice}") from error
        return structure

    def _open(self, candidate: Snapshot | Checkpoint) -> tuple[bytes, Callable[[dict[str, torch.Tensor]], None]]:
        if isinstance(candidate, Checkpoint):
            assert self._storage is not None
            return self._storage.loader(candidate)
        assert self._memory is not None
        loader = self._memory.loader(candidate, self._contents.describer)
        if loader is None:
            raise UnreadableError("its checksum is wrong")
        return loader

    def _describe(self, candidate: Snapshot | Checkpoint) -> str:
        if isinstance(candidate, Checkpoint) and self._storage is not None:
            return f"the checkpoint {self._storage.url(candidate.name)}"
        return f"the snapshot of step {candidate.step} in memory"

    # -- the training loop's side ------------------------------------------------------------------------------------

    def save_if_due(self, step: int, position: Any) -> None:
        """Take a snapshot and begin a checkpoint, if they are due at this step."""
        if step < self._next_snapshot_step:
            return
        if self._takes_snapshots:
            wait_for_gpus(self._contents.gpus)  # This time belongs to the steps. Afterwards, the GPUs are idle.
        with self._meter.blocking():
            if self._snapshot_step is not None:
                steps_made = max(1, step - self._snapshot_step)
                self._pace.steps.append((time.monotonic() - self._resumed_at) / steps_made)
            plan = self._wait_for_vote()
            if plan.checkpoint_is_due:
                self._begin_checkpoint(step, position, in_background=True)
            steps = interval(plan.times, self._overhead if self._takes_snapshots else 0.0)
            self._begin_snapshot(step, position, copies=self._takes_snapshots, next_vote_in=steps * plan.times.step)
            self._next_snapshot_step = step + steps
            self._resumed_at = time.monotonic()

    def save_now(self, step: int, position: Any, *, must_succeed: bool) -> None:
        """Take a snapshot, then write a checkpoint, and wait for both.

        Raises:
            CheckpointError: The checkpoint can't be written, and `must_succeed` is set. Otherwise that is a warning.
        """
        self._wait_for_vote()
        if self._memory is not None:
            self._begin_snapshot(step, position, copies=True)
            self._wait_for_vote()
        self._wait_for_checkpoint(must_succeed=False)
        if self._storage is not None and self._checkpoint_position != position:
            self._begin_checkpoint(step, position, in_background=False)
            self._wait_for_checkpoint(must_succeed=must_succeed)

    def wait_briefly(self) -> None:
        """Give the threads a moment to finish. A program that has left its loop may destroy its process groups next."""
        jobs: list[Future[Any]] = [job for job in (self._voting, self._writing) if job is not None]
        wait(jobs, LEAVING_SECONDS)

    def release_threads(self) -> None:
        """Let the threads end after their current work, and unmap the snapshots. The agent keeps the snapshots."""
        self._threads.shutdown(wait=False)
        self._memory = None

    def release_groups(self) -> None:
        """Destroy the process groups. No work may be pending."""
        self._peers.close()
        if self._storage is not None:
            self._storage.peers.close()

    @property
    def has_storage(self) -> bool:
        """Whether checkpoints are written."""
        return self._storage is not None

    @property
    def _takes_snapshots(self) -> bool:
        return self._memory is not None and self._overhead > 0

    # -- snapshots ---------------------------------------------------------------------------------------------------

    def _begin_snapshot(self, step: int, position: Any, *, copies: bool, next_vote_in: float = 0.0) -> None:
        """Copy the state to memory, and leave the rest to a thread. Without `copies`, the ranks only vote."""
        vote = Vote()
        problem = ""
        sample_key = ""
        began = time.monotonic()
        # Without snapshots, one capture still reports invalid entries long before the first checkpoint.
        needs_first_check = self._contents.has_stepped and self._checked_signature is None
        if copies or needs_first_check:
            capture = self._contents.capture(step, position)
            has_new_tensors = self._agreed_signature not in (None, self._checked_signature)
            checks = self._contents.has_stepped and (needs_first_check or has_new_tensors)
            if checks:
                self._check_tensors(capture)
            vote = vote._replace(signature=capture.signature())
        if copies and self._memory is not None:
            if self._contents.has_stepped and self._peers.size > 1 and capture.replicated:
                sample = capture.replicated[self._snapshot_count % len(capture.replicated)]
                sample_key = sample.leaf.key
                vote = vote._replace(sample_digest=digest(sample.tensor))
            try:
                reuses_memory = self._memory.copy(capture)
                if reuses_memory and not checks:
                    self._pace.copies.append(time.monotonic() - began)
            except NoMemoryError as error:
                problem = str(error)

        if self._writing is not None and self._writing.done():
            self._wait_for_checkpoint(must_succeed=False)
        is_time = time.time() + next_vote_in >= self._checkpoint_at + self._save_every
        vote = vote._replace(
            out_of_memory=bool(problem),
            checkpoint_is_due=self._storage is not None and is_time and self._writing is None,
        )
        self._snapshot_step = step
        self._snapshot_count += 1
        self._voting = self._threads.submit(
            self._complete_snapshot,
            step,
            vote,
            memory=self._memory if copies else None,
            problem=problem,
            sample_key=sample_key,
        )

    def _complete_snapshot(
        self, step: int, vote: Vote, *, memory: Memory | None, problem: str, sample_key: str
    ) -> VoteResult:
        """Vote with the other ranks, and commit the copy in `memory`. This runs in a thread, during the next step."""
        began = time.monotonic()
        non_finite_key = memory.non_finite() if memory is not None and not problem else ""
        times = self._pace.medians()
        vote = vote._replace(
            non_finite=bool(non_finite_key),
            pin_error=0 if memory is None else memory.pin_error(),
            step_seconds=times.step,
            copy_seconds=times.copy,
            background_seconds=times.background,
        )
        lowest, highest = map(Vote._make, self._peers.extremes(vote))

        if lowest.signature != highest.signature:
            raise StateError(DIFFERENT_TENSORS)
        if lowest.sample_digest != highest.sample_digest and not highest.non_finite:
            raise differs_between_ranks(sample_key, "the ranks")
        if highest.pin_error:
            text = f"memory can't be pinned (CUDA error {highest.pin_error:.0f}), so snapshots are slower"
            self._messages.warn_once(text, topic="pinning")
        if highest.out_of_memory:
            self._stop_taking_snapshots(max(self._peers.gather(problem)))
        elif highest.non_finite:
            self._messages.warn_once(_not_finite(max(self._peers.gather(non_finite_key)), step), topic="non-finite")
        elif memory is not None:
            self._agreed_signature = highest.signature
            self._commit_snapshot(memory, step)
            self._pace.backgrounds.append(time.monotonic() - began)
        return VoteResult(
            times=Times(step=highest.step_seconds, copy=highest.copy_seconds, background=highest.background_seconds),
            checkpoint_is_due=bool(lowest.checkpoint_is_due and not highest.non_finite),
        )

    def _commit_snapshot(self, memory: Memory, step: int) -> None:
        memory.seal(step)
        try:
            memory.mirror()
        except NoMemoryError as error:
            self._stop_taking_snapshots(str(error))
            return
        self._peers.maximum([0])  # Afterwards, all ranks have sealed their parts and have received their mirrors.
        memory.commit()
        self._meter.record_snapshot(step)

    def _stop_taking_snapshots(self, reason: str) -> None:
        assert self._memory is not None
        self._memory.abandon()
        self._full_memory = self._memory
        self._memory = None
        consequence = "a failure now costs the steps since the last checkpoint" if self._storage else "set State's path"
        self._messages.warn(f"no more snapshots are taken: {reason}; {consequence}")

    def _wait_for_vote(self) -> VoteResult:
        voting = self._voting
        self._voting = None
        return VoteResult() if voting is None else voting.result()

    def _check_tensors(self, capture: Capture) -> None:
        self._contents.check_tensors(capture)
        self._checked_signature = capture.signature()

    # -- checkpoints -------------------------------------------------------------------------------------------------

    def _begin_checkpoint(self, step: int, position: Any, *, in_background: bool) -> None:
        """Write a checkpoint in a thread. Unless it is written `in_background`, the caller must wait for it."""
        assert self._storage is not None
        capture = self._contents.capture(step, position)
        if self._contents.has_stepped:  # Before the first step, the ranks may not have synchronized their weights.
            self._check_tensors(capture)
        chunks = [*capture.own, *capture.share(self._peers.rank, self._peers.size)]
        lacks_memory = False
        if in_background:
            try:
                require_memory(sum(chunk.tensor.nbytes for chunk in chunks) * self._local_world_size)
                chunks = [chunk._replace(tensor=chunk.tensor.to("cpu", copy=True)) for chunk in chunks]
                capture = capture.without_tensors()
            except NoMemoryError:
                lacks_memory = True
        self._checkpoint_position = position
        self._checkpoint_at = time.time()
        self._writing = self._threads.submit(self._write, self._storage, capture, chunks, self._full_memory)
        if lacks_memory:
            wait_until(self._writing.done)

    def _write(self, storage: Storage, capture: Capture, chunks: list[Chunk], full_memory: Memory | None) -> None:
        if key := storage.write(capture, chunks):
            raise NotFiniteError(_not_finite(key, capture.step))
        self._contents.saved_at = self._checkpoint_at
        self._meter.record_checkpoint(capture.step)
        if full_memory is not None:
            full_memory.release()
            self._full_memory = None
            self._meter.record_snapshot(-1)

    def _wait_for_checkpoint(self, *, must_succeed: bool) -> None:
        writing = self._writing
        self._writing = None
        if writing is None:
            return
        wait_until(writing.done)  # A rank that waits in this function doesn't count as hung.
        try:
            writing.result()
        except CheckpointError as error:
            self._checkpoint_position = None
            if must_succeed:
                raise
            if isinstance(error, NotFiniteError):
                self._messages.warn_once(str(error), topic="non-finite")
            else:
                self._messages.warn(f"a checkpoint has failed: {error}")


class NotFiniteError(CheckpointError):
    """A checkpoint wasn't written because training has diverged. A restart continues before that happened."""


def _not_finite(key: str, step: int) -> str:
    return f"{key} has NaN or infinity after {step} steps, so the state isn't saved"


def _gpu_selector() -> Callable[[], None] | None:
    """Return a function that selects this thread's GPU in another thread, which would otherwise use GPU 0."""
    if not torch.cuda.is_initialized():
        return None
    return functools.partial(torch.cuda.set_device, torch.cuda.current_device())
