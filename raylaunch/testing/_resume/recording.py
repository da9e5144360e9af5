"""The summaries that a rank of `check_resume` keeps. rank.py fills in a `Recording`, and comparison.py reads it."""

from __future__ import annotations

import collections
import contextlib
import gc
import inspect
from collections.abc import Collection, Iterator
from dataclasses import dataclass, field
from typing import Any, NamedTuple

import torch
from torch import nn

from raylaunch.state._entries import objects, tree
from raylaunch.state._entries.capture import is_array
from raylaunch.state._entries.restore import is_comparable
from raylaunch.state._entries.tensors import local_shard

#: Tensors with up to this many elements are recorded in full. A larger tensor is split into about this many blocks,
#: and is summarized by the blocks' norms and by a similar number of sampled elements.
SUMMARY_LENGTH = 32
#: The keys of the loop's position among the entries. No entry can have the name "raylaunch".
TOTAL_KEY = "raylaunch.total"
SAMPLES_KEY = "raylaunch.samples"
#: The objects of these packages count the work of their own process. An integration restores what matters of them.
_BOOKKEEPING_PACKAGES = ("raylaunch", "lightning", "lightning_fabric", "pytorch_lightning")


class StepBoundary(NamedTuple):
    """A point between two steps. Boundaries sort in the order in which training reaches them."""

    #: A function may create several States. They are numbered from 0, in the order of their creation.
    state_index: int
    #: The number of finished steps.
    step: int
    #: Whether the State's loop has finished.
    is_complete: bool


@dataclass
class Recording:
    """The observations of one rank in the last generation of a run."""

    #: The summary of each saved value, by its boundary and by a key such as "model.weight".
    entries: dict[StepBoundary, dict[str, Any]] = field(default_factory=dict)
    #: The summaries of the values outside the entries, by the name of their source and by their key. The names are
    #: "return", "export.FILE" and "object.CLASS", and each key begins with that name.
    results: dict[str, dict[str, Any]] = field(default_factory=dict)
    #: The summaries of the entries without a `state_dict` as the program has passed them, by the State's index.
    given: dict[int, dict[str, Any]] = field(default_factory=dict)
    #: The norm of the gradient of each optimizer's update, by the boundary at which that step has ended.
    gradient_norms: dict[StepBoundary, list[float]] = field(default_factory=dict)


def summarize(value: Any) -> Any:
    """Return a small stand-in for a value, or None if the value can't be compared."""
    if is_array(value):
        is_numeric = value.dtype.kind in "bifc"  # NumPy's codes for bool, int, float and complex.
        value = torch.tensor(value.copy()) if is_numeric else value.tolist()
    if not isinstance(value, torch.Tensor):
        return value if is_comparable(value) else None

    if value.is_complex():
        value = torch.view_as_real(value)
    numbers = local_shard(value).flatten()
    if len(numbers) <= SUMMARY_LENGTH:
        return numbers.tolist()
    stride = len(numbers) // SUMMARY_LENGTH
    samples = numbers[::stride].tolist()
    block_norms = [block.double().norm().item() for block in numbers.chunk(SUMMARY_LENGTH)]
    return samples + block_norms


def summarize_parts(name: str, value: object, *, only_tensors: bool = False) -> dict[str, Any]:
    """Return the summaries of everything that a value contains, by dotted keys that begin with `name`."""
    summaries = {}
    for key, part in _parts(name, value, visited={}):
        if not only_tensors or isinstance(part, torch.Tensor) or is_array(part):
            with contextlib.suppress(RuntimeError):  # A tensor may be sparse, or on the meta device.
                summaries[key] = summarize(part)
    return summaries


def summarize_unsaved_objects(*, saved: Collection[object]) -> dict[str, dict[str, Any]]:
    """Return the `Recording.results` for the live objects that have a state dict, except for the `saved` ones."""
    gc.collect()
    live_objects = gc.get_objects()
    classes = {cls for cls in set(map(type, live_objects)) if _has_state_dict(cls)}
    candidates = [value for value in live_objects if type(value) in classes]
    children = [child for value in candidates if isinstance(value, nn.Module) for child in _children(value)]
    covered_ids = set(map(id, [*saved, *children]))

    results: dict[str, dict[str, Any]] = collections.defaultdict(dict)
    # A state dict may need a collective, so all ranks should ask in one order.
    for value in sorted(candidates, key=lambda value: type(value).__name__):
        if id(value) not in covered_ids:
            name = f"object.{type(value).__name__}"
            for key, summary in summarize_parts(name, value).items():
                # Only their values tell which objects of a class correspond to each other in two processes.
                results[name][key] = sorted([*results[name].get(key, ()), summary], key=repr)
    return dict(results)


def _children(module: nn.Module) -> list[nn.Module]:
    return list(vars(module).get("_modules", {}).values())  # A traceback may keep a half-constructed module alive.


def _has_state_dict(cls: type) -> bool:
    # A normal lookup could run the `__getattr__` of any library's proxies and lazy modules.
    return inspect.getattr_static(cls, "state_dict", None) is not None


def _parts(key: str, value: Any, *, visited: dict[int, object]) -> Iterator[tuple[str, object]]:
    """Yield the tensors and the simple values in a value, and the length of each sequence."""
    if isinstance(value, torch.Tensor) or is_array(value) or tree.is_immutable(value):
        yield key, value
        return
    if id(value) in visited or str(type(value).__module__).partition(".")[0] in _BOOKKEEPING_PACKAGES:
        return

    visited[id(value)] = value  # The reference prevents the reuse of the id.
    with contextlib.suppress(
        Exception
    ):  # The `state_dict` of an object that the program never saves may raise anything.
        if _has_state_dict(type(value)):
            if not objects.is_loader(value):  # A loader would start its workers.
                yield from _parts(key, value.state_dict(), visited=visited)
        elif tree.is_container(value) or objects.is_plain(value):
            items = tree.items_of(value)
            if isinstance(items, list):
                yield key, len(items)
            for name, item in [*tree.pairs_of(items), *tree.attributes_of(value).items()]:
                yield from _parts(f"{key}.{name}", item, visited=visited)
