"""Helpers for `torch.distributed` that work under raylaunch, under torchrun, and in a single process.

Without a process group, the helpers treat the process as rank 0 with a world size of 1, and the collectives don't
communicate. If the launcher hasn't initialized a process group, call `setup` to do so.

Importing this package imports torch. The interface follows the `distutils` module of the fairchem library, and
docs/reference/distutils.md lists the differences.

Example:
    Average a loss over all ranks, and print it once::

        from raylaunch import distutils

        loss = distutils.all_reduce(loss, average=True)
        if distutils.is_master():
            print(loss)
"""

from raylaunch._public import set_public_module
from raylaunch.distutils._group import (
    CURRENT_DEVICE_STR,
    assign_device_for_local_rank,
    get_device_for_local_rank,
    get_rank,
    get_world_size,
    initialized,
    is_master,
    synchronize,
)
from raylaunch.distutils._initialization import (
    DISTRIBUTED_PORT,
    cleanup,
    os_environ_get_or_throw,
    setup,
    setup_env_local,
)
from raylaunch.distutils._objects import T, all_gather_objects, broadcast_object_list, gather_objects
from raylaunch.distutils._tensors import all_gather, all_reduce, broadcast

__all__ = [
    "CURRENT_DEVICE_STR",
    "DISTRIBUTED_PORT",
    "T",
    "all_gather",
    "all_gather_objects",
    "all_reduce",
    "assign_device_for_local_rank",
    "broadcast",
    "broadcast_object_list",
    "cleanup",
    "gather_objects",
    "get_device_for_local_rank",
    "get_rank",
    "get_world_size",
    "initialized",
    "is_master",
    "os_environ_get_or_throw",
    "setup",
    "setup_env_local",
    "synchronize",
]
set_public_module(__name__, *(globals()[name] for name in __all__))
