"""Finds out whose code a module is, what its import depends on, and what the import changes in its process."""

from __future__ import annotations

import contextlib
import ctypes
import enum
import os
import pickle
import random
import signal
import site
import sys
import sysconfig
from collections.abc import Mapping
from importlib.machinery import ModuleSpec
from pathlib import Path
from types import ModuleType
from typing import Any

#: Changes of environment variables. None: the variable is removed.
Changes = dict[str, str | None]

#: The parts of `process_state` that are random generators.
GENERATORS = frozenset({"random", "numpy.random", "torch.random"})
_LIBRARY_FOLDERS = tuple(f"{folder}{os.sep}" for folder in (*site.getsitepackages(), Path(__file__).parents[2]))
_STANDARD_FOLDERS = tuple(f"{sysconfig.get_path(name)}{os.sep}" for name in ("stdlib", "platstdlib"))


class Owner(enum.Enum):
    """Whose code a module is."""

    PYTHON = enum.auto()  # the standard library, or a module without a file, such as a namespace package
    LIBRARY = enum.auto()  # an installed package, or raylaunch
    USER = enum.auto()  # everything else: also editable installs, `working_dir` and `py_modules`


def owner_of(spec: ModuleSpec) -> Owner:
    """Return whose code a module is."""
    return owner_of_file(spec.origin) if spec.has_location and spec.origin else Owner.PYTHON


def owner_of_file(path: str) -> Owner:
    """Return whose code a file is."""
    if path.startswith(_LIBRARY_FOLDERS) or {"site-packages", "dist-packages"} & {*path.split(os.sep)}:
        return Owner.LIBRARY
    return Owner.PYTHON if path.startswith((*_STANDARD_FOLDERS, "<")) else Owner.USER


def environ() -> dict[str, str]:
    """Return a copy of `os.environ`. That isn't counted as a read."""
    return {os.fsdecode(name): os.fsdecode(value) for name, value in os.environb.copy().items()}


def native_variables() -> dict[str, str]:
    """Return the variables that only libc has with this value, because `os.putenv` or C code has set them."""
    entries, found = ctypes.POINTER(ctypes.c_char_p).in_dll(ctypes.pythonapi, "environ"), {}
    for entry in iter(iter(entries).__next__, None) if entries else ():
        name, _, value = entry.partition(b"=")
        if os.environb.get(name) != value:
            found[os.fsdecode(name)] = os.fsdecode(value)
    return found


def difference(before: Mapping[str, str], after: Mapping[str, str]) -> Changes:
    """Return the changes that turn one environment into another."""
    return {name: after.get(name) for name in before.keys() | after.keys() if before.get(name) != after.get(name)}


def apply(changes: Mapping[str, str | None], to: Any = os.environ) -> None:
    """Change the variables of an environment."""
    for name, value in changes.items():
        if value is None:
            to.pop(name, None)
        else:
            to[name] = value


def process_state() -> dict[str, Any]:
    """Return the parts of this process that an import could change too soon for its program, by name."""
    state: dict[str, Any] = {
        "random": random.getstate(),
        "signal handlers": [signal.getsignal(number) for number in range(1, signal.SIGRTMIN)],
        "the working directory": os.getcwd(),
        "CUDA": False,
    }
    # A module that is still being imported may lack these names.
    with contextlib.suppress(KeyError, AttributeError):
        state["numpy.random"] = pickle.dumps(sys.modules["numpy.random"].get_state(legacy=False))
    with contextlib.suppress(KeyError, AttributeError):
        torch = sys.modules["torch"]
        state["CUDA"] = torch.cuda.is_initialized()
        state["torch.random"] = torch.get_rng_state().tolist()
    return state


def changed_parts(before: Mapping[str, Any], after: Mapping[str, Any]) -> set[str]:
    """Return the names of the parts that differ between two results of `process_state`."""
    return {name for name, value in before.items() if after.get(name) != value}


def bindings() -> dict[tuple[str, str], int]:
    """Return identities of what programs replace before they import a library, by module and name.

    These are the public attributes of top-level packages, the built-ins, the standard streams, `os.environ`, and
    torch's default dtype. An entry of `sys.modules` without a spec has the name "".
    """
    found = {("sys", "stdout"): id(sys.stdout), ("sys", "stderr"): id(sys.stderr), ("os", "environ"): id(os.environ)}
    for package, module in sys.modules.copy().items():
        if "." in package or package.startswith("_") or (package in sys.stdlib_module_names and package != "builtins"):
            continue
        # Not `vars`, which would load a lazy module.
        names = object.__getattribute__(module, "__dict__") if issubclass(type(module), ModuleType) else {}
        if not isinstance(spec := names.get("__spec__"), ModuleSpec):
            found[package, ""] = id(module)
        elif owner_of(spec) is not Owner.USER:
            found.update({(package, name): id(value) for name, value in names.copy().items() if name[:1] != "_"})
    with contextlib.suppress(KeyError, AttributeError):
        found["torch", "default dtype"] = id(sys.modules["torch"].get_default_dtype())
    return found


def rebound(before: Mapping[tuple[str, str], int], after: Mapping[tuple[str, str], int]) -> str:
    """Return a name that was replaced between two results of `bindings`, or "". New attributes don't count."""
    for (module, name), identity in after.items():
        if name and before.get((module, name), identity) != identity:
            return f"{module}.{name}"
        if not name and before.get((module, name)) != identity:
            return f"sys.modules[{module!r}]"
    return ""
