"""The properties of `ElasticLauncher` that describe the current rank, and the helper `split_batch`.

The names follow torchrun's environment variables, and the values come from the process's `raylaunch.Context`.
"""

from __future__ import annotations

import numbers
from typing import Any

from raylaunch._context import get_context
from raylaunch._internal.failures.errors import ConfigError
from raylaunch.elastic._device_strings import NodeDevices
from raylaunch.elastic._params import Params


class RankInfo:
    """The base class of `ElasticLauncher`, with the properties that describe this process's rank.

    The rank belongs to the process, so every launcher in a process reports the same rank. Outside a launch, the
    properties describe rank 0 of 1.

    The package's other modules refer to a launcher by this class, which avoids an import cycle.
    """

    _params: Params
    #: The devices of the latest launch, or None before the first launch.
    _node_devices: NodeDevices | None

    @property
    def config(self) -> Params:
        """The parameters as the user set them, with values such as 'auto' unresolved."""
        return self._params

    @property
    def rank(self) -> int:
        """This process's global rank, from 0 to `world_size - 1`."""
        return get_context().rank

    @property
    def world_size(self) -> int:
        """The number of ranks."""
        return get_context().world_size

    @property
    def local_rank(self) -> int:
        """This process's rank on its node."""
        # Each node has the same number of ranks, and its ranks are consecutive.
        return self.rank % self.local_world_size

    @property
    def local_world_size(self) -> int:
        """The number of ranks on this node."""
        return get_context().local_world_size

    @property
    def group_rank(self) -> int:
        """The index of this node in the run, which torchrun calls GROUP_RANK."""
        return get_context().node_rank

    @property
    def group_world_size(self) -> int:
        """The number of nodes."""
        return self.world_size // self.local_world_size

    @property
    def role_name(self) -> str:
        """The name of the workers' role."""
        return self.config.role

    @property
    def role_rank(self) -> int:
        """The same as `rank`, because all ranks have one role."""
        return self.rank

    @property
    def role_world_size(self) -> int:
        """The same as `world_size`, because all ranks have one role."""
        return self.world_size

    @property
    def master_addr(self) -> str:
        """The address of rank 0's node. Outside a launch, this is the `master_addr` parameter."""
        context = get_context()
        return context._master_addr if context.run_id else self.config.master_addr  # noqa: SLF001

    @property
    def master_port(self) -> int | None:
        """The port of rank 0's `TCPStore`. Outside a launch, this is the `master_port` parameter."""
        context = get_context()
        return context._master_port if context.run_id else self.config.master_port  # noqa: SLF001

    @property
    def restart_count(self) -> int:
        """The total number of restarts after failures. It is never reset, so it can exceed `max_restarts`."""
        return get_context().restart_count

    @property
    def max_restarts(self) -> int:
        """The number of restarts that are allowed without reported progress."""
        return self.config.max_restarts

    @property
    def rdzv_id(self) -> str:
        """The run's ID. Outside a launch, this is the `rdzv_id` parameter."""
        return get_context().run_id or self.config.rdzv_id


def split_batch(batch: Any, *, rank: int | None = None, world_size: int | None = None) -> Any:
    """Split a batch among the ranks as evenly as possible, and return this rank's part.

    The parts are consecutive slices along the first dimension, in rank order. The first `len(batch) % world_size` ranks
    receive one extra element. If there are fewer elements than ranks, the last ranks receive an empty part.

    Args:
        batch: A sliceable object, such as a list or a tensor of shape `(N, ...)`, or an integer batch size.
        rank: The rank whose part is returned. The default is this process's rank.
        world_size: The number of parts. The default is the current world size.

    Returns:
        The rank's slice of the batch, or the length of that slice if `batch` is an integer.

    Raises:
        ConfigError: `rank` is out of range, or the batch size is negative.

    Example:
        >>> split_batch([0, 1, 2, 3, 4], rank=0, world_size=2)
        [0, 1, 2]
        >>> split_batch(5, rank=1, world_size=2)
        2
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

    base_size, remainder = divmod(length, world_size)
    start = rank * base_size + min(rank, remainder)
    size = base_size + 1 if rank < remainder else base_size
    return size if is_size else batch[start : start + size]
