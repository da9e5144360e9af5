"""Lets the simulated GPUs compute: each CUDA kernel of torch runs the CPU's kernel on the same memory.

torch calls `load` when it is imported, as it does for any device extension, so programs need no change.
"""

from __future__ import annotations

import collections
import contextlib
import ctypes
import functools
import sys
import warnings

import torch

#: Counts the operators that would make the host wait for the GPU, by the innermost calling line outside of torch.
waits = collections.Counter()

_WAITING_OPERATORS = {"_local_scalar_dense", "nonzero", "equal"}
_OPERATORS_WITHOUT_KERNELS = {
    *("empty", "empty_strided", "resize_", "_resize_output_", "set_", "_efficientzerotensor", "_pin_memory"),
    *("view", "as_strided", "_reshape_alias", "unfold", "view_as_real", "view_as_complex"),
    *("record_stream", "is_set_to", "is_pinned", "_fused_sdp_choice"),
}
_simulation = ctypes.CDLL(None)
_library = torch.library.Library("aten", "IMPL")


def load():
    if hasattr(_simulation, "gpus_compute"):
        torch.cuda._lazy_call(_replace_kernels)  # Only the processes that start CUDA pay for this.


def _replace_kernels():
    if not _simulation.gpus_compute():
        return
    # These kernels have no counterparts on the CPU.
    torch.backends.cudnn.enabled = False
    torch.backends.cuda.enable_flash_sdp(False)
    torch.backends.cuda.enable_mem_efficient_sdp(False)
    torch.backends.cuda.enable_cudnn_sdp(False)
    with warnings.catch_warnings():
        warnings.simplefilter("ignore")  # torch warns when a kernel is replaced.
        for qualified_name in torch._C._dispatch_get_registrations_for_dispatch_key("CUDA"):
            namespace, _, full_name = qualified_name.partition("::")
            name, _, overload = full_name.partition(".")
            if namespace == "aten" and name not in _OPERATORS_WITHOUT_KERNELS:
                _library.impl(full_name, functools.partial(_run_on_cpu, name, overload or "default"), "CUDA")
        _library.impl("copy_", _copy, "CUDA")


def _run_on_cpu(name, overload, /, *args, **kwargs):
    _simulation.copy_all()
    operator = getattr(getattr(torch.ops.aten, name), overload)
    call = _Call(accepts_cpu_tensors="index" in name or "copy" in name)
    args = call.to_cpu(args)
    kwargs = {key: call.to_cpu(value) for key, value in kwargs.items()}
    if len(call.devices) > 1:
        raise RuntimeError(f"{name}: expected all tensors to be on the same device, but found {call.devices}")
    if name in _WAITING_OPERATORS:
        _count_wait()
    is_random = torch.Tag.nondeterministic_seeded in operator.tags
    with call.seeded_by_gpu() if is_random else contextlib.nullcontext():
        return call.to_gpu(operator(*args, **kwargs))


class _Call:
    """Converts the arguments and the results of one call of an operator."""

    def __init__(self, accepts_cpu_tensors):
        self.devices = set()
        self._accepts_cpu_tensors = accepts_cpu_tensors
        self._generator = None
        self._tensors_by_alias = {}

    def to_cpu(self, value):
        if isinstance(value, list | tuple):
            return [self.to_cpu(item) for item in value]
        if isinstance(value, torch.device):
            self.devices.add(value)
            return torch.device("cpu")
        if isinstance(value, torch.Generator):
            self._generator = value
            return None
        if not torch.is_tensor(value):
            return value
        if value.is_cuda or (value.ndim and not self._accepts_cpu_tensors):
            self.devices.add(value.device)
        alias = _cpu_alias(value)
        self._tensors_by_alias[id(alias)] = value
        return alias

    def to_gpu(self, value):
        if isinstance(value, list | tuple):
            return type(value)([self.to_gpu(item) for item in value])
        if not torch.is_tensor(value):
            return value
        result = self._tensors_by_alias.get(id(value))
        if result is None:
            (device,) = self.devices
            result = torch.empty_like(value, device=device)
        elif result.shape == value.shape:
            return result
        else:
            result.resize_(value.shape)
        _cpu_alias(result).copy_(value)
        return result

    @contextlib.contextmanager
    def seeded_by_gpu(self):
        """Let random numbers depend on the GPU's generator, and advance only that generator."""
        (device,) = self.devices
        generator = self._generator or torch.cuda.default_generators[device.index]
        offset = generator.get_offset()
        generator.set_offset(offset + 4)  # torch requires a multiple of 4.
        cpu_state = torch.get_rng_state()
        torch.default_generator.manual_seed(hash((generator.initial_seed(), offset)))
        try:
            yield
        finally:
            torch.set_rng_state(cpu_state)


def _copy(target, source, non_blocking=False):
    _simulation.copy_all()
    if not torch.is_tensor(source):
        source = torch.tensor(source, dtype=target.dtype, device="cpu")
    if target.is_cuda != source.is_cuda and not non_blocking:
        _count_wait()
    _cpu_alias(target).copy_(_cpu_alias(source))
    return target


def _cpu_alias(tensor):
    if not tensor.is_cuda:
        return tensor
    if not tensor.numel():
        return torch.empty(tensor.shape, dtype=tensor.dtype, device="cpu")
    storage = tensor.untyped_storage()
    memory = torch._C._construct_storage_from_data_pointer(storage.data_ptr(), torch.device("cpu"), storage.nbytes())
    alias = torch.empty(0, dtype=tensor.dtype, device="cpu")
    return alias.set_(memory, tensor.storage_offset(), tensor.shape, tensor.stride())


def _count_wait():
    frame = sys._getframe()
    while frame.f_back and frame.f_globals.get("__name__", "").partition(".")[0] in (__name__, "torch"):
        frame = frame.f_back
    waits[f"{frame.f_code.co_filename}:{frame.f_lineno}"] += 1
