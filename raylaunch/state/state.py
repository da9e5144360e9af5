"""`State`: restores a training, and decides when to take a snapshot or write a checkpoint."""

from __future__ import annotations

import functools
import hashlib
import importlib.util
import itertools
import json
import logging
import math
import os
import time
from collections.abc import Callable, Iterable, Iterator, Mapping
from concurrent.futures import Future, ThreadPoolExecutor, wait
from typing import TYPE_CHECKING, Any, NamedTuple

import torch

from raylaunch.context import STEPS_LIMIT, Context, get_context
from raylaunch.coordinator.snapshots import Checkpoint, Snapshot, candidates
from raylaunch.errors import ConfigError, StateError
from raylaunch.protocol.agent_socket import NOTICE, ask_agent
from raylaunch.rank.waiting import wait_until
from raylaunch.state.arguments import check_arguments, integer
from raylaunch.state.batches import Batches
from raylaunch.state.contents import DIFFERENT_TENSORS, Capture, Chunk, Contents, Structure, digests
from raylaunch.state.generators import seed_generators, set_generators
from raylaunch.state.gpus import wait_for_gpus
from raylaunch.state.memory import Memory, NoMemoryError, require_memory
from raylaunch.state.pace import Meter, Pace, Times, interval
from raylaunch.state.peers import Peers

if TYPE_CHECKING:
    from raylaunch.state.storage import Storage

#: How long a loop that is left early waits for a snapshot or a checkpoint, in seconds. A peer may be hanging.
LEAVING_SECONDS = 10.0
ANEW = "To begin at step 0, choose another path"
ONLY_IN_MEMORY = (
    "it is kept only in memory. It is lost when the run ends, or when a drain or a failure takes the only nodes that"
    " hold a part of it"
)
#: Numbers the States of a process. Those without a path find their snapshots by this number.
_ORDINALS = itertools.count()


class Verdict(NamedTuple):
    """What the ranks have agreed on after a snapshot."""

    times: Times = Times()
    checkpoint_is_due: bool = False


class State:
    """What training needs in order to continue after a failure. It is restored when it is created.

        state = raylaunch.State({"model": model, "optimizer": optimizer}, path="s3://bucket/run-7")
        loader = DataLoader(data, batch_sampler=state.batches(len(data), global_batch_size=512))
        for step, batch in zip(state.steps(100_000), loader):
            train_step(batch)
        if state.finished:
            export(model)

    Under raylaunch, snapshots lie in the memory of each node and of the next one, and outlive the ranks. Checkpoints go
    to `path`. The newest of both is loaded, at any world size. Under torchrun and in a single process there are only
    checkpoints. All ranks create their State together, after they have joined the process group.

    Args:
        entries: by name: objects with `state_dict` and `load_state_dict`, tensors, and plain values. Their tensors must
            be DTensors or equal on all ranks, except for the buffers of modules. The random generators of Python,
            numpy, torch and CUDA are included. `state[name]` reads and sets an entry.
        path: a folder that all nodes share, or an fsspec URL. It is unpickled, so it must be trusted. None: the state
            ends with the run.
        per_rank: entries that differ between ranks. They can't be loaded at another world size.
        save_every: the time between two checkpoints, in seconds. They are written in the background.
        keep: how many checkpoints remain.
        overhead: the share of the training time for which snapshots may block it, from 0 to 1. With 1, there is a
            snapshot after every step, whatever it costs.

    Attributes:
        step: the number of finished steps.
        finished: False if `steps` has ended for a planned change or a stop. The program should then return.

    Raises:
        ConfigError: an argument is invalid.
        StateError: `path` can't be used, none of its checkpoints can be loaded, or they are of another model.
    """

    def __init__(
        self,
        entries: Mapping[str, Any],
        *,
        path: str | os.PathLike[str] | None = None,
        per_rank: Mapping[str, Any] | None = None,
        save_every: float = 600,
        keep: int = 3,
        overhead: float = 0.03,
    ) -> None:
        check_arguments(entries, per_rank or {}, path, save_every, overhead)
        keep = integer("keep", keep, 1)
        self._context = context = get_context()
        self._peers = peers = Peers()
        if peers.size == 1 < context.world_size:
            raise ConfigError("State needs the process group: call init_process_group before you create it")
        if peers.size > 1 and importlib.util.find_spec("numpy") is None:
            raise ConfigError("State needs numpy, as torch's checkpoints and object collectives do: install it")
        self.step, self.finished = 0, True
        self._contents = Contents(dict(entries), dict(per_rank or {}), peers.rank, peers.size)
        self._save_every, self._overhead = save_every, overhead
        self._storage = None if path is None else _open_storage(os.fspath(path), keep, context)
        self._memory: Memory | None = None
        self._agent = "" if context.rank_file is None else str(context.rank_file.parent)
        if self._agent:
            ordinal = next(_ORDINALS)
            name = str(ordinal) if path is None else hashlib.sha256(os.fsencode(path)).hexdigest()[:16]
            self._memory = Memory(self._agent, name, ordinal, context, peers)
        self._pace, self._meter, self._warned = Pace(), Meter(context.rank_file), set[str]()
        self._threads = ThreadPoolExecutor(2, "raylaunch-state", _selects_current_gpu())
        self._sealing: Future[Verdict] | None = None
        self._writing: Future[None] | None = None
        #: The steps of the next snapshot, of the last one, and of the last checkpoint; -1: none.
        self._next_snapshot, self._snapshot_step, self._checkpoint_step = 0, -1, -1
        self._resumed_at = time.monotonic()
        self._restore_generators: Callable[[], None] = lambda: None
        self._contents.capture(0)  # refuses what can't be saved
        self._restore()
        if path is None and not (self.step or context.restart_count):
            self._warn(f"without a path, {ONLY_IN_MEMORY if self._agent else 'nothing is saved'}")
        self._restored_step = self.step
        #: Replicated tensors are compared after a step: before, they may not have been synchronised.
        self._compare_after: float = self.step
        self._signature = 0
        #: When the last checkpoint was begun, in seconds since the epoch. A restart doesn't postpone the next one.
        self._checkpoint_at = self._contents.saved_at

    def __getitem__(self, name: str) -> Any:
        return self._entries_with(name)[name]

    def __setitem__(self, name: str, value: Any) -> None:
        self._entries_with(name)[name] = value

    def __contains__(self, name: object) -> bool:
        return name in self._contents.entries or name in self._contents.per_rank

    def batches(
        self, length: int, global_batch_size: int, *, shuffle: bool = True, seed: int = 0
    ) -> Iterable[list[int]]:
        """Return a batch sampler with this rank's part of each global batch, from the current step on and without end.

        No sample is repeated or skipped, at any world size. The ranks' parts differ by at most one sample, and an
        epoch's last batch is filled from the next epoch. Randomness in a loader's workers isn't restored.

        Args:
            length: the number of samples in the data set.
            global_batch_size: the number of samples in one step, on all ranks together.
            shuffle: whether each epoch has another order.
            seed: determines those orders. It must be the same on all ranks.

        Raises:
            ConfigError: an argument is invalid, or a rank would get no sample.
        """
        rank, size = self._peers.rank, self._peers.size
        length, batch = integer("length", length, 1), integer("global_batch_size", global_batch_size, size)
        earlier = sorted(one for of, one in self._contents.batch_sizes if of == length)
        if earlier and batch not in earlier and self.step == self._restored_step > 0:
            self._warn(
                f"global_batch_size was {earlier[0]}, and is {batch} now, so samples are repeated or skipped once: the"
                " position is the step times that size. Don't derive it from the world size"
            )
        self._contents.batch_sizes |= {(length, batch)}
        return Batches(length, batch, shuffle, integer("seed", seed, 0), rank, size, lambda: self.step)

    def steps(self, total: int) -> Iterator[int]:
        """Yield the numbers of the steps that remain, counted from 0. Between them, the state is saved.

        The loop also ends before a planned change or a stop, at the same step on all ranks: see `finished`. At its end
        a checkpoint is written. After a `break` or an exception nothing is saved, since the step may be half done.

        Raises:
            ConfigError: `total` is invalid.
            StateError: tensors differ between ranks, or the last checkpoint can't be written.
        """
        return self._steps(integer("total", total, 0))

    def _steps(self, total: int) -> Iterator[int]:
        self._restore_generators()  # only now: creating a loader's iterator draws a number
        self._restore_generators, self.finished = lambda: None, True
        planned, saved_at = total if total < STEPS_LIMIT else None, -1
        self._meter.begin(self.step, planned)

        def save() -> None:
            nonlocal saved_at
            with self._meter.blocking():
                self._save_now()
            saved_at = self.step

        try:
            while self.step < total:
                if self.step >= self._next_snapshot:
                    if self._memory is not None and self._overhead > 0:
                        wait_for_gpus(self._contents.gpus)  # that is the steps' time; then the GPUs wait for the host
                    with self._meter.blocking():
                        self._take_turn()
                if not self._context.between_steps(self.step, planned, save=save):
                    self.finished = False
                    break
                yield self.step
                self.step += 1
                self._meter.stepped()
        except GeneratorExit:  # the program may destroy its process groups next
            jobs: list[Future[Any]] = [job for job in (self._sealing, self._writing) if job is not None]
            wait(jobs, LEAVING_SECONDS)
            raise
        self._context.progress(self.step)
        if saved_at != self.step:  # a storage outage must not turn a planned change into a failure
            self._save_now(must_succeed=True)

    # -- restoring ---------------------------------------------------------------------------------------------------

    def _restore(self) -> None:
        labels = self._memory.labels() if self._memory else []
        try:
            checkpoints, outage = self._storage.checkpoints() if self._storage else [], None
        except StateError as error:  # a run that has a snapshot outlives an outage, also if a rank fails meanwhile
            checkpoints, outage = [], error
        if labels and (storage := self._storage):  # what another run has written since is of another training
            newest = max(label.snapshot.step for label in labels)
            checkpoints = [one for one in checkpoints if one.step <= newest or storage.is_own(one)]
        loaded, problems = None, []
        for candidate in candidates(labels, checkpoints):
            if not (problem := self._load(candidate)):
                loaded = candidate
                break
            problems.append(f"{self._describe(candidate)} can't be loaded: {problem}")
            self._warn(f"{problems[-1]}; it is skipped")
        if outage is not None:
            if loaded is None or not self._overhead:  # then the snapshot may be much older than a checkpoint
                raise outage
            self._warn(f"{outage}. The next checkpoint tries again")
        if loaded is None and checkpoints:
            raise StateError(f"{problems[-1]}, nor can any newer one. {ANEW}")
        newest = max((label.snapshot.step for label in labels), default=0)
        if not isinstance(loaded, Snapshot) and newest > self.step and not problems:
            self._warn(f"parts of the snapshot of step {newest} are missing, so training continues at step {self.step}")
        if self._memory:
            self._memory.keep_only(loaded if isinstance(loaded, Snapshot) else None)
        if loaded is not None:
            self._warn(f"continuing from {self._describe(loaded)}")
        self._checkpoint_step = self.step if any(one.step == self.step for one in checkpoints) and not problems else -1
        self._meter.record_checkpoint(max((one.step for one in checkpoints if one.step <= self.step), default=-1))

    def _load(self, candidate: Snapshot | Checkpoint) -> str:
        """Load a snapshot or a checkpoint. Returns why that has failed on any rank, or ""."""
        problem = ""
        try:
            if isinstance(candidate, Snapshot):
                assert self._memory is not None, "it has found it"
                if (loader := self._memory.loader(candidate, self._contents)) is None:
                    return "its checksum is wrong"
                self._apply(*loader)
                self._contents.saved_at = loader[0].saved_at
                self._meter.record_snapshot(self.step)
                return ""
            assert self._storage is not None, "it has found it"
            try:
                self._apply(*self._storage.loader(candidate))
            except StateError:
                raise
            except Exception as error:  # a damaged file may raise anything
                problem = f"{error!r} on rank {self._peers.rank}"
        except StateError as error:  # an older one won't fit either
            advice = f". {ANEW}" if self._storage else ""
            raise StateError(f"{self._describe(candidate)} doesn't fit this program: {error}{advice}") from error
        return next(filter(None, self._peers.gather(problem)), "")

    def _apply(self, structure: Structure, fill: Callable[[dict[str, torch.Tensor]], None]) -> None:
        self._contents.load(structure, fill, "cuda" if torch.cuda.is_available() else "cpu")
        self.step, self._contents.batch_sizes = structure.step, structure.batch_sizes
        if structure.world_size == self._peers.size:
            self._restore_generators = functools.partial(set_generators, structure.generators)
        else:
            self._restore_generators = functools.partial(
                seed_generators, structure.generators, self.step, self._peers.rank
            )

    def _describe(self, candidate: Snapshot | Checkpoint) -> str:
        if isinstance(candidate, Checkpoint) and self._storage is not None:
            return f"the checkpoint {self._storage.url(candidate.name)}"
        return f"the snapshot of step {candidate.step} in memory"

    # -- saving ------------------------------------------------------------------------------------------------------

    def _take_turn(self) -> None:
        """Take a snapshot, begin a checkpoint if one is due, and plan the next turn. All ranks decide alike."""
        if self._snapshot_step >= 0:
            self._pace.steps.append((time.monotonic() - self._resumed_at) / max(1, self.step - self._snapshot_step))
        verdict = self._wait_for_verdict()
        copies = self._memory is not None and self._overhead > 0
        if verdict.checkpoint_is_due:
            self._begin_checkpoint()
        steps = interval(verdict.times, self._overhead if copies else 0.0)
        self._begin_snapshot(copies=copies, next_turn_in=steps * verdict.times.step)
        self._next_snapshot = self.step + steps
        self._resumed_at = time.monotonic()

    def _save_now(self, *, must_succeed: bool = False) -> None:
        """Save the current step to memory, and then to storage. The ranks may be killed before that is done."""
        self._wait_for_verdict()
        if self._memory is not None:
            self._begin_snapshot(copies=True)
            self._wait_for_verdict()
        self._wait_for_checkpoint(must_succeed=False)
        if self._storage is not None and self._checkpoint_step != self.step:
            self._begin_checkpoint(in_background=False)
            self._wait_for_checkpoint(must_succeed=must_succeed)

    def _begin_snapshot(self, *, copies: bool, next_turn_in: float = 0.0) -> None:
        """Copy the state to memory, and leave the rest to a thread. Without `copies`, the ranks only agree.

        They agree on whether a checkpoint is due at the next turn, which is expected in `next_turn_in` seconds.
        """
        problem, signature = "", self._signature
        if copies and self._memory is not None:
            began, compares = time.monotonic(), self.step > self._compare_after
            capture = self._capture()
            signature = capture.signature()
            try:
                if self._memory.copy(capture) and not compares:
                    self._pace.copies.append(time.monotonic() - began)
            except NoMemoryError as error:
                problem = str(error)
        if self._writing is not None and self._writing.done():
            self._wait_for_checkpoint(must_succeed=False)
        early = self._storage is None or time.time() + next_turn_in < self._checkpoint_at + self._save_every
        self._snapshot_step = self.step
        self._sealing = self._threads.submit(self._seal, copies, problem, signature, early or self._writing is not None)

    def _seal(self, copied: bool, problem: str, signature: int, no_checkpoint: bool) -> Verdict:
        """Agree with the other ranks, and commit the copy. Runs in a thread, while the next step is made."""
        began, step, memory = time.monotonic(), self._snapshot_step, self._memory if copied else None
        non_finite = memory.non_finite() if memory is not None and not problem else ""
        numbers = [bool(problem), bool(non_finite), no_checkpoint, signature, -signature, *self._pace.medians()]
        pin_error: float = 0 if memory is None else memory.pin_error()
        pin_error, fails, diverged, not_due, highest, lowest, *times = self._peers.maximum([pin_error, *numbers])
        if pin_error:
            self._warn(f"memory can't be pinned (CUDA error {pin_error:.0f}), so snapshots are slower", once="pinning")
        if highest != -lowest:
            raise StateError(DIFFERENT_TENSORS)
        if signature != self._signature:  # the new tensors are compared at the next snapshot
            self._signature, self._compare_after = signature, step
        try:
            if fails:
                self._give_up_memory(max(self._peers.gather(problem)))
            elif diverged:
                key = max(self._peers.gather(non_finite))
                self._warn(f"{key} has NaN or infinity after {step} steps, so it isn't saved", once="non-finite")
            elif memory is not None:
                memory.seal(step)
                memory.mirror()
                self._peers.maximum([0])  # all ranks have sealed, and have their mirrors
                memory.commit()
                self._meter.record_snapshot(step)
                self._pace.backgrounds.append(time.monotonic() - began)
        except NoMemoryError as error:
            self._give_up_memory(str(error))
        return Verdict(Times(*times), not not_due and not diverged)

    def _wait_for_verdict(self) -> Verdict:
        sealing, self._sealing = self._sealing, None
        return Verdict() if sealing is None else sealing.result()

    def _give_up_memory(self, why: str) -> None:
        assert self._memory is not None, "it has been used"
        self._meter.record_snapshot(-1)
        self._memory.release()
        self._memory = None
        rest = "a failure now costs the steps since the last checkpoint" if self._storage else "set State's path"
        self._warn(f"no snapshots are kept in memory: {why}; {rest}")

    def _capture(self) -> Capture:
        """Return the current state. Raises `StateError` if tensors that are saved only once differ between ranks."""
        capture = self._contents.capture(self.step)
        if self.step > self._compare_after and self._peers.size > 1:
            first, *others = self._peers.gather(digests(capture.replicated))
            for rank, other in enumerate(others, 1):
                if different := first.items() ^ other.items():
                    raise StateError(
                        f"{min(different)[0]} differs between rank 0 and rank {rank}, but State would save only one of"
                        " them. If that is intended, move its entry to per_rank. If not, wrap the model in DDP"
                    )
        if self.step > self._compare_after:
            self._compare_after = math.inf
        return capture

    def _begin_checkpoint(self, *, in_background: bool = True) -> None:
        """Write the current step in a thread. The caller must wait for that unless it is `in_background`."""
        assert self._storage is not None, "otherwise none is due"
        capture = self._capture()
        chunks = [*capture.own, *capture.share(self._peers.rank, self._peers.size)]
        blocks = False
        if in_background:
            try:
                require_memory(sum(chunk.tensor.nbytes for chunk in chunks) * self._context.local_world_size)
                chunks = [chunk._replace(tensor=chunk.tensor.to("cpu", copy=True)) for chunk in chunks]
            except NoMemoryError:
                blocks = True
        self._checkpoint_step, self._checkpoint_at = self.step, time.time()
        self._writing = self._threads.submit(self._write, self._storage, capture, chunks)
        if blocks:
            wait_until(self._writing.done)

    def _write(self, storage: Storage, capture: Capture, chunks: list[Chunk]) -> None:
        if key := storage.write(capture, chunks):
            self._warn(f"{key} has NaN or infinity after {capture.step} steps, so it isn't saved", once="non-finite")
        else:
            self._contents.saved_at = self._checkpoint_at
            self._meter.record_checkpoint(capture.step)
        if storage.foreign:
            other = storage.url(max(storage.foreign).name)
            self._warn(
                f"another run has written {other}. Give each run its own path, or a new one may continue either",
                once="foreign",
            )

    def _wait_for_checkpoint(self, *, must_succeed: bool) -> None:
        writing, self._writing = self._writing, None
        if writing is None:
            return
        wait_until(writing.done)  # a rank that waits there doesn't count as hung
        try:
            writing.result()
        except StateError as error:
            step, self._checkpoint_step = self._checkpoint_step, -1
            if must_succeed:
                raise
            self._warn(f"the checkpoint of step {step} has failed: {error}")

    def _warn(self, text: str, once: str = "") -> None:
        """Have rank 0 tell the user. `once`: a topic that isn't repeated."""
        if self._peers.rank or once in self._warned:
            return
        if once:
            self._warned.add(once)
        if not (self._agent and ask_agent(self._agent, f"{NOTICE} {json.dumps(f'State: {text}')}", LEAVING_SECONDS)):
            logging.getLogger("raylaunch").warning("State: %s", text)

    def _entries_with(self, name: str) -> dict[str, Any]:
        return self._contents.per_rank if name in self._contents.per_rank else self._contents.entries


def _selects_current_gpu() -> Callable[[], None] | None:
    """Return a function that selects this thread's GPU in another thread, which would otherwise use GPU 0."""
    return (
        functools.partial(torch.cuda.set_device, torch.cuda.current_device()) if torch.cuda.is_initialized() else None
    )


def _open_storage(path: str, keep: int, context: Context) -> Storage:
    from raylaunch.state.storage import Storage  # DCP takes a second to import

    try:
        return Storage(path, keep, context.run_id, context.is_current)
    except (ImportError, ValueError) as error:  # fsspec names the package that a URL needs
        raise ConfigError(f"path={path!r}: {error}") from error
