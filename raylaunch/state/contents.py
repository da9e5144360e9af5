"""The entries of a `State` on one rank: capturing them, loading them, and the checks around both.

The rule of this module is that an entry is restored exactly and in place, or the user is told that it can't be. If that
is known in advance, the user is told at the first save at the latest, and not after the first failure.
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

from raylaunch.errors import StateError
from raylaunch.state import objects, tree
from raylaunch.state.capture import Inventory, Walk, is_array, is_generator
from raylaunch.state.generators import derive_seed, get_generators
from raylaunch.state.gpus import wait_for_gpus
from raylaunch.state.messages import Messages
from raylaunch.state.peers import Peers
from raylaunch.state.restore import Restoration, brief, is_comparable, is_same
from raylaunch.state.tensors import Chunk, Describer, Leaf, digest, element_sum, is_sharded, local_part, memory_of
from raylaunch.state.tree import Property, Structure

DIFFERENT_TENSORS = "the ranks have different tensors in State: set an entry on all ranks, or put it into per_rank"
#: A message lists at most this many differences.
LISTED_DIFFERENCES = 4
#: A sequence with more items than this counts as data, and not as a setting.
SETTING_LENGTH = 64
#: If an entry has more plain values than this, they are only in the structure. DCP takes 0.3 ms to write each value.
FLAT_VALUES = 1000
#: `Contents.small_values` includes tensors with at most this many elements.
SMALL_TENSOR = 1024


@contextlib.contextmanager
def _garbage_collector_paused() -> Iterator[None]:
    """Keep the many temporary objects of a capture from causing a full collection, for which training would wait."""
    was_enabled = gc.isenabled()
    gc.disable()
    try:
        yield
    finally:
        if was_enabled:
            gc.enable()


@dataclass(kw_only=True)
class Capture:
    """The state of one rank between two steps. The tensors are the training's own, until they are copied."""

    step: int
    #: The pickled `Structure`.
    structure: bytes
    #: The tensors that are equal on all ranks.
    replicated: list[Chunk]
    #: The shards, the buffers, and the tensors of `per_rank`.
    own: list[Chunk]
    #: The frozen parameters that are left out, by key.
    skipped: dict[str, torch.Tensor]
    definitions: tree.Definitions

    def signature(self) -> int:
        """Return a checksum of the keys and shapes of the replicated tensors, on which the ranks' shares depend."""
        return zlib.crc32(repr([(chunk.leaf.key, chunk.leaf.shape) for chunk in self.replicated]).encode())

    def share(self, index: int, count: int) -> list[Chunk]:
        """Divide the replicated tensors into `count` shares of about equal size, and return the share `index`."""
        shares: list[list[Chunk]] = [[] for _ in range(count)]
        total = sum(chunk.tensor.nbytes for chunk in self.replicated) + 1
        position = 0
        for chunk in self.replicated:
            middle = position + chunk.tensor.nbytes // 2
            shares[middle * count // total].append(chunk)
            position += chunk.tensor.nbytes
        return shares[index]

    def without_tensors(self) -> Capture:
        """Return a copy that doesn't keep the training's tensors alive, but has the same signature."""
        nothing = torch.empty(0, device="cpu")
        return replace(
            self, replicated=[chunk._replace(tensor=nothing) for chunk in self.replicated], own=[], skipped={}
        )

    def flat_entries(self) -> dict[str, Any]:
        """Return a `Leaf` for each tensor of the entries, and each other value, under the key that DCP would use.

        The key of a leaf differs from that key if the tensor is stored under another key, as a tied weight is.
        """
        flat: dict[str, Any] = {}
        for name, node in tree.loads(self.structure, self.definitions).entries.items():
            values = dict(tree.flatten({name: node}))
            leaves = {key: value for key, value in values.items() if isinstance(value, Leaf)}
            flat.update(leaves if len(values) - len(leaves) > FLAT_VALUES else values)
        return flat


class Contents:
    """The entries of a State on one rank. All ranks create it together.

    Raises:
        StateError: An entry can't be restored exactly.
    """

    def __init__(
        self,
        entries: Mapping[str, Any],
        *,
        per_rank: Mapping[str, Any],
        skip_frozen: Collection[str],
        peers: Peers,
        messages: Messages,
    ) -> None:
        self.entries = dict(entries)
        self.per_rank = dict(per_rank)
        #: When the last checkpoint was written, or else when training began, in seconds since the epoch.
        self.saved_at = time.time()
        #: The GPUs on which tensors have been found.
        self.gpus: set[torch.device] = set()
        self.describer = Describer()
        #: Whether this process has made a step. Until then, the program may not have finished its set-up.
        self.has_stepped = False
        #: The names of the properties that an integration restores itself, so that their changes need no warning.
        self.restored_properties: Collection[str] = ()
        self._peers = peers
        self._messages = messages
        self._inventory: Inventory | None = None
        #: The checksums of the frozen parameters that are left out.
        self._frozen: dict[str, int] = {}
        self._loader_states: dict[str, Any] = {}

        initial = self._walk()
        self._initial: Walk | None = initial
        self._inventory = Inventory(initial)
        self._settings = _settings_of(initial)
        self._properties = initial.properties
        prefixes = tuple(f"{name}." for name in skip_frozen)
        skipped = {key: tensor for key, tensor in initial.frozen.items() if key.startswith(prefixes)}
        self._frozen = self._checksums(skipped)
        self._check_sub_meshes(initial.own)
        self._warn_about_other_gpus()

        stateful = list(initial.stateful.values())
        self._has_scaler = any(isinstance(value, torch.amp.GradScaler) and value.is_enabled() for value in stateful)
        trained = [value for value in stateful if isinstance(value, (torch.nn.Module, torch.optim.Optimizer))]
        self._trained = [weakref.ref(value) for value in trained]
        # Each iterator of a DataLoader draws a seed. A resumed process creates one iterator more than an undisturbed
        # process, so that seed must not come from the training's generator.
        self._loader_seed = torch.initial_seed()
        self._loader_generator: torch.Generator | None = None
        for value in stateful:
            if isinstance(value, DataLoader) and value.generator is None:
                self._loader_generator = self._loader_generator or torch.Generator(torch.get_default_device())
                value.generator = self._loader_generator
        self.seed_loaders(0)

    # -- the steps ---------------------------------------------------------------------------------------------------

    def seed_loaders(self, step: int) -> None:
        """Make the seed that a stateful loader draws for a new epoch depend only on the step."""
        if self._loader_generator is not None:
            self._loader_generator.manual_seed(derive_seed(self._loader_seed, step, self._peers.rank))

    def warn_about_pending_gradients(self) -> None:
        """Warn once if parameters have gradients. The caller has found that no optimizer has used them."""
        if self._has_scaler or self._peers.rank > 0:  # A scaler skips the optimizer's step if gradients overflow.
            return
        for reference in self._trained:
            if _has_gradients(reference()):
                self._trained = []
                self._messages.warn(
                    "a step has left gradients behind, because it didn't end with an optimizer's step. Gradients"
                    " aren't saved, so a resume would lose them. Accumulate within one iteration of state.steps, or"
                    " pass batches_per_step to state.loader in a loop over state.epochs"
                )
                return

    def values(self) -> dict[str, Any]:
        """Return this rank's tensors and plain values by key, without the stateful loaders."""
        walk = self._walk()
        loaders = [key for key, value in walk.stateful.items() if objects.is_loader(value)]
        loader_prefixes = tuple(f"{key}." for key in loaders)
        values = {}
        for key, value in tree.flatten({**walk.entries, **walk.per_rank}):
            if f"{key}.".startswith(loader_prefixes):
                continue
            if not isinstance(value, Leaf):
                values[key] = value
            elif key in walk.tensors:
                values[key] = local_part(walk.tensors[key])
        return values

    def small_values(self) -> dict[str, Any]:
        """Return a comparable summary of each plain value and each small tensor, such as the sum of the losses."""
        summaries: dict[str, Any] = {}
        for key, value in self.values().items():
            if isinstance(value, torch.Tensor):
                summaries[key] = digest(value) if value.numel() <= SMALL_TENSOR else None
            elif is_comparable(value):
                summaries[key] = repr(value)
            elif isinstance(value, torch.Generator):
                summaries[key] = digest(value.get_state())
            elif is_generator(value) or (is_array(value) and value.size <= SMALL_TENSOR):
                summaries[key] = pickle.dumps(value)
        return summaries

    # -- saving ------------------------------------------------------------------------------------------------------

    @_garbage_collector_paused()
    def capture(self, step: int, position: Any) -> Capture:
        """Return the state, once the pending work of the GPUs is done. Raises `StateError` for an invalid entry."""
        assert self._inventory is not None
        wait_for_gpus(self.gpus)  # A `state_dict` may read tensors.
        walk = self._walk()
        wait_for_gpus(self.gpus)  # A `state_dict` may also compute tensors.
        # A parameter that has been trained once differs from the one that the program loads.
        self._frozen = {key: checksum for key, checksum in self._frozen.items() if key in walk.frozen}
        if self.has_stepped:
            self._warn_about_changed_properties(walk.properties)
        structure = Structure(
            step=step,
            world_size=self._peers.size,
            entries=walk.entries,
            per_rank=walk.per_rank,
            object_keys=self._inventory.required_keys,
            generators=get_generators(),
            saved_at=self.saved_at,
            position=position,
            settings=self._settings,
            properties=walk.properties if self.has_stepped else self._properties,
            frozen=self._frozen,
        )
        try:
            pickled = tree.dumps(structure, self._inventory.definitions)
        except Exception as error:  # A pickler may raise anything.
            raise StateError(f"the state dict of an entry can't be pickled: {error}") from error
        return Capture(
            step=step,
            structure=pickled,
            replicated=walk.replicated,
            own=walk.own,
            skipped={key: walk.frozen[key] for key in self._frozen},
            definitions=self._inventory.definitions,
        )

    def check_tensors(self, capture: Capture) -> None:
        """Check the assumptions under which tensors are saved only once, or not at all. All ranks call this method.

        Raises:
            StateError: A replicated tensor differs between the ranks, or a skipped parameter has changed.
        """
        if self._peers.size > 1:
            digests = {chunk.leaf.key: digest(chunk.tensor) for chunk in capture.replicated}
            first, *others = self._peers.gather(digests)
            for rank, rank_digests in enumerate(others, 1):
                if first.keys() != rank_digests.keys():
                    raise StateError(DIFFERENT_TENSORS)
                if different := first.items() ^ rank_digests.items():
                    raise differs_between_ranks(min(different)[0], f"rank 0 and rank {rank}")
        self._check_sub_meshes(capture.own)
        if changed := self._checksums(capture.skipped).items() - self._frozen.items():
            key = min(changed)[0]
            raise StateError(
                f"{key} has changed although it is frozen, so State must save it. Remove its entry from skip_frozen"
            )

    def _check_sub_meshes(self, chunks: list[Chunk]) -> None:
        """Check that the DTensors on parts of the world are replicas of each other. All ranks call this method.

        With FSDP2 and tensor parallelism, a parameter outside of the plan is sharded on each data-parallel mesh, and
        only one of these copies is saved. The stages of a pipeline have the same keys too, but other values.
        """
        size = self._peers.size
        shards = [chunk for chunk in chunks if chunk.leaf.sharding and len(chunk.leaf.sharding.mesh.ranks) < size]
        own = [
            (chunk.leaf.key, chunk.offsets, digest(chunk.tensor) if chunk.tensor.numel() else None) for chunk in shards
        ]
        all_ranks = self._peers.gather(own)
        own_keys = {key for key, _, _ in own}
        digests: dict[tuple[str, tuple[int, ...]], int] = {}
        for rank_shards in all_ranks:
            different = own_keys ^ {key for key, _, _ in rank_shards}
            for key, offsets, checksum in rank_shards:
                if checksum is not None and digests.setdefault((key, offsets), checksum) != checksum:
                    different.add(key)
            if different:
                raise StateError(
                    f"{min(different)} is a DTensor on only some of the ranks, and the other ranks have no equal copy."
                    " State can't save the stages of a pipeline. With tensor parallelism, seed all ranks alike"
                )

    def _warn_about_other_gpus(self) -> None:
        if others := [gpu for gpu in self.gpus if gpu.index != torch.cuda.current_device()]:
            self._messages.warn(
                f"an entry is on {others[0]}, which isn't the current device. State saves only the random generator of"
                " the current device, and creates new tensors there. Call torch.cuda.set_device before you create it"
            )

    def _walk(self) -> Walk:
        self.describer.trim_cache()
        walk = Walk(
            rank=self._peers.rank,
            describer=self.describer,
            inventory=self._inventory,
            skipped=self._frozen,
            # The `state_dict` of a StatefulDataLoader (torchdata 0.11) starts its iterator. Before the first step, that
            # would fix the order of the samples before the program has called `set_epoch`.
            loader_states=None if self.has_stepped else self._loader_states,
        )
        walk.visit_entries(self.entries, self.per_rank)
        self.gpus |= {chunk.tensor.device for chunk in (*walk.replicated, *walk.own) if chunk.leaf.on_gpu}
        return walk

    def _checksums(self, tensors: Mapping[str, torch.Tensor]) -> dict[str, int]:
        """Return checksums of whole tensors, which don't depend on their sharding. All ranks call this method."""
        checksums = {key: element_sum(local_part(tensor)) for key, tensor in tensors.items()}
        sharded = {key: tensor for key, tensor in tensors.items() if is_sharded(tensor)}
        if not sharded:
            return checksums
        own_shards = {
            (key, self.describer.offsets(tensor)): checksums[key]
            for key, tensor in sharded.items()
            if local_part(tensor).numel()
        }
        # Replicas of a shard have the same offsets, so they count once.
        all_shards = {shard: value for shards in self._peers.gather(own_shards) for shard, value in shards.items()}
        checksums.update(dict.fromkeys(sharded, 0))
        for (key, _), value in all_shards.items():
            checksums[key] += value
        return checksums

    def _warn_about_changed_properties(self, properties: Mapping[Property, str]) -> None:
        if properties == self._properties:
            return
        changes = []
        for fact in {**self._properties, **properties}:
            before = self._properties.get(fact, "absent")
            now = properties.get(fact, "absent")
            # A plain tensor may come and go, because State creates it. A parameter has a shape, which reports that.
            is_other_tensor = fact.name == "requires_grad" and "absent" in (before, now)
            if before != now and not is_other_tensor and fact.name not in self.restored_properties:
                changes.append(f"the {fact.name} of {fact.key} was {before}, and is {now} now")
        if changes:
            self._messages.warn_once(
                f"{_listed(changes)}. State doesn't restore such a change, so a new process has only what the program"
                " does itself. Give the model its parameters and the optimizer its groups before you create the State."
                " Repeat a call of requires_grad_ after you have created the State, depending on state.step",
                topic="properties",
            )

    def give_first_advice(self) -> None:
        """Tell the user about entries that are incomplete or expensive. This is called once in a training."""
        walk = self._walk()
        for key in walk.unsaved_parameters():
            self._messages.warn(f"{key} trains a parameter that is in no entry, and won't be restored. Add it to State")
        modules = {key: value for key, value in walk.stateful.items() if isinstance(value, torch.nn.Module)}
        metrics = [f"{key}.{name}".strip(".") for key in modules for name in objects.unsaved_metrics(modules[key])]
        if metrics:
            self._messages.warn(
                f"the state dict of the metric {metrics[0]} is empty, so the metric begins again after a resume. To"
                " save it, call its persistent(True), and make it an entry of per_rank"
            )
        self._suggest_skip_frozen(walk)

    def _suggest_skip_frozen(self, walk: Walk) -> None:
        """Suggest `skip_frozen` if frozen parameters are more than half of what is saved."""
        frozen = {memory_of(tensor): key for key, tensor in reversed(walk.frozen.items()) if key not in self._frozen}
        frozen_keys = set(frozen.values())
        chunks = [*walk.replicated, *walk.own]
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
        """Return a saved structure. Raises `StateError` if it uses a class that the program lacks."""
        assert self._inventory is not None
        return tree.loads(data, self._inventory.definitions)

    def prepare(self, structure: Structure, *, may_reset_per_rank: bool) -> Restoration:
        """Check that a saved state fits the program, and allocate its tensors. All ranks call this method.

        Args:
            structure: The result of `unpickle`.
            may_reset_per_rank: Whether the entries of `per_rank` keep their initial values at another world size.
                Otherwise, that case is an error.

        Raises:
            StateError: The saved state doesn't fit the program.
        """
        assert self._initial is not None
        assert self._inventory is not None
        moved = (structure.entries.keys() & self.per_rank.keys()) | (structure.per_rank.keys() - self.per_rank.keys())
        if moved:
            raise StateError(f"the entry {min(moved)!r} is in per_rank in only one of the saved State and this State")
        if missing := structure.object_keys - self._inventory.required_keys:
            raise StateError(f"it has the object {min(missing)}, but this State doesn't. Add it to State(...)")
        if added := self._inventory.required_keys - structure.object_keys:
            raise StateError(f"this State has the object {min(added)}, but the saved State doesn't")
        if structure.world_size != self._peers.size and structure.per_rank:
            problem = (
                f"it was saved by {structure.world_size} ranks, and there are {self._peers.size} now, so the entries"
                f" {sorted(structure.per_rank)} of per_rank can't be restored"
            )
            if not may_reset_per_rank:
                raise StateError(f"{problem}. Continue with {structure.world_size} ranks")
            self._messages.warn(f"the state is loaded, but {problem}. They keep their initial values")
            structure.per_rank = {}
        restoration = Restoration(structure, self._initial, self.describer, self._settings)
        self._warn_about_other_classes(structure.properties, self._initial.properties)
        self._check_frozen(structure, self._initial)
        return restoration

    def _warn_about_other_classes(self, saved: Mapping[Property, str], own: Mapping[Property, str]) -> None:
        for fact, own_class in own.items():
            if fact.name == "class" and saved.get(fact, own_class) != own_class:
                self._messages.warn(
                    f"the saved state of {fact.key} is of a {saved[fact]}, but is loaded into a {own_class}. Unless the"
                    " two classes have the same state dict, use the old class, or choose another path"
                )

    def _check_frozen(self, structure: Structure, initial: Walk) -> None:
        if missing := structure.frozen.keys() - initial.tensors.keys():
            raise StateError(f"it is of another model: only one of the two models has {min(missing)}")
        unknown = {key: initial.tensors[key] for key in structure.frozen if key not in self._frozen}
        checksums = self._frozen | self._checksums(unknown)
        if different := structure.frozen.items() - checksums.items():
            raise StateError(
                f"the frozen parameter {min(different)[0]} was left out by skip_frozen, and has other values now. Load"
                " the same weights as before, ahead of creating the State"
            )

    def apply(self, restoration: Restoration, *, is_same_run: bool) -> None:
        """Restore the entries from filled targets, and report what differs afterwards. All ranks call this method.

        Args:
            restoration: The result of `prepare`.
            is_same_run: Whether an earlier generation of this run has taken the snapshot.
        """
        assert self._initial is not None
        structure = restoration.structure
        restoration.apply(self.entries, self.per_rank)
        self._loader_states = restoration.loader_states
        self.saved_at = structure.saved_at
        self._properties = structure.properties

        # If the program has begun to skip parameters that were saved, these may differ from the ones that it loads.
        loaded = {key: self._initial.tensors[key] for key in self._frozen if key not in structure.frozen}
        for key, checksum in self._checksums(loaded).items():
            if checksum != self._frozen[key]:
                del self._frozen[key]

        walk = self._walk()
        is_same_size = structure.world_size == self._peers.size
        if is_same_size:
            self._report_differences(restoration.differences(walk))
        if not (is_same_run and is_same_size):
            self._report_overridden_settings(structure, _settings_of(walk))
        self._settings = {**self._settings, **structure.settings}

    def finish_restoring(self) -> None:
        """Release the program's initial objects, which it may replace later."""
        self._initial = None

    def _report_differences(self, own_differences: list[str]) -> None:
        for rank, differences in enumerate(self._peers.gather(own_differences)):
            if differences:
                self._messages.warn(
                    f"the entries on rank {rank} differ from the saved state after loading: {_listed(differences)}."
                    " Check that load_state_dict restores everything that state_dict returns, and that the program"
                    " builds the same objects as before"
                )
                return

    def _report_overridden_settings(self, structure: Structure, loaded: Mapping[str, Any]) -> None:
        overridden = []
        for key, value in self._settings.items():
            if is_same(value, structure.settings.get(key)) or is_same(value, loaded.get(key)):
                continue
            before = brief(structure.settings[key]) if key in structure.settings else "absent"
            overridden.append(f"{key} is {brief(value)} in the program, but was {before} when the training began")
        if overridden:
            self._messages.warn(
                f"the saved state overrides values that the program has changed: {_listed(overridden, limit=8)}. To"
                " train with the new values from the beginning, save in another folder. In a loop of your own, you can"
                " also apply a new value once: assign it after you have created the State, as in `if state.step =="
                f" {structure.step}: optimizer.param_groups[0]['lr'] = ...`. Set attributes of a scheduler likewise"
            )


def differs_between_ranks(key: str, ranks: str) -> StateError:
    """Return the error for a replicated tensor that isn't equal on all ranks."""
    return StateError(
        f"{key} differs between {ranks}, but State would save only one of them. If that is intended, move its entry to"
        " per_rank, or declare it there with the value None. If not, synchronize the tensor, as DDP does for parameters"
    )


def _has_gradients(owner: Any) -> bool:
    """Return whether a module or an optimizer has a parameter whose gradient isn't zero."""
    if isinstance(owner, torch.nn.Module):
        parameters = list(owner.parameters())
    else:
        parameters = [parameter for group in getattr(owner, "param_groups", ()) for parameter in group["params"]]
    gradients = [parameter.grad for parameter in parameters if parameter.grad is not None]
    return any(local_part(gradient).any() for gradient in gradients)


def _settings_of(walk: Walk) -> dict[str, Any]:
    """Return the values of the entries that may be hyperparameters, and the dtype and shape of each tensor, by key."""
    settings = {}
    for key, value in tree.flatten(walk.entries):
        if isinstance(value, Leaf):
            is_learning_rate = ".param_groups." in key and not value.shape and key in walk.tensors
            if is_learning_rate:
                settings[key] = walk.tensors[key].item()
            elif key not in walk.parameter_keys and ".state." not in key:
                settings[key] = f"{value.dtype} {list(value.shape)}"
            continue
        is_variable = key in walk.entries and not isinstance(walk.entries[key], tree.SavedContainer)
        is_internal = "._" in key or key.endswith((".params", ".param_names"))
        is_data = isinstance(value, (list, tuple)) and len(value) > SETTING_LENGTH
        if is_comparable(value) and not (is_variable or is_internal or is_data):
            settings[key] = value
    return settings


def _listed(descriptions: list[str], limit: int = LISTED_DIFFERENCES) -> str:
    text = "; ".join(descriptions[:limit])
    return text if len(descriptions) <= limit else f"{text}; and {len(descriptions) - limit} more"
