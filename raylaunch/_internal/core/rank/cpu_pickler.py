"""Pickles a rank's return value or exception so that the driver can load it.

The driver may have no GPU at all. Even if it has GPUs, `cuda:1` on the driver isn't the rank's `cuda:1`. So tensors are
loaded on the CPU. The driver has no process group either, so a `DistributedDataParallel` is replaced by its module.
"""

from __future__ import annotations

import io
import operator
import pickle
import sys
from types import ModuleType
from typing import IO, Any

from raylaunch._internal.core.pickling.main_module import ReturnValueMixin
from raylaunch._internal.core.pickling.storages import StorageMixin

_SHARDED_MODEL_MESSAGE = (
    "a rank has only its shards of an FSDP model. On all ranks, return get_model_state_dict(model,"
    " options=StateDictOptions(full_state_dict=True, cpu_offload=True)) of torch.distributed.checkpoint.state_dict"
)


def dump(pickler: ModuleType, value: Any, file: IO[bytes]) -> None:
    """Pickle a value into a file. `pickler` is the module `cloudpickle` or `ray.cloudpickle`."""
    torch: Any = sys.modules.get("torch")
    fsdp: Any = sys.modules.get("torch.distributed.fsdp")

    def replace_devices(part: Any) -> Any:
        """Replace each `torch.device` in a nested tuple by the CPU."""
        if type(part) is tuple:
            return tuple(map(replace_devices, part))
        return torch.device("cpu") if isinstance(part, torch.device) else part

    class ResultPickler(StorageMixin, ReturnValueMixin, pickler.CloudPickler):  # type: ignore[misc, name-defined]
        # Move storages instead of tensors, so that tensors keep their class, their attributes and requires_grad.
        moves_to_cpu = True

        def reducer_override(self, obj: Any) -> Any:
            if torch is not None and issubclass(type(obj), torch.nn.parallel.DistributedDataParallel):
                return operator.getitem, ((obj.module,), 0)
            if fsdp is not None and issubclass(type(obj), (fsdp.FSDPModule, fsdp.FullyShardedDataParallel)):
                raise pickle.PicklingError(_SHARDED_MODEL_MESSAGE)
            # A wrapper such as DTensor has no storage of its own. Its device is an argument of its constructor.
            is_tensor = torch is not None and issubclass(type(obj), torch.Tensor)
            if is_tensor and hasattr(obj, "__tensor_flatten__") and obj.is_cuda:
                return replace_devices(obj.__reduce_ex__(pickle.HIGHEST_PROTOCOL))
            return super().reducer_override(obj)

    ResultPickler(file).dump(value)


def dumps(pickler: ModuleType, value: Any) -> bytes:
    file = io.BytesIO()
    dump(pickler, value, file)
    return file.getvalue()
