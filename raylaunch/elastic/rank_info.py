"""This process's rank: the properties of an ElasticLauncher that describe it, and its part of a batch."""

from __future__ import annotations

import numbers
from typing import TYPE_CHECKING, Any

from raylaunch.context import get_context
from raylaunch.elastic.device_strings import NodeDevices
from raylaunch.elastic.params import Params
from raylaunch.errors import ConfigError

if TYPE_CHECKING:
    import torch


class RankInfo:
    """The properties of a launcher that describe this process's rank. In a launch, they are the same for all launchers.

    On the driver, outside a launch, they describe rank 0 of 1. `ElasticLauncher` extends this class. The modules that
    it imports use only this class, which avoids import cycles.
    """

    _resolved: NodeDevices | None

    @property
    def config(self) -> Params:
        """The parameters, as given."""
        raise NotImplementedError

    @property
    def dist_backend(self) -> str | None:
        """The process group's backend."""
        raise NotImplementedError

    @property
    def assigned_device(self) -> torch.device:
        """This process's device."""
        raise NotImplementedError

    @property
    def rank(self) -> int:
        """This process's rank in the group."""
        return get_context().rank

    @property
    def world_size(self) -> int:
        """The number of ranks."""
        return get_context().world_size

    @property
    def local_rank(self) -> int:
        """This process's rank on its node."""
        return self.rank % self.local_world_size  # ranks are contiguous, and every node has the same number

    @property
    def local_world_size(self) -> int:
        """The number of ranks on this node."""
        return get_context().local_world_size

    @property
    def group_rank(self) -> int:
        """The node's index in the run."""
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
        """The address of rank 0; on the driver, the given parameter."""
        context = get_context()
        return context.master_addr if context.run_id else self.config.master_addr

    @property
    def master_port(self) -> int | None:
        """The port of rank 0's store; on the driver, the given parameter."""
        context = get_context()
        return context.master_port if context.run_id else self.config.master_port

    @property
    def restart_count(self) -> int:
        """The number of restarts after failures. Progress doesn't reset it, so it can exceed `max_restarts`."""
        return get_context().restart_count

    @property
    def max_restarts(self) -> int:
        """How many restarts are allowed without reported progress."""
        return self.config.max_restarts

    @property
    def rdzv_id(self) -> str:
        """The run's id; on the driver, the given parameter."""
        return get_context().run_id or self.config.rdzv_id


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
