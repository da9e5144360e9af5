"""Decides whether a new training uses an average, a gradient scaler or a plain loader that no entry contains.

`omissions.py` finds these objects in the first step, and records their progress. Any of them may be left over from an
earlier stage, notebook cell or test, so only an object that the first steps advance is a mistake. The exception is an
average without any update, because stochastic weight averaging begins late in a training.
"""

from __future__ import annotations

from typing import Any

from torch import Tensor
from torch.amp import GradScaler
from torch.nn.parameter import is_lazy
from torch.optim.swa_utils import AveragedModel
from torch.utils import data

#: The iterator of a `DataLoader` is private in torch 2.13. If a release renames it, no loader is found.
WATCHED_TYPES = (AveragedModel, GradScaler, getattr(data.dataloader, "_BaseDataLoaderIter", ()))
#: An entry of one of these types may hold the position of a loader.
DATA_TYPES = (data.DataLoader, data.Sampler, data.IterableDataset)
#: The refusal takes up to two more steps to reach all ranks, and must do so while it still saves nothing.
WATCHED_STEPS = 3


def progress_of(value: Any) -> Any:
    """Return a value that changes whenever the program uses the object, or None if the object can't be judged."""
    try:
        if isinstance(value, GradScaler):  # A disabled scaler's state is always empty.
            return value.state_dict()
        return int(value.n_averaged if isinstance(value, AveragedModel) else value._num_yielded)  # noqa: SLF001
    except Exception:  # The object is gone, or a traceback has kept it half constructed.
        return None


def name_mistake(value: object, history: list[Any], *, saved: dict[int, Any], may_save_position: bool) -> str | None:
    """Return the name of the mistake if the object is an omission.

    Args:
        value: An object of the `WATCHED_TYPES`, or None if it is gone.
        history: The object's progress when it was found, and at the end of each of the `WATCHED_STEPS`.
        saved: The objects in the entries, by their ids.
        may_save_position: Whether the State has a loader, or an entry in `per_rank`.
    """
    if value is None or None in history or id(value) in saved:
        return None
    if isinstance(value, GradScaler):
        return "scaler" if history[1] != history[-1] else None
    if isinstance(value, AveragedModel):
        # A saved module isn't enough, because an update overwrites an average whose count is 0 (torch 2.13).
        is_used = history[0] != history[-1] or (history[0] == 0 and _is_only_average_of_entries(value, saved))
        return "average" if is_used and id(value.n_averaged) not in saved else None

    # Each step must advance the iterator. A validation begins a new one, or leaves out most steps.
    has_entry = may_save_position or any(isinstance(item, DATA_TYPES) for item in saved.values())
    return "plain_loader" if history[1] < history[2] < history[3] and not has_entry else None


def _is_only_average_of_entries(average: AveragedModel, saved: dict[int, Any]) -> bool:
    """Return whether the entries have no average of their own, but have parameters of the shapes of this average."""
    shapes = {item.shape for item in saved.values() if isinstance(item, Tensor) and not is_lazy(item)}
    return not any(isinstance(item, AveragedModel) for item in saved.values()) and all(
        not is_lazy(parameter) and parameter.shape in shapes for parameter in average.parameters()
    )
