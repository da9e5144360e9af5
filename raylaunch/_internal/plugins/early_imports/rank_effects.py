"""Distinguishes the user's modules from libraries, and detects the side effects of an import.

The functions for side effects come in pairs. The first captures some state of the process, and the second compares two
such captures:

- `copy_environ` and `diff_environ` cover environment variables.
- `process_state` and `changed_parts` cover random generators and CUDA.
- `bindings` and `find_patch` cover monkey patches.
"""

from __future__ import annotations

import contextlib
import ctypes
import enum
import functools
import itertools
import operator
import os
import pickle
import random
import re
import sys
import sysconfig
from collections.abc import Iterable, Mapping
from importlib.machinery import ModuleSpec
from pathlib import Path
from types import ModuleType
from typing import Any

#: The new values of environment variables, by name. The value None means that the variable is removed.
EnvChanges = dict[str, str | None]


#: The objects that a program could monkey-patch, by module and attribute.
Bindings = dict[str, dict[str, object]]

#: The keys of `process_state` that belong to random generators.
GENERATORS = frozenset({"random", "numpy.random", "torch.random"})
#: The packages that may be imported early, together with the packages that they import. Any other installed package may
#: be the user's training code, which must run again in each generation.
FRAMEWORKS = frozenset(
    {
        *("torch", "torchaudio", "torchdata", "torchmetrics", "torchvision", "timm", "deepspeed"),
        *("transformers", "accelerate", "datasets", "diffusers", "huggingface_hub", "peft", "safetensors", "trl"),
        *("lightning", "lightning_fabric", "pytorch_lightning"),
        *("evaluate", "tokenizers", "sentencepiece", "tiktoken", "einops", "functorch", "triton", "torchao"),
        *("numpy", "pandas", "pyarrow", "scipy", "sklearn", "PIL", "cv2", "av", "librosa", "nltk", "h5py"),
        *("hydra", "omegaconf", "dotenv", "rootutils", "fire", "tyro", "jsonargparse", "pydantic", "yaml"),
        *("wandb", "mlflow", "tensorboard", "tensorboardX", "matplotlib", "seaborn", "rich", "tqdm"),
        *("requests", "httpx", "httpcore", "fsspec", "s3fs", "gcsfs", "boto3", "jinja2", "ray", "raylaunch"),
    }
)
#: These packages search the whole environment at their import, but only for variables of their own (tqdm 4.70, fsspec
#: 2026.9, Numba 0.68 and NetworkX 3.6).
_HARMLESS_SEARCHERS = frozenset({"tqdm", "fsspec", "numba", "networkx"})
#: The modules in `preload`, each with a final dot. They, their parents and their submodules count as frameworks.
_named_prefixes: set[str] = set()
#: torch 2.9 writes this module to a temporary directory and imports it, during the import of `torch._dynamo`.
_GENERATED_BY_TORCH = "_remote_module_non_scriptable"
_RAYLAUNCH_PREFIX = f"{Path(__file__).parents[3]}{os.sep}"
#: Captures the top-level package of an installed file.
_INSTALLED_PACKAGE = re.compile(r".*/(?:site|dist)-packages/(\w*)")
_STDLIB_PREFIXES = tuple(f"{sysconfig.get_path(name)}{os.sep}" for name in ("stdlib", "platstdlib"))


class Owner(enum.Enum):
    """The origin of a module's code. The user's code is never imported early."""

    PYTHON = enum.auto()  # the standard library, or a module without a file, such as a namespace package
    FRAMEWORK = enum.auto()  # an installed package in `FRAMEWORKS`, or a module in `preload`
    INSTALLED = enum.auto()  # another installed package, which is imported early only if a framework imports it
    USER = enum.auto()  # everything else, including editable installs, `working_dir` and `py_modules`


def treat_as_frameworks(modules: Iterable[str]) -> None:
    _named_prefixes.update(f"{module}." for module in modules)


def unknown_searchers(searchers: set[str], *, packages: Iterable[str]) -> set[str]:
    """Return the packages that may have found RANK or MASTER_PORT by searching the environment during an import.

    The known libraries don't search for these variables, so the result is empty without a package from `preload`.
    """
    named_packages = {prefix.partition(".")[0] for prefix in _named_prefixes} - FRAMEWORKS - _HARMLESS_SEARCHERS
    has_named_package = not named_packages.isdisjoint({*packages, *searchers})
    return searchers - _HARMLESS_SEARCHERS if has_named_package else set()


def owner_of(spec: ModuleSpec) -> Owner:
    if not (spec.has_location and spec.origin):
        return Owner.PYTHON
    if spec.name == _GENERATED_BY_TORCH:
        return Owner.FRAMEWORK
    prefix = f"{spec.name}."
    is_named = any(prefix.startswith(named) or named.startswith(prefix) for named in _named_prefixes)
    return Owner.FRAMEWORK if is_named else owner_of_file(spec.origin)


@functools.cache
def owner_of_file(path: str) -> Owner:
    if installed := _INSTALLED_PACKAGE.match(path):
        return Owner.FRAMEWORK if installed[1] in FRAMEWORKS else Owner.INSTALLED
    if path.startswith(_RAYLAUNCH_PREFIX):
        return Owner.FRAMEWORK
    if path.startswith((*_STDLIB_PREFIXES, "<frozen ")):
        return Owner.PYTHON
    return Owner.USER


def copy_environ() -> dict[str, str]:
    """Return a copy of the original `os.environ`, even if the program has replaced that attribute."""
    return {os.fsdecode(name): os.fsdecode(value) for name, value in os.environb.copy().items()}


def native_variables() -> dict[str, str]:
    """Return the environment variables that `os.putenv` or C code has set without updating `os.environ`."""
    entries = ctypes.POINTER(ctypes.c_char_p).in_dll(ctypes.pythonapi, "environ")
    if not entries:
        return {}

    variables = {}
    for index in itertools.count():
        entry = entries[index]
        if entry is None:  # libc's array ends with a null pointer
            break
        name, _, value = entry.partition(b"=")
        if os.environb.get(name) != value:
            variables[os.fsdecode(name)] = os.fsdecode(value)
    return variables


def diff_environ(before: Mapping[str, str], after: Mapping[str, str]) -> EnvChanges:
    return {name: after.get(name) for name in before.keys() | after.keys() if before.get(name) != after.get(name)}


def process_state() -> dict[str, Any]:
    """Return the process-wide state that an early import must not change."""
    state: dict[str, Any] = {"random": random.getstate(), "CUDA": False}
    # A module that is still being imported may lack these names.
    with contextlib.suppress(KeyError, AttributeError):
        state["numpy.random"] = pickle.dumps(sys.modules["numpy.random"].get_state(legacy=False))
    with contextlib.suppress(KeyError, AttributeError):
        torch = sys.modules["torch"]
        state["CUDA"] = torch.cuda.is_initialized()
        state["torch.random"] = torch.get_rng_state().tolist()
    return state


def changed_parts(before: Mapping[str, Any], after: Mapping[str, Any]) -> set[str]:
    return {name for name, value in before.items() if after.get(name) != value}


def bindings() -> Bindings:
    """Return the objects that a program might monkey-patch before it imports a library.

    This covers the public attributes of top-level packages, the built-ins, the standard streams, `os.environ`, torch's
    default dtype, and entries that were put into `sys.modules` by hand (which have no module spec).
    """
    objects: Bindings = {"sys": {"stdout": sys.stdout, "stderr": sys.stderr}, "os": {"environ": os.environ}}
    objects["sys.modules"] = {}
    packages = {name for name in list(sys.modules) if "." not in name and name[:1] != "_"} - sys.stdlib_module_names
    # `wandb.init` replaces the functions of its own package.
    for package in ("builtins", *packages - {"wandb"}):
        module = sys.modules.get(package)
        # `vars(module)` would trigger the loading of a lazy module.
        namespace = object.__getattribute__(module, "__dict__") if issubclass(type(module), ModuleType) else {}
        spec = namespace.get("__spec__")
        if not isinstance(spec, ModuleSpec):
            objects["sys.modules"][package] = module
        elif owner_of(spec) is not Owner.USER:
            objects[package] = namespace.copy()

    del objects["builtins"]["print"]  # Many programs silence all ranks but rank 0, which changes no result.
    with contextlib.suppress(KeyError, AttributeError):
        objects["torch"]["default_dtype"] = sys.modules["torch"].get_default_dtype()
    return objects


def find_patch(before: Bindings, after: Bindings) -> str | None:
    """Return a name that was patched between two calls of `bindings`, or None. New attributes don't count."""
    if inserted_modules := after["sys.modules"].keys() - before["sys.modules"].keys():
        return f"sys.modules[{min(inserted_modules)!r}]"
    for package in before.keys() & after.keys():
        old = before[package]
        new = after[package]
        if all(map(operator.is_, old.values(), new.values())):  # This test is much faster than the loop.
            continue
        for name, value in old.items():
            if new.get(name, value) is not value and name[:1] != "_" and not _is_lazy_import(value):
                return f"{package}.{name}"
    return None


def _is_lazy_import(value: object) -> bool:
    """Return whether an object is a proxy that replaces itself at its first use, as in importlib_metadata 10.2."""
    return str(type(value).__module__).startswith("lazy_importer.")
