"""`State`: the public class, which restores a training and counts its steps."""

from __future__ import annotations

import functools
import hashlib
import importlib.util
import itertools
import os
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping
from typing import TYPE_CHECKING, Any

from raylaunch.context import STEPS_LIMIT, Context, get_context
from raylaunch.errors import StateUsageError
from raylaunch.protocol.agent_socket import HAS_FIXED_SIZE, ask_agent
from raylaunch.state.arguments import check_arguments, integer
from raylaunch.state.batches import Batches
from raylaunch.state.contents import Contents
from raylaunch.state.generators import seed_generators, set_generators
from raylaunch.state.memory import AGENT_TIMEOUT, Memory
from raylaunch.state.messages import Messages
from raylaunch.state.pace import Meter
from raylaunch.state.peers import Peers
from raylaunch.state.saver import Saver

if TYPE_CHECKING:
    from raylaunch.state.storage import Storage

ONLY_IN_MEMORY = (
    "it is kept only in memory. It is lost when the run ends, or when a drain or a failure takes the only nodes that"
    " hold a part of it"
)
#: Numbers the States of a process. Those without a path find their snapshots by this number.
_ORDINALS = itertools.count()


class State:
    """Saves and restores the state of a training run. The constructor loads the newest snapshot or checkpoint.

        state = raylaunch.State({"model": model, "optimizer": optimizer}, path="s3://bucket/run-7")
        loader = DataLoader(data, batch_sampler=state.batches(len(data), global_batch_size=512))
        for step, batch in zip(state.steps(100_000), loader):
            train_step(batch)
        if state.finished:
            export(model)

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
            and at each checkpoint.
        save_every: The time between two checkpoints, in seconds. They are written in the background.
        keep: The number of checkpoints to keep.
        overhead: The share of the training time for which snapshots may block training, from 0 to 1. With 1, a
            snapshot is taken after every step, whatever it costs.

    Attributes:
        step: The number of finished steps.
        finished: False if `steps` has ended for a planned change or a stop. The program should then return.

    Raises:
        StateUsageError: An argument is invalid.
        CheckpointError: `path` can't be used.
        StateError: An entry can't be restored in place, no checkpoint can be loaded, or the saved state doesn't fit the
            program.
    """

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
    ) -> None:
        per_rank = {} if per_rank is None else per_rank
        check_arguments(
            entries, path=path, per_rank=per_rank, skip_frozen=skip_frozen, save_every=save_every, overhead=overhead
        )
        keep = integer("keep", keep, 1)
        context = get_context()
        peers = Peers()
        if peers.size == 1 < context.world_size:
            raise StateUsageError("State needs the process group: call init_process_group before you create it")
        if peers.size > 1 and importlib.util.find_spec("numpy") is None:
            raise StateUsageError("State needs numpy, as torch's checkpoints and object collectives do: install it")
        agent = "" if context.rank_file is None else str(context.rank_file.parent)

        self._context = context
        self._peers = peers
        self._messages = Messages(rank=peers.rank, agent=agent)
        self._meter = Meter(context.rank_file)
        self._contents = Contents(
            entries, per_rank=per_rank, skip_frozen=skip_frozen, peers=peers, messages=self._messages
        )
        self._contents.capture(0, None)  # This refuses a state dict that can't be pickled.
        self._saver = Saver(
            self._contents,
            memory=_open_memory(agent, path, context, peers) if agent else None,
            storage=None if path is None else _open_storage(os.fspath(path), keep, context, self._messages),
            peers=peers,
            meter=self._meter,
            messages=self._messages,
            local_world_size=context.local_world_size,
            save_every=save_every,
            overhead=overhead,
        )
        # A dead agent counts as "no", which must not lead to an error that ends the run.
        is_elastic = bool(agent and per_rank) and not ask_agent(agent, f"{HAS_FIXED_SIZE} null", AGENT_TIMEOUT)
        saved = self._saver.restore(may_reset_per_rank=is_elastic)

        self.step = 0
        self.finished = True
        self._batch_sizes: frozenset[tuple[int, int]] = frozenset()
        self._restore_generators: Callable[[], None] = lambda: None
        if saved is not None:
            self.step, self._batch_sizes = saved.position
            if saved.world_size == peers.size:
                self._restore_generators = functools.partial(set_generators, saved.generators)
            else:
                self._restore_generators = functools.partial(seed_generators, saved.generators, self.step, peers.rank)
        self._restored_step = self.step

        is_first_start = saved is None and not context.restart_count
        if is_first_start:
            if path is None:
                self._messages.warn(f"without a path, {ONLY_IN_MEMORY if agent else 'nothing is saved'}")
            self._contents.suggest_skip_frozen()
        if is_elastic and (is_first_start or context.generation == 1):
            self._messages.warn(
                f"the size of this run can change, and the entries {sorted(per_rank)} of per_rank then return to their"
                " initial values. To avoid that, give the run a fixed size, or let State choose the samples"
            )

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
        earlier = sorted(one for of, one in self._batch_sizes if of == length)
        if earlier and batch not in earlier and self.step == self._restored_step > 0:
            self._messages.warn(
                f"global_batch_size was {earlier[0]}, and is {batch} now, so samples are repeated or skipped once: the"
                " position is the step times that size. Don't derive it from the world size"
            )
        self._batch_sizes |= {(length, batch)}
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
        self._restore_generators()  # Only now, because the creation of a loader's iterator draws a number.
        self._restore_generators = lambda: None
        self.finished = True
        planned = total if total < STEPS_LIMIT else None
        saved_at = None
        self._meter.begin(self.step, planned)

        def save() -> None:
            nonlocal saved_at
            with self._meter.blocking():  # A storage outage must not turn a planned change into a failure.
                self._saver.save_now(self.step, self._position(), must_succeed=False)
            saved_at = self.step

        try:
            while self.step < total:
                self._saver.save_if_due(self.step, self._position())
                if not self._context.between_steps(self.step, planned, save=save):
                    self.finished = False
                    break
                yield self.step
                self.step += 1
                self._contents.has_stepped = True
                self._meter.stepped()
        except GeneratorExit:
            self._saver.wait_briefly()
            raise
        self._context.progress(self.step)
        if saved_at != self.step:
            self._saver.save_now(self.step, self._position(), must_succeed=True)

    def _position(self) -> Any:
        return self.step, self._batch_sizes

    def _entries_with(self, name: str) -> dict[str, Any]:
        return self._contents.per_rank if name in self._contents.per_rank else self._contents.entries


def _open_memory(agent: str, path: str | os.PathLike[str] | None, context: Context, peers: Peers) -> Memory:
    ordinal = next(_ORDINALS)
    name = str(ordinal) if path is None else hashlib.sha256(os.fsencode(path)).hexdigest()[:16]
    return Memory(agent, name, ordinal, context, peers)


def _open_storage(path: str, keep: int, context: Context, messages: Messages) -> Storage:
    from raylaunch.state.storage import Storage  # DCP takes a second to import.

    return Storage(path, keep, context.run_id, context.is_current, messages)
