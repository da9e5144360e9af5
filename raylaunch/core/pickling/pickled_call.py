"""train_fn with its arguments, as the driver sends it to the ranks, and its return value on the way back."""

from __future__ import annotations

import functools
import pickle
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field
from typing import IO, Any

from raylaunch.errors import ConfigError, RaylaunchError

Dumps = Callable[[Any], bytes]
NoRetry = tuple[type[BaseException], ...]


class PayloadError(RaylaunchError):
    """The function, its arguments or the `no_retry` types can't be loaded in a worker. A restart would not help."""


@dataclass(frozen=True)
class PickledCall:
    """A pickled tuple of function, arguments, keyword arguments and `no_retry` types."""

    data: bytes
    #: The call's ObjectRefs and actor handles, by their persistent ids. They stay outside so that Ray counts them.
    references: tuple[Any, ...] = ()
    #: The pickle's out-of-band buffers: the memory of large arrays, which a rank maps from the object store.
    buffers: tuple[Any, ...] = ()
    #: Stays in the driver, and keeps the classes and functions alive that the ranks may return (`main_module.py`).
    definitions: dict[str, Any] = field(default_factory=dict)


class PickledValue:
    """A pickled return value. It is unpickled where it is received, and not by the agent that passes it on."""

    def __init__(self, data: Any) -> None:
        self._data = data

    def __reduce__(self) -> tuple[Any, ...]:
        return pickle.loads, (pickle.PickleBuffer(self._data),)


def load(
    file: IO[bytes], references: Sequence[Any] = (), buffers: Sequence[Any] = ()
) -> tuple[Callable[[], Any], NoRetry]:
    """Unpickle the data of a `PickledCall`. Returns the call and the `no_retry` types. Raises `PayloadError`."""

    class Unpickler(pickle.Unpickler):
        def persistent_load(self, number: Any) -> Any:
            return references[number]

    try:
        fn, args, kwargs, no_retry = Unpickler(file, buffers=buffers).load()
    except ModuleNotFoundError as error:
        raise PayloadError(
            f"train_fn doesn't load here: {error}. Install {error.name!r} on every node, or ship it "
            "with runtime_env={'working_dir': ...} (a folder) or runtime_env={'pip': [...]} (a package)"
        ) from error
    except (ImportError, AttributeError) as error:
        if "module '__main__'" in str(error):
            raise PayloadError(
                f"train_fn doesn't load here: {error}. This object is pickled by its name, but a rank doesn't run the"
                " driver's script: move it into a module"
            ) from error
        raise PayloadError(
            f"train_fn doesn't load here: {error}. The module's version differs from the driver's: ship the "
            "driver's with runtime_env={'working_dir': ...}, or install the same on every node"
        ) from error
    except (Exception, SystemExit) as error:  # loading imports the user's modules, which may raise anything
        raise PayloadError(f"train_fn doesn't load here: {type(error).__name__}: {_text(error)}") from error
    # A partial has no frame of its own, so tracebacks begin with the user's function.
    return functools.partial(fn, *args, **kwargs), no_retry


def function_name(fn: Any) -> str:
    """Return a function's display name; for a partial, that of its function."""
    fn = fn.func if isinstance(fn, functools.partial) else fn
    return str(getattr(fn, "__name__", None) or type(fn).__name__)


def _text(error: BaseException) -> str:
    try:
        return str(error)
    except Exception:
        return "(its message can't be shown)"


def dump(
    fn: Callable[..., Any], args: Sequence[Any], kwargs: Mapping[str, Any] | None, dumps: Dumps, no_retry: NoRetry = ()
) -> bytes:
    """Pickle a call for `load`. The `no_retry` types are included, since they may be the user's own classes."""
    kwargs = dict(kwargs or {})
    try:
        return dumps((fn, tuple(args), kwargs, no_retry))
    except Exception as error:  # a pickler may raise anything
        parts = [(f"train_fn={function_name(fn)}", fn), *((f"args[{i}]", arg) for i, arg in enumerate(args))]
        parts += [(f"kwargs[{key!r}]", value) for key, value in kwargs.items()]
        culprit = next((name for name, part in parts if not _is_picklable(part, dumps)), "train_fn and its arguments")
        raise ConfigError(
            f"{culprit}: can't be sent to the workers ({type(error).__name__}: {error}). Create that object inside"
            " train_fn"
        ) from error


def _is_picklable(part: Any, dumps: Dumps) -> bool:
    try:
        dumps(part)
    except Exception:
        return False
    return True
