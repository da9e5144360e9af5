"""Pickles a rank's return value or exception so that its tensors are loaded on the CPU.

The driver may have no GPU, and the rank's `cuda:1` would be another GPU there.
"""

from __future__ import annotations

import functools
import io
import pickle
import sys
from types import ModuleType
from typing import IO, Any

from raylaunch.core.pickling.main_module import Returning


def dump(pickler: ModuleType, value: Any, file: IO[bytes]) -> None:
    """Pickle a value into a file. `pickler`: cloudpickle, or Ray's copy of it."""
    torch: Any = sys.modules.get("torch")

    class Returner(Returning, pickler.CloudPickler):  # type: ignore[misc, name-defined]
        pass

    if torch is None or not torch.cuda.is_initialized():
        return Returner(file).dump(value)  # type: ignore[no-any-return]
    load = functools.partial(torch.load, map_location="cpu", weights_only=False)

    def with_cpu(part: Any) -> Any:
        if type(part) is tuple:
            return tuple(map(with_cpu, part))
        return torch.device("cpu") if isinstance(part, torch.device) else part

    class Pickler(Returner):
        def reducer_override(self, obj: Any) -> Any:
            if torch.is_storage(obj):  # so tensors keep their class, their attributes and requires_grad
                saved = io.BytesIO()
                torch.save(obj, saved)
                saved.seek(0)
                return load, (saved,)
            # A tensor that wraps others, as DTensor does, has no storage: its device is an argument of its constructor.
            if torch.is_tensor(obj) and obj.is_cuda and hasattr(obj, "__tensor_flatten__"):
                return with_cpu(obj.__reduce_ex__(pickle.HIGHEST_PROTOCOL))
            return super().reducer_override(obj)

    return Pickler(file).dump(value)  # type: ignore[no-any-return]


def dumps(pickler: ModuleType, value: Any) -> bytes:
    """Return a pickled value. See `dump`."""
    file = io.BytesIO()
    dump(pickler, value, file)
    return file.getvalue()
