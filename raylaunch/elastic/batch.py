"""`split_batch`: one rank's part of a batch."""

from __future__ import annotations

import numbers
from typing import Any

from raylaunch.context import get_context
from raylaunch.errors import ConfigError


def split_batch(batch: Any, *, rank: int | None = None, world_size: int | None = None) -> Any:
    """Return this rank's part of a batch that is split among all ranks, as evenly as possible.

    The parts are in the order of the ranks; the first `len(batch) % world_size` ranks get one element more. With fewer
    elements than ranks, the last ranks get an empty part.

    Args:
        batch: an object with a length that can be sliced (a list, a tensor, an array), or the batch's size.
        rank: the rank whose part is returned; default: this process's rank.
        world_size: the number of parts; default: the size of this process's group.

    Returns:
        The slice; for a size, the size of the part.

    Raises:
        ConfigError: there is no such rank, or the size is negative.
    """
    context = get_context()
    rank = context.rank if rank is None else rank
    world_size = context.world_size if world_size is None else world_size
    if not 0 <= rank < world_size:
        raise ConfigError(f"rank={rank!r}: must be a rank of world_size={world_size!r}")
    is_size = isinstance(batch, numbers.Integral)
    length = int(batch) if is_size else len(batch)
    if length < 0:
        raise ConfigError(f"batch={batch!r}: a size must be at least 0")
    each, more = divmod(length, world_size)
    first = rank * each + min(rank, more)
    size = each + (rank < more)
    return size if is_size else batch[first : first + size]
