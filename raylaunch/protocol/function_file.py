"""The file through which the ranks of a node get their function: the agent writes it, and each rank reads it.

A rank doesn't import Ray for that, which would take 0.3 s of CPU time (Ray 2.60).
"""

from __future__ import annotations

import functools
import importlib.util
import os
import pickle
import sys
import types
from collections.abc import Callable
from typing import IO, Any

from raylaunch.errors import RaylaunchError

Dumps = Callable[[Any], bytes]
NoRetry = tuple[type[BaseException], ...]

_CLOUDPICKLE = "ray.cloudpickle.cloudpickle"


class PayloadError(RaylaunchError):
    """The function, its arguments or the `no_retry` types can't be loaded in a worker. A restart would not help."""


def write_function(path: str, function: bytes, references: bytes) -> None:
    """Write a pickled call (`serialization.pack`), and the pickled ObjectRefs in it."""
    with open(path, "wb") as file:
        pickle.dump(references, file)
        file.write(function)


def read_function(path: str) -> tuple[Callable[[], Any], NoRetry]:
    """Return the call in the file, and its `no_retry` types. Raises `PayloadError`."""
    with open(path, "rb") as file:
        references = pickle.load(file)  # noqa: S301 - by `write_function`
        return load(_CallUnpickler(file, references).load)


class _CallUnpickler(pickle.Unpickler):
    """Finds cloudpickle without importing Ray (Python 3.10 to 3.13), and the ObjectRefs of `serialization.pack`."""

    def __init__(self, file: IO[bytes], references: bytes) -> None:
        super().__init__(file)
        self._pickled_references = references
        self._references: list[Any] = []

    def find_class(self, module: str, name: str) -> Any:
        return getattr(cloudpickle(), name) if module == _CLOUDPICKLE else super().find_class(module, name)

    def persistent_load(self, number: Any) -> Any:
        if not self._references:
            self._references = pickle.loads(self._pickled_references)  # noqa: S301 - by the node's agent
        return self._references[number]


def cloudpickle() -> types.ModuleType:
    """Load Ray's copy of cloudpickle without the rest of Ray, under the module name that its pickles contain.

    cloudpickle is one file that needs only the standard library. A later `import ray` uses the loaded module.
    """
    if _CLOUDPICKLE not in sys.modules:
        ray = importlib.util.find_spec("ray")
        assert ray is not None, "raylaunch needs it"
        assert ray.submodule_search_locations is not None
        path = os.path.join(ray.submodule_search_locations[0], "cloudpickle", "cloudpickle.py")
        spec = importlib.util.spec_from_file_location(_CLOUDPICKLE, path)
        assert spec is not None
        assert spec.loader is not None
        module = sys.modules[_CLOUDPICKLE] = importlib.util.module_from_spec(spec)
        spec.loader.exec_module(module)
    return sys.modules[_CLOUDPICKLE]


def load(unpickle: Callable[[], Any]) -> tuple[Callable[[], Any], NoRetry]:
    """Return the call that `dump` pickled, as a function, and the `no_retry` types. Raises `PayloadError`."""
    try:
        fn, args, kwargs, no_retry = unpickle()
    except ConnectionError:  # the arguments need Ray, which doesn't answer now
        raise
    except ModuleNotFoundError as error:
        raise PayloadError(
            f"train_fn doesn't load here: {error}. Install {error.name!r} on every node, or ship it "
            "with runtime_env={'working_dir': ...} (a folder) or runtime_env={'pip': [...]} (a package)"
        ) from error
    except (ImportError, AttributeError) as error:
        raise PayloadError(
            f"train_fn doesn't load here: {error}. The module's version differs from the driver's: ship the "
            "driver's with runtime_env={'working_dir': ...}, or install the same on every node"
        ) from error
    except (Exception, SystemExit) as error:  # loading imports the user's modules, which may raise anything
        raise PayloadError(f"train_fn doesn't load here: {type(error).__name__}: {_text(error)}") from error
    # A partial has no frame of its own, so tracebacks begin with the user's function.
    return functools.partial(fn, *args, **kwargs), no_retry


def function_name(fn: Any) -> str:
    """Return a function's name for people; for a partial, that of its function."""
    fn = fn.func if isinstance(fn, functools.partial) else fn
    return str(getattr(fn, "__name__", None) or type(fn).__name__)


def _text(error: BaseException) -> str:
    try:
        return str(error)
    except Exception:
        return "(its message can't be shown)"
