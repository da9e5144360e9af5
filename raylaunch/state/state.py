"""`State`: the public class. It checks its arguments, and connects the entries, the saver and the loop."""

from __future__ import annotations

import hashlib
import importlib.util
import os
from collections.abc import Callable, Collection, Iterator, Mapping
from types import TracebackType
from typing import TYPE_CHECKING, Any

import torch.distributed as dist

from raylaunch.context import Context, get_context
from raylaunch.errors import StateUsageError
from raylaunch.state.arguments import check_arguments, check_loader_arguments, check_name, check_path, integer
from raylaunch.state.contents import Contents
from raylaunch.state.data import BatchSource, DataOrder
from raylaunch.state.loader import Loader
from raylaunch.state.loop import MEETING_SECONDS, Loop, Position
from raylaunch.state.memory import Memory
from raylaunch.state.messages import Messages
from raylaunch.state.pace import Meter
from raylaunch.state.peers import Peers
from raylaunch.state.saver import Saver
from raylaunch.state.sources import SavedState, peek

if TYPE_CHECKING:
    from raylaunch.state.storage import Storage

ONLY_IN_MEMORY = (
    "it is kept only in memory. It is lost when the run ends, or when a drain or a failure takes the only nodes that"
    " hold a part of it"
)
#: `raylaunch.testing.check_resume` sets this variable in its ranks. Each State then ignores its path, takes a snapshot
#: at every step, and gets a function from the observer, which it calls at each boundary of its loop.
observer: Callable[[Contents, Saver], Callable[[Position], None]] | None = None


class State:
    """Saves and restores the state of a training run. The constructor loads the newest snapshot or checkpoint.

        with raylaunch.State({"model": model, "optimizer": optimizer}, path="s3://bucket/run-7") as state:
            loader = state.loader(dataset, global_batch_size=512)
            for epoch in state.epochs(90):
                for index, batch in loader:
                    train_step(batch)
        export(model)

    A State has one loop, over `epochs` or `steps`, and at most one `loader`. Before a planned change or a stop, the
    loop saves everything and raises `PlannedExit`. So the code after the loop runs only when training is complete.

    Under raylaunch, snapshots are kept in the memory of each node and of the next node, where they outlive the ranks.
    Checkpoints are written to `path`. The newer of both is loaded, at any world size. Under torchrun and in a single
    process, there are only checkpoints. All ranks create their State together, after they have joined the process
    group.

    Args:
        entries: The objects to save, by name. They are restored in place. An entry may be an object with `state_dict`
            and `load_state_dict`, a tensor, a numpy array, a random generator, an immutable value, or a dict, list,
            tuple, deque or dataclass of these. Tensors must be DTensors or equal on all ranks, except for the buffers
            of modules. The global random generators of Python, numpy, torch and CUDA are always saved. `state[name]`
            reads and sets an entry.
        path: A folder that all nodes share, or an fsspec URL. Checkpoints are unpickled, so the path must be trusted.
            With None, the state ends with the run.
        per_rank: Entries that differ between the ranks, such as a `StatefulDataLoader`. They can't be restored at
            another world size.
        skip_frozen: The names of the entries whose frozen parameters aren't saved, such as `["model"]` for LoRA. The
            program must load these parameters before it creates the State. Their checksums are verified at each load
            and at each checkpoint. A dotted name, such as "model.backbone", selects a submodule.
        save_every: The time between two checkpoints, in seconds. They are written in the background.
        keep: The number of checkpoints to keep.
        overhead: The share of the training time for which snapshots may block training, from 0 to 1. With 1, a
            snapshot is taken after every step, whatever it costs.
        first_step: The step at which `steps` begins, for a program that has loaded a checkpoint of its own. Snapshots
            and checkpoints of earlier steps are ignored. The position of a `loader` still begins at the first sample.

    Raises:
        StateUsageError: An argument is invalid.
        CheckpointError: `path` can't be used.
        StateError: An entry can't be restored in place, no checkpoint can be loaded, or the saved state doesn't fit the
            program.
    """

    #: The number of States that this process has created. A State without a path finds its snapshots by its number.
    _count = 0

    def __init__(
        self,
        entries: Mapping[str, Any],
        *,
        path: str | os.PathLike[str] | None = None,
        per_rank: Mapping[str, Any] | None = None,
        skip_frozen: Collection[str] = (),
        save_every: float = 600,
        keep: int = 3,
        overhead: float = 0.03,
        first_step: int = 0,
    ) -> None:
        per_rank = {} if per_rank is None else per_rank
        check_arguments(
            entries, path=path, per_rank=per_rank, skip_frozen=skip_frozen, save_every=save_every, overhead=overhead
        )
        keep = integer("keep", keep, 1)
        first_step = integer("first_step", first_step, 0)
        if observer is not None:
            path = None
            overhead = 1.0
        context = get_context()
        peers = _join_peers(context)
        agent = _agent_folder(context)
        ordinal = State._count
        State._count += 1

        self._peers = peers
        messages = Messages(rank=peers.rank, agent=agent)
        meter = Meter(context.rank_file)
        self._contents = Contents(entries, per_rank=per_rank, skip_frozen=skip_frozen, peers=peers, messages=messages)
        self._contents.capture(0, None)  # This refuses a state dict that can't be pickled.
        saver = Saver(
            self._contents,
            memory=_open_memory(agent, path, ordinal, context, peers) if agent else None,
            storage=None if path is None else _open_storage(os.fspath(path), keep, context, messages),
            peers=peers,
            meter=meter,
            messages=messages,
            local_world_size=context.local_world_size,
            save_every=save_every,
            overhead=overhead,
        )
        is_elastic = bool(per_rank) and len(context.world_sizes) > 1
        saved = saver.restore(first_step=first_step, may_reset_per_rank=is_elastic)

        self._loop = Loop(
            saved,
            first_step=first_step,
            contents=self._contents,
            saver=saver,
            peers=peers,
            context=context,
            meter=meter,
            messages=messages,
            at_boundary=None if observer is None else observer(self._contents, saver),
        )

        is_first_start = saved is None and not context.restart_count
        if is_first_start:
            if path is None and observer is None:
                messages.warn(f"without a path, {ONLY_IN_MEMORY if agent else 'nothing is saved'}")
            self._contents.give_first_advice()
        if is_elastic and (is_first_start or context.generation == 1):
            messages.warn(
                f"the size of this run can change, and the entries {sorted(per_rank)} of per_rank then return to their"
                " initial values. To avoid that, give the run a fixed size, or use state.loader for the data"
            )

    @staticmethod
    def peek(path: str | os.PathLike[str] | None = None) -> SavedState | None:
        """Return the step and the plain values of the newest snapshot or checkpoint, without loading any tensor.

            saved = raylaunch.State.peek("s3://bucket/run-7")
            width = 256 if saved is None else saved.values["config.width"]

        This is for a program that needs saved values in order to build its objects. All ranks call this method
        together, after they have joined the process group. Tensors aren't verified here. If the State finds them
        damaged, it loads an older step, so compare `state.step` with `saved.step` if that matters.

        Args:
            path: The path of the State. With None, the result belongs to the next State that this process creates.

        Returns:
            The saved state, or None if nothing has been saved.

        Raises:
            StateUsageError: `path` is invalid.
            CheckpointError: `path` can't be used, and there is no snapshot.
        """
        check_path(path)
        if observer is not None:
            path = None
        context = get_context()
        peers = _join_peers(context)
        agent = _agent_folder(context)
        messages = Messages(rank=peers.rank, agent=agent, is_muted=True)  # The State gives the same messages.
        memory = _open_memory(agent, path, State._count, context, peers) if agent else None
        storage = None if path is None else _open_storage(os.fspath(path), 1, context, messages)
        saved = peek(memory, storage, peers)
        peers.close()
        if storage is not None:
            storage.peers.close()
        return saved

    @property
    def step(self) -> int:
        """The number of finished steps."""
        return self._loop.position.step

    @property
    def epoch(self) -> int:
        """The number of finished epochs of the State's loader."""
        return self._loop.position.epoch

    def __getitem__(self, name: str) -> Any:
        return self._entries_with(name)[name]

    def __setitem__(self, name: str, value: Any) -> None:
        check_name(name)
        self._entries_with(name)[name] = value

    def __contains__(self, name: str) -> bool:
        return name in self._entries_with(name)

    def __enter__(self) -> State:  # noqa: PYI034 - Self needs Python 3.11
        self._loop.raise_planned_exit_again()
        self._loop.is_in_with_block = True
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        if kind is None:
            self.close()
        else:
            self._loop.abort()

    def loader(
        self,
        dataset: Any,
        global_batch_size: int,
        *,
        batches_per_step: int = 1,
        shuffle: bool = True,
        seed: int = 0,
        group: Any = None,
        **options: Any,
    ) -> Loader:
        """Return the loader of the training data. All ranks call this method once, before the loop.

            loader = state.loader(dataset, global_batch_size=512, num_workers=8, pin_memory=True)

        The loader divides each global batch among the ranks, and State saves how many samples it has handed to the
        program. So no sample is repeated or skipped after a resume, at any world size. If the world size doesn't divide
        the global batch, the ranks' parts differ by one sample.

        While a batch is loaded and collated, the CPU generators of Python, numpy and torch have a seed that belongs to
        that batch and that rank. So augmentation is the same after a resume at the same world size, with any number of
        workers. The training's own generators aren't affected.

        Args:
            dataset: A map-style data set with a length, such as a `torch.utils.data.Dataset`.
            global_batch_size: The number of samples in one batch, on all ranks together.
            batches_per_step: The number of batches whose gradients are accumulated, in a loop over `epochs`.
            shuffle: Whether each epoch has another order of the samples.
            seed: The seed of those orders and of the augmentation. It must be the same on all ranks.
            group: The data-parallel process group, if that isn't the default group. With tensor parallelism, pass
                `mesh["dp"].get_group()`. Processes that have the same rank in their groups get the same batches.
            options: Keyword arguments of `torch.utils.data.DataLoader`, such as `num_workers`, `collate_fn` and
                `pin_memory`. The samplers, `batch_size` and `generator` aren't allowed.

        Raises:
            StateUsageError: An argument is invalid or differs between the ranks, the State already has a loader, or the
                loop has begun.
        """
        self._loop.raise_planned_exit_again()
        check_loader_arguments(dataset, options)
        rank = self._peers.rank if group is None else dist.get_rank(group)
        world_size = self._peers.size if group is None else dist.get_world_size(group)
        if rank < 0:
            raise StateUsageError(f"group: rank {self._peers.rank} isn't a member. Pass each rank's own group")
        order = DataOrder(
            length=integer("len(dataset)", len(dataset), 1),
            global_batch_size=integer("global_batch_size", global_batch_size, world_size),
            batches_per_step=integer("batches_per_step", batches_per_step, 1),
            shuffle=bool(shuffle),
            seed=integer("seed", seed, 0),
        )
        options.pop("drop_last", None)
        try:
            source = BatchSource(dataset, order=order, rank=rank, world_size=world_size, options=options)
        except (TypeError, ValueError) as error:
            raise StateUsageError(f"the DataLoader refuses the arguments of state.loader: {error}") from error
        self._loop.attach(source)
        return Loader(source, self._loop)

    def steps(self, total: int) -> Iterator[int]:
        """Yield the numbers of the remaining steps, counted from 0. The state is saved between two iterations.

            for step in state.steps(100_000):
                for _ in range(4):
                    loss(model, next(batches)).backward()
                optimizer.step()
                optimizer.zero_grad()

        Each iteration must be a whole step, because gradients aren't saved. After the last iteration, a checkpoint is
        written. If the saved loop is complete, nothing is yielded, unless `total` has changed.

        Args:
            total: The number of steps of the whole training.

        Raises:
            PlannedExit: The loop ends for a planned change or a stop, after everything has been saved.
            StateUsageError: `total` is invalid, or the State already has a loop.
            CheckpointError: The last checkpoint can't be written.
            StateError: An entry can't be saved.
        """
        return self._loop.start("steps", integer("total", total, 0))

    def epochs(self, total: int) -> Iterator[int]:
        """Yield the numbers of the remaining epochs, counted from 0. Each epoch must iterate the State's `loader`.

            for epoch in state.epochs(90):
                for index, batch in loader:
                    train_step(batch)
                scheduler.step()

        The state is saved between two steps of the inner loop, and between two epochs. The code below the inner loop
        takes effect exactly once. The code above the inner loop runs again after a resume in the middle of an epoch, so
        reset sums at the end of an epoch, and not at its beginning. In all other respects, this method is like `steps`.

        Args:
            total: The number of epochs of the whole training.
        """
        return self._loop.start("epochs", integer("total", total, 0))

    def save(self, timeout: float = MEETING_SECONDS) -> None:
        """Write a checkpoint, regardless of `save_every`. All ranks call this method.

        Outside of the loop, the method returns when the checkpoint is complete. Inside of the loop, the checkpoint is
        written as soon as the current step has ended, or the current epoch if its last step has begun. A checkpoint
        from the middle of a step couldn't be resumed exactly. A failure to write is then a warning. After a
        `break`, the checkpoint marks the loop as complete, as that of `close` does.

        Args:
            timeout: How long to wait for the other ranks, in seconds.

        Raises:
            CheckpointError: The checkpoint can't be written.
            StateUsageError: Another rank hasn't called this method, or the State has been closed.
        """
        self._loop.save(timeout)

    def close(self, timeout: float = MEETING_SECONDS) -> None:
        """Write the last checkpoint, mark the loop as complete, and release the State's threads and process groups.

        The end of a `with` block calls this method. It is needed after a `break`, since a loop that runs to its end has
        already been saved. Nothing is saved while an exception is being handled, because a step may be half done. The
        entries can still be read afterwards.

        Args:
            timeout: How long to wait for the other ranks after a `break`, in seconds.

        Raises:
            CheckpointError: The checkpoint can't be written.
            StateUsageError: The other ranks haven't left the loop at the same step.
        """
        self._loop.close(timeout)

    def _entries_with(self, name: str) -> dict[str, Any]:
        self._loop.raise_planned_exit_again()
        return self._contents.per_rank if name in self._contents.per_rank else self._contents.entries


def _join_peers(context: Context) -> Peers:
    peers = Peers()
    if peers.size == 1 < context.world_size:
        raise StateUsageError("State needs the process group: call init_process_group before you create it")
    if peers.size > 1 and importlib.util.find_spec("numpy") is None:
        raise StateUsageError("State needs numpy, as torch's checkpoints and object collectives do: install it")
    return peers


def _agent_folder(context: Context) -> str:
    return "" if context.rank_file is None else str(context.rank_file.parent)


def _open_memory(
    agent: str, path: str | os.PathLike[str] | None, ordinal: int, context: Context, peers: Peers
) -> Memory:
    name = str(ordinal) if path is None else hashlib.sha256(os.fsencode(path)).hexdigest()[:16]
    return Memory(agent, name, ordinal, context, peers)


def _open_storage(path: str, keep: int, context: Context, messages: Messages) -> Storage:
    from raylaunch.state.storage import Storage  # DCP takes a second to import.

    return Storage(path, keep, context.run_id, context.is_current, messages)
