"""Owns the entries of a `State` on one rank, captures and restores them, and checks both operations.

`saver.py` decides when to save or restore, and calls this module to do it. The rule here is that either an entry is
restored exactly and in place, or the user is told that this is impossible. Problems that can be detected in advance are
reported by the first save, so that the user doesn't discover them only after a failure.

Two kinds of information are saved for these checks. *Settings* are the values with which training began (see
`hyperparameters.py`). *Properties* are facts that a state dict doesn't restore, such as tied weights. State restores
`requires_grad` itself, and warns if another property changes during training.

The program may add *late entries* until its loop starts. The constructor of `State` loads all saved tensors anyway, so
that it can still skip a damaged checkpoint. The tensors of a late entry are kept until the program adds that entry.
"""

from __future__ import annotations

import contextlib
import gc
import pickle
import time
import weakref
import zlib
from collections.abc import Collection, Iterator, Mapping
from dataclasses import dataclass, replace
from typing import Any

import torch
from torch.utils.data import DataLoader

from raylaunch.errors import StateError, StateUsageError
from raylaunch.state import tree
from raylaunch.state.entries import objects
from raylaunch.state.entries.capture import EntryTraversal, InitialInventory, is_array, is_random_generator
from raylaunch.state.entries.differing import find_differing_keys
from raylaunch.state.entries.generators import derive_seed, get_generator_states
from raylaunch.state.entries.hyperparameters import Choice, Hyperparameters
from raylaunch.state.entries.restore import Restoration, is_comparable
from raylaunch.state.entries.stages import Stages
from raylaunch.state.format import NO_LOOP, Definitions, Leaf, Property, Structure
from raylaunch.state.messages import Messages, summarize
from raylaunch.state.peers import PeerGroup
from raylaunch.state.snapshots.gpus import wait_for_gpus
from raylaunch.state.tensors import (
    Chunk,
    TensorDescriber,
    digest,
    element_sum,
    first_non_finite,
    is_sharded,
    local_shard,
    memory_key,
    not_finite_error,
    text_digest,
)

DIFFERENT_TENSORS_MESSAGE = "the ranks have different tensors in State. Create each tensor on all ranks"
_PER_RANK_ADVICE = (
    ". If the difference is intended, move the entry to per_rank, or declare it there with the value None"
)
#: State restores non-tensor values from the pickled structure. For users of `dcp.load`, a checkpoint also stores each
#: value under its own key. DCP takes 0.3 ms per value, so these copies are omitted if an entry has more than this many.
MAX_FLAT_VALUES = 1000
#: The replicated tensors of a checkpoint get one more writer for this many bytes (chosen).
BYTES_PER_WRITER = 32 << 20
#: `StateContents.value_fingerprints` includes tensors with at most this many elements.
MAX_FINGERPRINT_ELEMENTS = 1024


@contextlib.contextmanager
def _garbage_collector_paused() -> Iterator[None]:
    """Pause garbage collection. A capture's temporary objects could trigger a full collection and delay training."""
    was_enabled = gc.isenabled()
    gc.disable()
    try:
        yield
    finally:
        if was_enabled:
            gc.enable()


@dataclass(kw_only=True)
class CapturedState:
    """The state of one rank between two steps. The chunks refer to the live training tensors, not to copies."""

    step: int
    #: The pickled `Structure`.
    structure: bytes
    #: The tensors that are equal on all ranks.
    replicated: list[Chunk]
    #: The tensors that may differ between the ranks: shards, module buffers, and the tensors in `per_rank`.
    rank_local: list[Chunk]
    #: The frozen parameters that `skip_frozen` omits, by key.
    skipped: dict[str, torch.Tensor]
    definitions: Definitions

    def signature(self) -> int:
        """Return a checksum of the keys and shapes of the replicated tensors.

        All ranks must have the same signature, because each rank computes on its own which replicated tensors it
        saves. If the ranks had different lists of tensors, some tensors might not be saved by any rank.
        """
        keys_and_shapes = [(chunk.leaf.key, chunk.leaf.shape) for chunk in self.replicated]
        return zlib.crc32(repr(keys_and_shapes).encode())

    def share(self, index: int, count: int) -> list[Chunk]:
        """Divide the replicated tensors into `count` shares of about equal size, and return the share `index`."""
        shares: list[list[Chunk]] = [[] for _ in range(count)]
        # Each chunk goes to the share that contains its middle byte. Adding 1 keeps the share's index below `count`.
        total = sum(chunk.tensor.nbytes for chunk in self.replicated) + 1
        position = 0
        for chunk in self.replicated:
            middle = position + chunk.tensor.nbytes // 2
            shares[middle * count // total].append(chunk)
            position += chunk.tensor.nbytes
        return shares[index]

    def checkpoint_share(self, rank: int, world_size: int) -> list[Chunk]:
        """Return the replicated tensors that a rank writes into a checkpoint.

        Each rank later reads all of these tensors. If small tensors, such as Adam's step counts, were spread over all
        ranks, each rank would have to read from every file.
        """
        total = sum(chunk.tensor.nbytes for chunk in self.replicated)
        writer_count = min(world_size, total // BYTES_PER_WRITER + 1)
        return self.share(rank, writer_count) if rank < writer_count else []

    def without_tensors(self) -> CapturedState:
        """Return a copy that doesn't keep the training's tensors alive, but has the same signature."""
        empty_tensor = torch.empty(0, device="cpu")
        replicated = [chunk._replace(tensor=empty_tensor) for chunk in self.replicated]
        return replace(self, replicated=replicated, rank_local=[], skipped={})

    def flat_entries(self) -> dict[str, Any]:
        """Return the entries as a flat dict with the keys that DCP would use. A `Leaf` stands for each tensor.

        If a tensor is stored under another key, as a tied weight is, its `Leaf.key` differs from its key in the dict.
        """
        flat: dict[str, Any] = {}
        for name, node in tree.loads(self.structure, self.definitions).entries.items():
            values = dict(tree.flatten({name: node}))
            leaves = {key: value for key, value in values.items() if isinstance(value, Leaf)}
            non_tensor_count = len(values) - len(leaves)
            flat.update(leaves if non_tensor_count > MAX_FLAT_VALUES else values)
        return flat


@dataclass(kw_only=True)
class _LoadedState:
    """The loaded state, which is kept for late entries until the loop starts."""

    structure: Structure
    #: The loaded tensors of the entries that the program may still add, by storage key.
    tensors: dict[str, torch.Tensor]
    #: See `Restoration.keys_by_memory`.
    keys_by_memory: dict[Any, str]
    #: Whether an earlier generation of this run has saved the state.
    is_restart: bool


class StateContents:
    """The entries of a State on one rank. All ranks must call the constructor together.

    Raises:
        StateError: An entry can't be restored exactly.
    """

    def __init__(
        self,
        entries: Mapping[str, Any],
        *,
        per_rank: Mapping[str, Any],
        skip_frozen: Collection[str],
        peers: PeerGroup,
        messages: Messages,
        hyperparameters: Choice = None,
        is_driven: bool = False,
    ) -> None:
        #: Whether an integration has created the State. The user then has no argument `per_rank`.
        self._is_driven = is_driven
        #: The end of each message about tensors that differ between the ranks.
        self.per_rank_advice = "" if is_driven else _PER_RANK_ADVICE
        self._differing_keys: set[str] = set()
        self.entries = dict(entries)
        self.per_rank = dict(per_rank)
        #: The Unix time of the last checkpoint, or of the start of training if there is no checkpoint yet.
        self.saved_at = time.time()
        #: The GPUs on which tensors have been found.
        self.gpus: set[torch.device] = set()
        self.describer = TensorDescriber()
        #: Whether this process has finished a step. Until then, the program may still be setting up its objects.
        self.has_stepped = False
        #: The last step after which the trained tensors are known to have been finite. The `Saver` updates it.
        self.finite_step = 0
        #: The keys of the trained tensors that weren't finite before this process took its first step.
        self._initially_infinite_keys: set[str] = set()
        #: The names of the properties that an integration restores itself, so that their changes need no warning.
        self.restored_properties: Collection[str] = ()
        self._peers = peers
        self._messages = messages
        self._inventory: InitialInventory | None = None
        #: The checksums of the frozen parameters that `skip_frozen` omits, by key.
        self._skipped_checksums: dict[str, int] = {}
        self._loader_states: dict[str, Any] = {}
        self._stage: int | None = None
        self._hyperparameters = Hyperparameters(hyperparameters, world_size=peers.size, messages=messages)
        self._loaded: _LoadedState | None = None
        #: The entries that the program has provided or read. Assigning to any other entry adds a late entry.
        self.known_names = {name for name, value in (self.entries | self.per_rank).items() if value is not None}
        self._properties: dict[Property, str] = {}
        #: The flags at the end of the set-up, and the flags that the loop has changed since then.
        self._initial_requires_grad: dict[str, bool] = {}
        self._changed_requires_grad: dict[str, bool] = {}
        self._loader_seed = torch.initial_seed()
        self._loader_generator: torch.Generator | None = None

        initial = self._traverse()
        self.stages = Stages(_stage_keys(initial, per_rank=self.per_rank), peers, advice=self.per_rank_advice)
        self._stage = self.stages.first_rank
        if self._stage is not None:
            initial = self._traverse()  # A pipeline stores its tensors under other keys.
        self._initial_traversal: EntryTraversal | None = initial
        self._inventory = InitialInventory(initial)
        self._register(initial, names=self.entries | self.per_rank)

        prefixes = tuple(f"{name}." for name in skip_frozen)
        skipped = {key: tensor for key, tensor in initial.frozen.items() if key.startswith(prefixes)}
        self._skipped_checksums = self._checksums(skipped)
        self._check_copies(initial.rank_local, step=0)
        self._warn_about_other_gpus()

    def _register(self, traversal: EntryTraversal, *, names: Collection[str]) -> None:
        """Record the new entries with the given names, as the program has built them."""
        assert self._inventory is not None
        self._inventory.add(traversal, names)
        self._hyperparameters.record_program(traversal, names)
        for property_id, description in traversal.properties.items():
            if tree.belongs_to(property_id.key, names):
                self._properties.setdefault(property_id, description)

        stateful_objects = list(traversal.stateful.values())
        self._has_scaler = any(
            isinstance(value, torch.amp.GradScaler) and value.is_enabled() for value in stateful_objects
        )
        parameter_owners = [
            value for value in stateful_objects if isinstance(value, (torch.nn.Module, torch.optim.Optimizer))
        ]
        self._parameter_owners = [weakref.ref(value) for value in parameter_owners]

        # A DataLoader draws a seed whenever it creates an iterator, and a resume creates one extra iterator. Give the
        # loaders their own generator, so that the extra draw doesn't shift the training's random numbers.
        for value in stateful_objects:
            if isinstance(value, DataLoader) and value.generator is None:
                self._loader_generator = self._loader_generator or torch.Generator(torch.get_default_device())
                value.generator = self._loader_generator
        self.seed_loaders(0)

    @property
    def hyperparameters(self) -> Hyperparameters:
        """The settings of the entries."""
        return self._hyperparameters

    # -- the set-up --------------------------------------------------------------------------------------------------

    def add(self, name: str, value: Any) -> None:
        """Add a late entry, and restore the entry if the loaded state has it. This method uses no collectives."""
        entries = self.per_rank if name in self.per_rank else self.entries
        is_missing = name in self.missing_names()
        is_saved = is_missing or entries.get(name) is not None
        if value is not None:
            self.known_names.add(name)
        if value is None or (tree.is_immutable(value) and not is_missing):
            if not is_saved:
                entries[name] = value
            return

        earlier = self._traverse(uses_inventory=False)
        entries[name] = value
        initial = self._traverse(uses_inventory=False)
        claimed_key = earlier.claimed_key(initial)
        if claimed_key is not None:
            raise StateError(f"an earlier entry refers to {claimed_key}. Pass both entries to the constructor of State")
        self._register(initial, names=[name])

        if is_saved:
            self._restore_late_entry(name, initial, has_objects=is_missing)
        elif self._loaded is not None and self._loaded.structure.position.loop != NO_LOOP:
            self._check_same_entries(self._loaded.structure)  # A new object would begin in the middle of the training.

    def _restore_late_entry(self, name: str, initial: EntryTraversal, *, has_objects: bool) -> None:
        assert self._loaded is not None
        structure = self._loaded.structure
        selection = _select(structure, names=[name])
        self._check_same_entries(structure)
        restoration = Restoration(
            selection,
            initial,
            self.describer,
            self._hyperparameters.settings,
            keys_by_memory=self._loaded.keys_by_memory,
        )
        restoration.fill_from(self._loaded.tensors)
        restoration.apply(self.entries, self.per_rank)
        self._loader_states |= restoration.loader_states

        traversal = self._traverse()
        if structure.world_size == self._peers.size:
            self._report_differences([restoration.differences(traversal)])
        if has_objects:
            self._settle_hyperparameters(traversal)

    def missing_names(self) -> set[str]:
        """Return the names of the loaded entries that can't be restored until the program adds their objects."""
        return set() if self._loaded is None else self._late_names(self._loaded.structure)

    def _late_names(self, structure: Structure) -> set[str]:
        names = (structure.entries | structure.per_rank).keys() - self.known_names
        return {name for name in names if any(tree.belongs_to(key, [name]) for key in structure.object_keys)}

    def require_all_entries(self) -> None:
        """Raise `StateError` if the program hasn't added a loaded entry, which the next checkpoint would lose."""
        missing_names = self.missing_names()
        if missing_names:
            name = min(missing_names)
            raise StateError(
                f"the saved state has the entry {name!r}, but this State doesn't. Pass it to State, or assign"
                f" state[{name!r}] before the loop and before state.save(). To load only some entries, use State.load"
            )

    def _settle_hyperparameters(self, traversal: EntryTraversal) -> None:
        assert self._loaded is not None
        if self.missing_names():
            self._hyperparameters.postpone_rates(traversal)
        else:
            self._hyperparameters.resolve(traversal, self._loaded.structure, is_restart=self._loaded.is_restart)

    def finish_set_up(self) -> None:
        """Check that the entries are complete, and repeat the saved loop's changes of `requires_grad`.

        The flags are restored only now, because DDP and the optimizers must see the same flags as at the first start.
        """
        self.require_all_entries()
        traversal = self._traverse()
        if self._loaded is None:
            for key in traversal.partly_saved_optimizers():
                self._messages.warn(
                    f"{key} trains a parameter that is in no entry, and won't be restored. Add it to State"
                )
        self._loaded = None
        self._initial_requires_grad = {key: tensor.requires_grad for key, tensor in traversal.trainable.items()}
        for key in self._changed_requires_grad.keys() & traversal.trainable.keys():
            traversal.trainable[key].requires_grad_(self._changed_requires_grad[key])

    # -- the steps ---------------------------------------------------------------------------------------------------

    def seed_loaders(self, step: int) -> None:
        """Make the seed that a stateful loader draws for a new epoch depend only on the step."""
        if self._loader_generator is not None:
            self._loader_generator.manual_seed(derive_seed(self._loader_seed, step, self._peers.rank))

    def warn_about_pending_gradients(self) -> None:
        """Warn once if any parameter has a gradient. The loop calls this after a step in which no optimizer stepped."""
        if self._has_scaler or self._peers.rank > 0:  # A scaler skips the optimizer's step if gradients overflow.
            return
        for reference in self._parameter_owners:
            if _has_gradients(reference()):
                self._parameter_owners = []
                self._messages.warn(
                    "a step has left gradients behind, because it didn't end with an optimizer's step. Gradients"
                    " aren't saved, so a resume would lose them. Accumulate within one iteration of state.steps, or"
                    " pass batches_per_step to state.loader in a loop over state.epochs"
                )
                return

    def values(self) -> dict[str, Any]:
        """Return this rank's tensors and other values by key, excluding the state of stateful loaders."""
        traversal = self._traverse()
        loaders = [key for key, value in traversal.stateful.items() if objects.is_loader(value)]
        loader_prefixes = tuple(f"{key}." for key in loaders)

        values = {}
        for key, value in tree.flatten({**traversal.entries, **traversal.per_rank}):
            if f"{key}.".startswith(loader_prefixes):
                continue
            if not isinstance(value, Leaf):
                values[key] = value
            elif key in traversal.tensors:
                values[key] = local_shard(traversal.tensors[key])
        return values

    def value_fingerprints(self) -> dict[str, Any]:
        """Return fingerprints of the non-tensor values and small tensors, so that the loop can detect changes."""
        summaries: dict[str, Any] = {}
        for key, value in self.values().items():
            if isinstance(value, torch.Tensor):
                summaries[key] = digest(value) if value.numel() <= MAX_FINGERPRINT_ELEMENTS else None
            elif is_comparable(value):
                summaries[key] = repr(value)
            elif isinstance(value, torch.Generator):
                summaries[key] = digest(value.get_state())
            elif is_random_generator(value) or (is_array(value) and value.size <= MAX_FINGERPRINT_ELEMENTS):
                summaries[key] = pickle.dumps(value)
        return summaries

    # -- saving ------------------------------------------------------------------------------------------------------

    @_garbage_collector_paused()
    def capture(self, step: int, position: Any) -> CapturedState:
        """Return the current state, or raise `StateError` if it can't be saved. All ranks must call this method."""
        assert self._inventory is not None
        wait_for_gpus(self.gpus)  # A `state_dict` may read tensors.
        traversal = self._traverse()
        wait_for_gpus(self.gpus)  # A `state_dict` may also compute tensors.
        if self._is_driven and self._peers.size > 1:
            keys = find_differing_keys(traversal, previous_keys=self._differing_keys, peers=self._peers)
            if keys != self._differing_keys:
                self._differing_keys = keys
                traversal = self._traverse()
                wait_for_gpus(self.gpus)

        # Once a parameter has been unfrozen, it may differ from its initial value, so it is never omitted again.
        self._skipped_checksums = {
            key: checksum for key, checksum in self._skipped_checksums.items() if key in traversal.frozen
        }
        if self.has_stepped:
            self._warn_about_changed_properties(traversal.properties)
            self._changed_requires_grad = {
                key: tensor.requires_grad
                for key, tensor in traversal.trainable.items()
                if tensor.requires_grad != self._initial_requires_grad.get(key, tensor.requires_grad)
            }
        else:
            chunks = [*traversal.replicated, *traversal.rank_local]
            self._initially_infinite_keys = {chunk.leaf.key for chunk in chunks if first_non_finite([chunk])}

        structure = Structure(
            step=step,
            world_size=self._peers.size,
            entries=traversal.entries,
            per_rank=traversal.per_rank,
            object_keys=self._inventory.required_object_keys,
            generators=get_generator_states(),
            saved_at=self.saved_at,
            position=position,
            settings=self._hyperparameters.settings,
            settings_world_size=self._hyperparameters.world_size,
            changed_requires_grad=self._changed_requires_grad,
            properties=traversal.properties if self.has_stepped else self._properties,
            frozen=self._skipped_checksums,
            stages=self.stages.first_ranks,
        )
        try:
            pickled_structure = tree.dumps(structure, self._inventory.definitions)
        except Exception as error:  # A pickler may raise anything.
            raise StateError(f"the state dict of an entry can't be pickled: {error}") from error

        return CapturedState(
            step=step,
            structure=pickled_structure,
            replicated=self._mark_deliberate_infinities(traversal.replicated),
            rank_local=self._mark_deliberate_infinities(traversal.rank_local),
            skipped={key: traversal.frozen[key] for key in self._skipped_checksums},
            definitions=self._inventory.definitions,
        )

    def _mark_deliberate_infinities(self, chunks: list[Chunk]) -> list[Chunk]:
        keys = self._initially_infinite_keys
        if not keys:
            return chunks
        return [chunk._replace(has_deliberate_infinity=chunk.leaf.key in keys) for chunk in chunks]

    def require_finite(self, chunks: list[Chunk], *, step: int, peers: PeerGroup) -> None:
        """Raise `NotFiniteError` on all ranks if any rank's chunks have diverged. All ranks must call this method."""
        keys = peers.gather_texts(first_non_finite(chunks))
        if keys:
            raise not_finite_error(keys[0], step=step, finite_step=self.finite_step)

    def check_tensors(self, capture: CapturedState) -> None:
        """Check that it is safe to save replicated tensors once and to omit frozen parameters.

        All ranks must call this method.

        Raises:
            StateError: A replicated tensor differs between the ranks, or a skipped parameter has changed.
        """
        if self._peers.size > 1:
            self._check_replicas(capture)
        self._check_copies(capture.rank_local, step=capture.step)

        changed_checksums = self._checksums(capture.skipped).items() - self._skipped_checksums.items()
        if changed_checksums:
            key, _ = min(changed_checksums)
            raise StateError(
                f"{key} has changed although it is frozen, so State must save it. Remove its entry from skip_frozen"
            )

    def _check_replicas(self, capture: CapturedState) -> None:
        digests = {chunk.leaf.key: digest(chunk.tensor) for chunk in capture.replicated}
        # With hundreds of ranks, gathering all digests would block training, so compare a summary first.
        if len(set(self._peers.gather(text_digest(digests)))) == 1:
            return
        rank_0_digests, *other_digests = self._peers.gather(digests)
        for rank, rank_digests in enumerate(other_digests, start=1):
            if rank_0_digests.keys() != rank_digests.keys():
                raise StateError(DIFFERENT_TENSORS_MESSAGE + self.per_rank_advice)
            mismatches = rank_0_digests.items() ^ rank_digests.items()
            if mismatches:
                # A NaN on one rank also causes a mismatch, but a restart can repair that problem.
                self.require_finite(capture.replicated, step=capture.step, peers=self._peers)
                key, _ = min(mismatches)
                raise replica_mismatch_error(key, f"rank 0 and rank {rank}", advice=self.per_rank_advice)

    def _check_copies(self, chunks: list[Chunk], *, step: int) -> None:
        key = self.stages.find_mismatch(chunks)
        if key is None:
            return
        if self.has_stepped:
            self.require_finite(chunks, step=step, peers=self._peers)
        raise StateError(
            f"State would save only one copy of {key}, but some ranks have no equal copy. In a pipeline, give the"
            " layers of different stages different names, for example in a ModuleDict. With tensor parallelism, use"
            f" one seed on all ranks{self.per_rank_advice}"
        )

    def _warn_about_other_gpus(self) -> None:
        other_gpus = [gpu for gpu in self.gpus if gpu.index != torch.cuda.current_device()]
        if other_gpus:
            self._messages.warn(
                f"an entry is on {other_gpus[0]}, which isn't the current device. State saves only the random"
                " generator of the current device, and creates new tensors there. Call torch.cuda.set_device before"
                " you create the State"
            )

    def _traverse(self, *, uses_inventory: bool = True) -> EntryTraversal:
        """Traverse the entries, record which GPUs they use, and return the finished traversal."""
        self.describer.trim_cache()
        traversal = EntryTraversal(
            rank=self._peers.rank,
            stage=self._stage,
            describer=self.describer,
            inventory=self._inventory if uses_inventory else None,
            skipped=self._skipped_checksums,
            differing=self._differing_keys,
            # The `state_dict` of a StatefulDataLoader (torchdata 0.11) starts its iterator. Before the first step, that
            # would lock in the order of the samples before the program has called `set_epoch`.
            loader_states=None if self.has_stepped else self._loader_states,
        )
        traversal.visit_entries(self.entries, self.per_rank)
        self.gpus |= {
            chunk.tensor.device for chunk in (*traversal.replicated, *traversal.rank_local) if chunk.leaf.on_gpu
        }
        return traversal

    def _checksums(self, tensors: Mapping[str, torch.Tensor]) -> dict[str, int]:
        """Return each full tensor's checksum, which doesn't depend on the sharding. All ranks must call this method."""
        checksums = {key: element_sum(local_shard(tensor)) for key, tensor in tensors.items()}
        sharded = {key: tensor for key, tensor in tensors.items() if is_sharded(tensor)}
        if not self._peers.is_true_on_any_rank(bool(sharded)):
            return checksums

        local_shards = {
            (key, self.describer.offsets(tensor)): checksums[key]
            for key, tensor in sharded.items()
            if local_shard(tensor).numel()
        }
        # Replicas of a shard have the same offsets, so they count once.
        all_shards = {}
        for rank_shards in self._peers.gather(local_shards):
            all_shards.update(rank_shards)
        checksums.update(dict.fromkeys(sharded, 0))
        for (key, _), value in all_shards.items():
            if key in sharded:  # The other keys belong to other stages of a pipeline.
                checksums[key] += value
        return checksums

    def _warn_about_changed_properties(self, properties: Mapping[Property, str]) -> None:
        if properties == self._properties:
            return

        changes = []
        for property_id in {**self._properties, **properties}:
            before = self._properties.get(property_id, "absent")
            now = properties.get(property_id, "absent")
            if before != now and property_id.name not in ("requires_grad", *self.restored_properties):
                changes.append(f"the {property_id.name} of {property_id.key} was {before}, and is {now} now")

        if changes:
            self._messages.warn_once(
                f"{summarize(changes)}. State doesn't restore such a change, so a new process would lack it. Create"
                " all parameters and parameter groups before you create the State",
                topic="properties",
            )

    def warn_about_entries(self) -> None:
        """Warn about entries that are incomplete or expensive to save. State calls this only at the first start."""
        traversal = self._traverse()
        metrics: list[str] = []
        for key, value in traversal.stateful.items():
            if isinstance(value, torch.nn.Module):
                metrics += [f"{key}.{name}".strip(".") for name in objects.unsaved_metrics(value)]
        if metrics and not self._is_driven:  # The integrations save the metrics themselves.
            self._messages.warn(
                f"the state dict of the metric {metrics[0]} is empty, so the metric begins again after a resume. To"
                " save it, call its persistent(True), and make it an entry of per_rank"
            )
        self._suggest_skip_frozen(traversal)

    def _suggest_skip_frozen(self, traversal: EntryTraversal) -> None:
        """Suggest `skip_frozen` if frozen parameters make up more than half of the saved bytes."""
        trained_keys = traversal.parameter_keys - traversal.frozen.keys()
        trained_shapes = {traversal.tensors[key].shape for key in trained_keys}
        # A teacher is frozen too, but may follow its student. It is either an entry that isn't trained at all, or a
        # submodule that has this name or the shapes of the trained matrices.
        copies = [key for key, tensor in traversal.frozen.items() if tensor.ndim > 1 and tensor.shape in trained_shapes]
        copies += [key for key in traversal.frozen if "teacher" in key]
        candidates = []
        for name in self.entries:
            is_trained = any(tree.belongs_to(key, [name]) for key in trained_keys)
            is_ruled_out = any(tree.belongs_to(key, [name]) for key in (*copies, *self._skipped_checksums))
            if is_trained and not is_ruled_out:
                candidates.append(name)

        # Tied parameters are stored under their first key. Iterating in reverse lets that key win.
        keys_by_memory = {
            memory_key(tensor): key
            for key, tensor in reversed(traversal.frozen.items())
            if tree.belongs_to(key, candidates)
        }
        frozen_keys = set(keys_by_memory.values())
        chunks = [*traversal.replicated, *traversal.rank_local]
        frozen_bytes = sum(chunk.tensor.nbytes for chunk in chunks if chunk.leaf.key in frozen_keys)
        total_bytes = sum(chunk.tensor.nbytes for chunk in chunks)

        if 2 * frozen_bytes > total_bytes:
            names = [name for name in self.entries if any(key.startswith(f"{name}.") for key in frozen_keys)]
            self._messages.warn(
                f"{frozen_bytes / total_bytes:.0%} of each snapshot are frozen parameters. If they never change, and"
                f" the program loads them itself, skip_frozen={names!r} makes snapshots cheaper"
            )

    # -- loading -----------------------------------------------------------------------------------------------------

    def unpickle(self, data: bytes) -> Structure:
        """Unpickle a saved structure. Raise `StateError` if it uses a class that the program doesn't define."""
        assert self._inventory is not None
        return tree.loads(data, self._inventory.definitions)

    def reject_training_in_per_rank(self) -> None:
        """Raise `StateError` if resetting `per_rank` would discard training. All ranks must call this method."""
        traversal = self._initial_traversal or self._traverse()
        keys = _trained_keys(traversal.properties, self.per_rank)
        keys += [
            key
            for key, value in traversal.stateful.items()
            if isinstance(value, torch.optim.Optimizer) and tree.belongs_to(key, self.per_rank)
        ]
        keys = self._peers.gather_texts(min(keys, default=None))
        if keys:
            raise StateUsageError(
                f"{keys[0]} in per_rank is a trained parameter or an optimizer, and a resize would reset it. Give the"
                " run a fixed size, or shard the parameters as DTensors, for example with fully_shard, and move them"
                " and their optimizer out of per_rank"
            )

    def prepare(self, structure: Structure, *, may_reset_per_rank: bool) -> Restoration:
        """Check that a saved state fits the program, and allocate its tensors. All ranks must call this method.

        Args:
            structure: The result of `unpickle`.
            may_reset_per_rank: Applies if the world size has changed. If True, the entries in `per_rank` keep their
                initial values. If False, such entries cause an error.

        Raises:
            StateError: The saved state doesn't fit the program.
        """
        assert self._initial_traversal is not None
        self._check_same_entries(structure)

        if structure.world_size != self._peers.size and structure.per_rank:
            problem = (
                f"the state was saved by {structure.world_size} ranks, and there are {self._peers.size} now, so the"
                f" entries {sorted(structure.per_rank)} of per_rank can't be restored"
            )
            # The program may have unfrozen or added a parameter since `reject_training_in_per_rank` was called.
            has_trained_parameters = bool(_trained_keys(structure.properties, structure.per_rank))
            if has_trained_parameters or not may_reset_per_rank:
                raise StateError(f"{problem}. Continue with {structure.world_size} ranks")
            self._messages.warn(f"{problem}. They keep their initial values, and all other entries are loaded")
            structure.per_rank = {}

        nodes = structure.entries | structure.per_rank
        late_nodes = {name: nodes[name] for name in sorted(self._late_names(structure))}
        restoration = Restoration(
            _select(structure, names=nodes.keys() - late_nodes.keys()),
            self._initial_traversal,
            self.describer,
            self._hyperparameters.settings,
            late_leaves=tree.leaves(late_nodes),
        )
        self._warn_about_changed_classes(structure.properties, self._initial_traversal.properties)
        self._check_frozen(structure, self._initial_traversal)
        return restoration

    def _check_same_entries(self, structure: Structure) -> None:
        """Raise `StateError` unless the saved state and this State agree on `per_rank` and on the stateful objects."""
        assert self._inventory is not None
        newly_per_rank = structure.entries.keys() & self.per_rank.keys()
        no_longer_per_rank = structure.per_rank.keys() - self.per_rank.keys()
        moved_names = newly_per_rank | no_longer_per_rank
        if moved_names:
            name = min(moved_names)
            change = "moved to" if name in newly_per_rank else "removed from"
            raise StateError(f"the entry {name!r} has been {change} per_rank since the state was saved")

        expected_keys = {key for key in structure.object_keys if tree.belongs_to(key, self.known_names)}
        missing_keys = expected_keys - self._inventory.required_object_keys
        if missing_keys:
            raise StateError(
                f"the saved state has the object {min(missing_keys)}, but this State doesn't. Add it to State(...)"
            )
        added_keys = self._inventory.required_object_keys - structure.object_keys
        if added_keys:
            raise StateError(f"this State has the object {min(added_keys)}, but the saved state doesn't")

    def _warn_about_changed_classes(self, saved: Mapping[Property, str], current: Mapping[Property, str]) -> None:
        for property_id, current_class in current.items():
            if property_id.name == "class" and saved.get(property_id, current_class) != current_class:
                self._messages.warn(
                    f"{property_id.key} was saved from a {saved[property_id]}, but is loaded into a {current_class}."
                    " Unless the two classes have the same state dict, use the old class, or choose another path"
                )

    def _check_frozen(self, structure: Structure, initial: EntryTraversal) -> None:
        """Raise `StateError` unless the parameters that the saved state omits have the same values in this process."""
        missing_keys = structure.frozen.keys() - initial.tensors.keys()
        if missing_keys:
            raise StateError(f"it was saved from another model: the program's model lacks {min(missing_keys)}")

        unchecked_tensors = {
            key: initial.tensors[key] for key in structure.frozen if key not in self._skipped_checksums
        }
        checksums = self._skipped_checksums | self._checksums(unchecked_tensors)
        mismatches = structure.frozen.items() - checksums.items()
        if mismatches:
            key, _ = min(mismatches)
            raise StateError(
                f"the frozen parameter {key} was left out by skip_frozen, and has other values now. Load the original"
                " weights before you create the State"
            )

    def apply(self, structure: Structure, restoration: Restoration, *, is_restart: bool) -> None:
        """Restore the entries, and warn if the result differs from the saved state. All ranks must call this method.

        Args:
            structure: The argument of `prepare`.
            restoration: The result of `prepare`. The caller must have filled its `targets`.
            is_restart: Whether an earlier generation of this run has saved the state.
        """
        assert self._initial_traversal is not None
        nodes = structure.entries | structure.per_rank
        unknown_nodes = {name: nodes[name] for name in nodes.keys() - self.known_names}
        tensors = {leaf.key: restoration.targets[leaf.key] for leaf in tree.leaves(unknown_nodes)}
        self._loaded = _LoadedState(
            structure=structure, tensors=tensors, keys_by_memory=restoration.keys_by_memory, is_restart=is_restart
        )
        self._changed_requires_grad = structure.changed_requires_grad
        restoration.apply(self.entries, self.per_rank)
        self._loader_states = restoration.loader_states
        self.saved_at = structure.saved_at
        self._properties = structure.properties

        # A parameter that `skip_frozen` selects may still be in the saved state, for example if the user added that
        # argument after the state was saved. If loading has changed such a parameter, the program's setup doesn't
        # reproduce its values, so State must continue to save it.
        loaded_parameters = {
            key: self._initial_traversal.tensors[key] for key in self._skipped_checksums if key not in structure.frozen
        }
        for key, checksum in self._checksums(loaded_parameters).items():
            if checksum != self._skipped_checksums[key]:
                del self._skipped_checksums[key]

        traversal = self._traverse()
        if structure.world_size == self._peers.size:
            self._report_differences(self._peers.gather(restoration.differences(traversal)))
        self._settle_hyperparameters(traversal)

    def finish_restoring(self) -> None:
        """Drop the references to the initial objects, so that they can be freed if the program replaces them."""
        self._initial_traversal = None

    def _report_differences(self, differences_by_rank: list[list[str]]) -> None:
        """Warn about the first rank whose restored entries differ from the saved entries."""
        for rank, differences in enumerate(differences_by_rank):
            if differences:
                self._messages.warn(
                    f"the entries on rank {rank} differ from the saved state after loading: {summarize(differences)}."
                    " Check that load_state_dict restores everything that state_dict returns, and that the program"
                    " builds the same objects as before"
                )
                return


def replica_mismatch_error(key: str, ranks: str, *, advice: str) -> StateError:
    """Return the error for a replicated tensor that isn't equal on all ranks."""
    return StateError(
        f"{key} differs between {ranks}, but State would save only one of them. Synchronize the tensor, as DDP does"
        f" for parameters. In a pipeline, give the layers of different stages different names{advice}"
    )


def _select(structure: Structure, *, names: Collection[str]) -> Structure:
    """Return a structure with only the entries that have the given names."""
    entries = {name: node for name, node in structure.entries.items() if name in names}
    per_rank = {name: node for name, node in structure.per_rank.items() if name in names}
    return replace(structure, entries=entries, per_rank=per_rank)


def _stage_keys(traversal: EntryTraversal, *, per_rank: Collection[str]) -> set[str]:
    """Return the keys of the parameters and the DTensors outside of `per_rank`, which identify a pipeline's stage."""
    keys = {property_id.key for property_id in traversal.properties if property_id.name == "requires_grad"}
    keys |= {key for key, tensor in traversal.tensors.items() if is_sharded(tensor)}
    return {key for key in keys if not tree.belongs_to(key, per_rank)}


def _trained_keys(properties: Mapping[Property, str], names: Collection[str]) -> list[str]:
    """Return the keys of the tensors that require gradients, within the entries with the given names."""
    return [
        property_id.key
        for property_id, value in properties.items()
        if property_id.name == "requires_grad" and value == "True" and tree.belongs_to(property_id.key, names)
    ]


def _has_gradients(owner: Any) -> bool:
    """Return whether a module or an optimizer has a parameter whose gradient isn't zero."""
    if isinstance(owner, torch.nn.Module):
        parameters = list(owner.parameters())
    else:
        parameters = [parameter for group in getattr(owner, "param_groups", ()) for parameter in group["params"]]
    gradients = [parameter.grad for parameter in parameters if parameter.grad is not None]
    return any(local_shard(gradient).any() for gradient in gradients)
