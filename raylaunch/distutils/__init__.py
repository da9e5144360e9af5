"""Helpers for torch.distributed that work in a raylaunch worker, under torchrun, and in a single process.

    from raylaunch import distutils

    loss = distutils.all_reduce(loss, average=True)
    if distutils.is_master():
        print(loss)

Without a process group, this process is rank 0 of 1 and the collectives do nothing. `setup` forms a group if the
launcher has not formed one. The modules: `group` describes the process group and this rank's device, and `tensors` and
`objects` have the collectives. `forming` has `setup` and `cleanup`, and `config` the configuration of `setup`.
docs/distutils.md lists the differences from fairchem's module of the same name. Importing this package imports torch;
nothing else in raylaunch imports it.
"""

from raylaunch.distutils.forming import DISTRIBUTED_PORT, cleanup, os_environ_get_or_throw, setup, setup_env_local
from raylaunch.distutils.group import (
    CURRENT_DEVICE_STR,
    assign_device_for_local_rank,
    get_device_for_local_rank,
    get_rank,
    get_world_size,
    initialized,
    is_master,
    synchronize,
)
from raylaunch.distutils.objects import T, all_gather_objects, broadcast_object_list, gather_objects
from raylaunch.distutils.tensors import all_gather, all_reduce, broadcast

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
