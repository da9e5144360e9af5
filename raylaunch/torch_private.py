"""The calls of torch's private API, for what has no public equivalent.

A new release of torch may break any of them. That costs one feature, and the run goes on. `tests/test_torch_private.py`
tests each function, and `make matrix` runs it with the oldest and the newest supported release. Only `bind_backend`
needs CUDA: `make test-cuda` tests it. Nothing here imports torch.
"""

from __future__ import annotations

import contextlib
import functools
import json
import os
import sys
from collections.abc import Callable, Iterator
from types import FrameType
from typing import Any

#: Either variable sets the number of entries in the flight recorder.
_BUFFER_SIZE = ("TORCH_FR_BUFFER_SIZE", "TORCH_NCCL_TRACE_BUFFER_SIZE")


def enable_flight_recorder() -> None:
    """Turn the flight recorder on as torch 2.13 does by default, unless the user has set its size. In 2.9 it is off."""
    if sys.modules["torch"].__version__ < "2.13" and not any(name in os.environ for name in _BUFFER_SIZE):
        os.environ[_BUFFER_SIZE[0]] = "2000"


def separate_store_keys() -> None:
    """Give each default process group its own keys in the run's store. This is a patch (ADR 22).

    After `destroy_process_group`, torch (2.13) uses the same keys again. A rank that is early then reads the address
    that its peer had in the previous group, and fails or hangs.
    """
    c10d: Any = sys.modules.get("torch.distributed.distributed_c10d")
    if not hasattr(c10d, "rendezvous"):
        return
    original, dist = c10d.rendezvous, sys.modules["torch.distributed"]

    def rendezvous(*args: Any, **kwargs: Any) -> Iterator[tuple[Any, int, int]]:
        for store, rank, world_size in original(*args, **kwargs):
            is_ours = isinstance(store, dist.TCPStore) and str(store.port) == os.environ.get("MASTER_PORT")
            prefix = _group_prefix(store, rank, world_size) if is_ours else ""
            yield dist.PrefixStore(prefix, store) if prefix else store, rank, world_size

    c10d.rendezvous = rendezvous  # only `init_process_group` uses this name


def _group_prefix(store: Any, rank: int, world_size: int) -> str:
    """Count a rank's group, and return the prefix of its keys. Sizes are counted apart: some ranks may skip a group.

    The store's first group has no prefix, so that processes without the patch can join it, such as spawned children.
    """
    number = store.add(f"raylaunch/groups/{world_size}/{rank}", 1)
    first_size = int(store.compare_set("raylaunch/first_size", "", str(world_size)))
    return "" if (world_size, number) == (first_size, 1) else f"raylaunch/group/{world_size}/{number}"


def hidden_from_dynamo(call: Callable[[Any], None]) -> Callable[..., None]:
    """Return a hook that calls `call(optimizer)`, and causes no graph break, guard or frame in torch.compile.

    Dynamo traces the hook as doing nothing. It usually leaves the code around an optimizer's hooks uncompiled, since
    that has no tensor operations, so the hook still runs. `torch.compiler.disable` would break the graph, and import
    Dynamo into programs that don't need it.
    """
    is_compiling = sys.modules["torch"].compiler.is_compiling

    def constant() -> None:
        caller = sys._getframe(1)  # Dynamo would guard on an argument
        if caller.f_code is hook.__code__ and not is_compiling():  # Dynamo calls it once, instead of tracing it
            call(caller.f_locals["_optimizer"])

    def hook(_optimizer: object, *_: object) -> None:
        constant()

    try:
        frames = sys.modules["torch._C._dynamo.eval_frame"]
        skip = frames._FrameAction.SKIP
        frames.set_code_exec_strategy(hook.__code__, frames._FrameExecStrategy(skip, skip))  # also for its callees
    except (KeyError, AttributeError, TypeError):  # compiled steps aren't counted then
        return lambda optimizer, *_: None if is_compiling() else call(optimizer)
    vars(constant)["_dynamo_marked_constant"] = True  # as `torch.compiler.assume_constant_result` does
    return hook


def step_only_creates_state() -> bool:
    """In an optimizer's hook, return whether `torch.distributed.checkpoint` makes this step, to load into its state."""
    frame: FrameType | None = sys._getframe(1)
    for _ in range(10):  # the hook, and the wrappers of torch and of a scheduler
        if frame is None:
            break
        if frame.f_code.co_name == "_init_optim_state":
            return True
        frame = frame.f_back
    return False


def group_timeouts() -> list[tuple[str, float]]:
    """Return the description and the timeout, in seconds, of each backend of this process's groups."""
    c10d = sys.modules.get("torch.distributed.distributed_c10d")
    found = []
    with contextlib.suppress(AttributeError):  # torch.distributed isn't imported
        for group in list(c10d._world.pg_map):  # type: ignore[union-attr]
            for device in group._device_types:
                with contextlib.suppress(AttributeError, RuntimeError):  # a backend without options, such as MPI
                    found.append((group.group_desc, group._get_backend(device).options._timeout.total_seconds()))
    return found


def dump_flight_recorders(*, entries: bool) -> list[dict[str, Any]]:
    """Return the dump of each backend's flight recorder, unless it is off. Raises anything if torch's API has changed.

    A dump has "pg_status", with the last enqueued and completed collective of each group, and "pg_config". With
    `entries` it also lists the last collectives; that takes tens of milliseconds, and queries the CUDA events of
    incomplete ones.
    """
    c10d = sys.modules.get("torch._C._distributed_c10d")
    if c10d is None or next(filter(None, map(os.environ.get, _BUFFER_SIZE)), "") == "0":
        return []
    dumps: list[Callable[..., bytes]] = [c10d._dump_fr_trace_json]
    if hasattr(c10d, "_dump_nccl_trace_json"):
        dumps.append(c10d._dump_nccl_trace_json)
    if hasattr(c10d, "_reset_fr_trace"):  # torch 2.16 has a recorder for each backend, and a new one for NCCL
        dumps += [functools.partial(c10d._dump_fr_trace_json, backend=name) for name in ("nccl", "nccl2")]
    return [json.loads(dump(includeCollectives=entries, onlyActive=False)) for dump in dumps]


def bind_backend(group: Any, device: Any) -> None:
    """Bind a group's NCCL backend to a device, as `device_id` does, but without initialising NCCL eagerly."""
    with contextlib.suppress(AttributeError):
        group._get_backend(device).bound_device_id = device


def shard_offsets(tensor: Any) -> tuple[int, ...]:
    """Return where this rank's shard begins in a DTensor, as `torch.distributed.checkpoint` finds out."""
    (chunk,) = tensor.__create_chunk_list__()
    return tuple(chunk.offsets)


def forget_persistent_workers(loader: Any) -> None:
    """Make a copy of a `DataLoader` start its own persistent workers. Those of the original keep its batch sampler."""
    vars(loader)["_iterator"] = None
