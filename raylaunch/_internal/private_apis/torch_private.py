"""Wrappers for the private torch APIs that ranks use because there is no public equivalent.

A new release of torch may break any of these functions. `tests/unit/test_torch_private.py` tests them, and
`make matrix` runs those tests with the oldest and the newest supported release. `bind_backend` needs CUDA, so
`make test-cuda` tests it.

This module never imports torch. It looks up the modules that the process has already imported in `sys.modules`.
"""

from __future__ import annotations

import contextlib
import functools
import gc
import json
import os
import sys
import weakref
from collections.abc import Callable, Iterable, Iterator, Mapping
from types import FrameType
from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    import torch
    from torch.distributed import ProcessGroup, Store
    from torch.utils.data import DataLoader

#: Either variable sets the number of entries in the flight recorder.
_BUFFER_SIZE_VARIABLES = ("TORCH_FR_BUFFER_SIZE", "TORCH_NCCL_TRACE_BUFFER_SIZE")


def enable_flight_recorder() -> None:
    """Enable torch's flight recorder, unless the user has configured its size.

    The recorder is on by default in torch 2.13, but off in torch 2.9.
    """
    is_configured = any(name in os.environ for name in _BUFFER_SIZE_VARIABLES)
    if sys.modules["torch"].__version__ < "2.13" and not is_configured:
        os.environ["TORCH_FR_BUFFER_SIZE"] = "2000"


def separate_store_keys() -> None:
    """Patch `init_process_group` so that each default process group uses its own keys in the store (ADR 22).

    If a program destroys its process group and initializes another, torch 2.13 reuses the same keys. A rank that
    arrives early then reads the stale address of a peer, and fails or hangs.
    """
    c10d: Any = sys.modules.get("torch.distributed.distributed_c10d")
    if not hasattr(c10d, "rendezvous"):
        return
    original_rendezvous = c10d.rendezvous
    dist = sys.modules["torch.distributed"]

    def rendezvous(*args: Any, **kwargs: Any) -> Iterator[tuple[Any, int, int]]:
        for store, rank, world_size in original_rendezvous(*args, **kwargs):
            is_run_store = isinstance(store, dist.TCPStore) and str(store.port) == os.environ.get("MASTER_PORT")
            prefix = _allocate_key_prefix(store, rank, world_size) if is_run_store else ""
            group_store = dist.PrefixStore(prefix, store) if prefix else store
            yield group_store, rank, world_size

    c10d.rendezvous = rendezvous  # Only `init_process_group` uses this name.


def _allocate_key_prefix(store: Store, rank: int, world_size: int) -> str:
    """Record that a rank is initializing another process group, and return the key prefix for that process group.

    Each rank counts its process groups, so all members arrive at the same number. There is a separate counter for each
    world size, because some ranks don't take part in a smaller process group.

    The first process group has an empty prefix, so that unpatched processes, such as spawned children, can join it.
    """
    group_number = store.add(f"raylaunch/groups/{world_size}/{rank}", 1)
    first_world_size = int(store.compare_set("raylaunch/first_size", "", str(world_size)))
    if group_number == 1 and world_size == first_world_size:
        return ""
    return f"raylaunch/group/{world_size}/{group_number}"


def make_annotation_profiler(activities: list[Any]) -> Any:
    """Return a `torch.profiler.profile` for all threads that records annotations and kernels, but no operators.

    Collectives and a loader's fetches are annotations. torch 2.13 can select them, but has no public option for that.
    """
    backend = sys.modules["torch.autograd.profiler"]
    scopes = {sys.modules["torch"]._C._profiler.RecordScope.USER_SCOPE}

    def start_recording(profiler: Any) -> None:
        backend._run_on_profiler_start()
        backend._enable_profiler(profiler.config(create_trace_id=False), profiler.kineto_activities, scopes)

    class AnnotationProfiler(sys.modules["torch.profiler"].profile):  # type: ignore[misc]
        def start_trace(self) -> None:
            # The base class also works around CUPTI's faults with CUDA graphs, so only its backend's start is replaced.
            self.profiler._start_trace = functools.partial(start_recording, weakref.proxy(self.profiler))
            super().start_trace()

    config = sys.modules["torch.profiler"]._ExperimentalConfig(profile_all_threads=True)
    return AnnotationProfiler(activities=activities, experimental_config=config)


def stop_recording_in_thread() -> None:
    """Hide this thread's operations from profilers. This takes no lock, so a forked process may call it."""
    sys.modules["torch.autograd"]._enable_record_function(False)


def profiler_ranges() -> dict[Any, Any]:
    """Return each `record_function` that has been entered and still exists, with the handle of its latest range."""
    kind = sys.modules["torch.autograd.profiler"].record_function
    instances = [item for item in gc.get_referrers(kind) if issubclass(type(item), kind)]
    return {item: item.record for item in instances if getattr(item, "record", None) is not None}


def is_profiler_in_use() -> bool:
    """Return whether any thread has a profiler that is recording or warming up."""
    profiler = sys.modules["torch.autograd.profiler"]
    # No flag shows the warm-up of a schedule (torch 2.13). Each instance refers to its class.
    instances = [item for item in gc.get_referrers(profiler.profile) if issubclass(type(item), profiler.profile)]
    is_unfinished = any(getattr(item, "entered", False) and item.kineto_results is None for item in instances)
    return bool(profiler._is_profiler_enabled or is_unfinished)


@contextlib.contextmanager
def before_profiler_starts(callback: Callable[[], None]) -> Iterator[None]:
    """Call `callback` before any profiler begins to warm up or to record during the block (ADR 22)."""
    namespace = vars(sys.modules["torch.autograd.profiler"])
    # `emit_nvtx` and `emit_itt` call only the second function.
    originals = {name: namespace[name] for name in namespace.keys() & {"_prepare_profiler", "_run_on_profiler_start"}}

    def call_after_callback(original: Callable[..., Any], *args: Any, **kwargs: Any) -> Any:
        callback()
        return original(*args, **kwargs)

    namespace.update({name: functools.partial(call_after_callback, original) for name, original in originals.items()})
    try:
        yield
    finally:
        namespace.update(originals)


def hidden_from_dynamo(callback: Callable[[Any], None]) -> Callable[..., None]:
    """Return an optimizer step hook that calls `callback(optimizer)`, and is invisible to `torch.compile`.

    The hook adds no graph break, guard or compiled frame. It only calls a helper that is marked as having a constant
    result, so Dynamo traces the hook as a no-op. The callback is therefore skipped if the hook's caller is compiled. In
    most programs the caller isn't compiled: the code that calls an optimizer's hooks has no tensor operations, and
    Dynamo leaves such code alone.

    `torch.compiler.disable` isn't an alternative. It would break the graph, and would import Dynamo into programs that
    don't need it.
    """
    is_compiling = sys.modules["torch"].compiler.is_compiling

    def invoke_callback() -> None:
        # Read the optimizer from the hook's frame, because Dynamo would add a guard for an argument.
        caller = sys._getframe(1)
        # Dynamo calls this function once during compilation to obtain its result. That call isn't a step.
        if caller.f_code is hook.__code__ and not is_compiling():
            callback(caller.f_locals["_optimizer"])

    def hook(_optimizer: object, *_: object) -> None:
        invoke_callback()

    try:
        eval_frame = sys.modules["torch._C._dynamo.eval_frame"]
        skip = eval_frame._FrameAction.SKIP
        # Tell Dynamo to skip both the hook and the functions that the hook calls.
        eval_frame.set_code_exec_strategy(hook.__code__, eval_frame._FrameExecStrategy(skip, skip))
    except (KeyError, AttributeError, TypeError):
        # The private API has changed. Fall back to a simple hook, which misses compiled steps.
        return lambda optimizer, *_: None if is_compiling() else callback(optimizer)
    # This has the effect of `torch.compiler.assume_constant_result`, without importing Dynamo.
    vars(invoke_callback)["_dynamo_marked_constant"] = True
    return hook


def is_dummy_optimizer_step() -> bool:
    """Return whether the current optimizer step is a dummy step. This must be called from an optimizer hook.

    `torch.distributed.checkpoint` performs a dummy step to create the optimizer's state before it loads a checkpoint.
    """
    frame: FrameType | None = sys._getframe(1)
    # Ten frames are enough to get past the hook and the wrappers that torch and a scheduler put around `step`.
    for _ in range(10):
        if frame is None:
            break
        if frame.f_code.co_name == "_init_optim_state":
            return True
        frame = frame.f_back
    return False


def has_standard_state_dict(optimizer: Any) -> bool:
    """Return whether neither a subclass nor a hook changes an optimizer's state dict, when saving or loading."""
    base = sys.modules["torch.optim"].Optimizer
    has_methods = all(
        getattr(type(optimizer), name) is getattr(base, name) for name in ("state_dict", "load_state_dict")
    )
    hook_names = ("_optimizer_state_dict_post_hooks", "_optimizer_load_state_dict_pre_hooks")
    return has_methods and not any(getattr(optimizer, name, None) for name in hook_names)


def group_timeouts() -> list[tuple[str, float]]:
    """Return a pair (process group description, timeout in seconds) for each backend of each process group."""
    c10d = sys.modules.get("torch.distributed.distributed_c10d")
    timeouts = []
    with contextlib.suppress(AttributeError):  # `c10d` is None if torch.distributed hasn't been imported.
        for group in list(c10d._world.pg_map):  # type: ignore[union-attr]
            for device in group._device_types:
                with contextlib.suppress(AttributeError, RuntimeError):  # Some backends, such as MPI, have no options.
                    timeout = group._get_backend(device).options._timeout
                    timeouts.append((group.group_desc, timeout.total_seconds()))
    return timeouts


def group_configs() -> dict[str, dict[str, str]]:
    """Describe this rank's process groups like a flight recorder's "pg_config". This may raise any exception."""
    c10d = sys.modules["torch.distributed.distributed_c10d"]
    return {
        group.group_name: {
            "name": group.group_name,
            "desc": group.group_desc,
            "ranks": str(c10d.get_process_group_ranks(group)),
        }
        for group in list(c10d._world.pg_map)
    }


def dump_flight_recorders(*, entries: bool) -> list[dict[str, Any]]:
    """Return a dump of each backend's flight recorder, or an empty list if the recorder is disabled.

    A dump contains "pg_config", and "pg_status" with the last enqueued and the last completed collective of each
    process group. If torch's API has changed, this function may raise any exception.

    Args:
        entries: Whether to include the most recent collectives. That takes tens of milliseconds, and queries the CUDA
            events of incomplete collectives.
    """
    c10d = sys.modules.get("torch._C._distributed_c10d")
    buffer_size = os.environ.get("TORCH_FR_BUFFER_SIZE") or os.environ.get("TORCH_NCCL_TRACE_BUFFER_SIZE")
    if c10d is None or buffer_size == "0":
        return []

    dump_functions: list[Callable[..., bytes]] = [c10d._dump_fr_trace_json]
    if hasattr(c10d, "_dump_nccl_trace_json"):
        dump_functions.append(c10d._dump_nccl_trace_json)
    # torch 2.16 has a separate recorder for each backend, including the new "nccl2" backend.
    if hasattr(c10d, "_reset_fr_trace"):
        dump_functions += [functools.partial(c10d._dump_fr_trace_json, backend=name) for name in ("nccl", "nccl2")]
    return [json.loads(dump(includeCollectives=entries, onlyActive=False)) for dump in dump_functions]


def bind_backend(group: ProcessGroup, device: torch.device) -> None:
    """Bind the NCCL backend of a process group to a device.

    The `device_id` argument of `init_process_group` does the same, but also initializes NCCL eagerly.
    """
    with contextlib.suppress(AttributeError):
        group._get_backend(device).bound_device_id = device


def shard_offsets(tensor: torch.Tensor) -> tuple[int, ...]:
    """Return the offset of this rank's shard in each dimension of a DTensor, as distributed checkpoints compute it."""
    (chunk,) = tensor.__create_chunk_list__()
    return tuple(chunk.offsets)


def checkpoint_location(storage_info: Any) -> tuple[str, range]:
    """Return the file name and the byte range of an item of a distributed checkpoint's `Metadata.storage_data`."""
    return storage_info.relative_path, range(storage_info.offset, storage_info.offset + storage_info.length)


def new_checkpoint_location(name: str, span: range) -> Any:
    """Return an item for `Metadata.storage_data`. Its class is private, but every distributed checkpoint pickles it."""
    return sys.modules["torch.distributed.checkpoint.filesystem"]._StorageInfo(name, span.start, len(span))


def forget_persistent_workers(loader: DataLoader[Any]) -> None:
    """Detach a copied `DataLoader` from the persistent workers of the original, so that it starts new workers.

    The existing workers would keep using the batch sampler of the original loader.
    """
    vars(loader)["_iterator"] = None


def set_initial_cuda_seed(seed: int) -> None:
    """Seed the generators of the GPUs when CUDA is initialized, before the program's own seeds and states apply.

    torch 2.13 would apply `torch.cuda.manual_seed_all` last, and so overwrite a pending `torch.cuda.set_rng_state`.
    """
    cuda = sys.modules["torch"].cuda

    def seed_generators() -> None:
        for generator in cuda.default_generators:
            generator.manual_seed(seed)

    call_at_initialization = getattr(cuda, "_lazy_call", None)
    if call_at_initialization is not None:
        call_at_initialization(seed_generators)


def reduce_typed_storage(storage: torch.TypedStorage) -> Any:
    """Reduce a `TypedStorage` to its `UntypedStorage`, or return NotImplemented if torch's API has changed.

    torch 2.13 still pickles tensors through this class, but warns about each public use of the class.
    """
    if not hasattr(storage, "_untyped_storage"):
        return NotImplemented
    return with_dtype, (storage._untyped_storage, storage.dtype)


def have_crossed_processes(storages: Iterable[torch.UntypedStorage]) -> bool:
    """Return whether `multiprocessing` has sent or received each storage, which makes it shared (torch 2.13)."""
    cache = getattr(sys.modules.get("torch.multiprocessing.reductions"), "shared_cache", {})
    return {storage._cdata for storage in storages} <= {reference.cdata for reference in list(cache.values())}


def with_dtype(storage: torch.UntypedStorage | torch.TypedStorage, dtype: torch.dtype) -> torch.TypedStorage:
    """Return a `TypedStorage` with the memory of a storage of either class."""
    import torch

    untyped_storage = getattr(storage, "_untyped_storage", storage)
    return torch.TypedStorage(wrap_storage=untyped_storage, dtype=dtype, _internal=True)


def default_cache_variables(environ: Mapping[str, str]) -> list[str]:
    """Return the variables that name a compiler's cache which torch has chosen, as opposed to the user.

    The import of `torch._dynamo` stores the default, which lies in this machine's TMPDIR, in the environment
    (torch 2.13). On a machine where that directory can't be created, the first optimizer would fail.
    """
    try:
        default = sys.modules["torch._inductor.runtime.cache_dir_utils"].default_cache_dir()
    except (KeyError, OSError):  # The module isn't imported, or there is no default, as for a user without a name.
        return []
    names = ("TORCHINDUCTOR_CACHE_DIR", "TRITON_CACHE_DIR")
    return [name for name in names if f"{environ.get(name)}/".startswith(f"{default}/")]
