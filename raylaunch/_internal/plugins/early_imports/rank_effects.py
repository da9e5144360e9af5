"""Distinguishes the user's modules from libraries, and detects the side effects of an import.

The functions for side effects come in pairs. The first captures some state of the process, and the second compares two
such captures:

- `copy_environ` and `diff_environ` cover environment variables.
- `process_state` and `changed_parts` cover random generators and CUDA.
- `bindings` and `find_patch` cover monkey patches.

`hidden_reads` and `unknown_searchers` cover the variables that an import reads without looking them up by name.
`surroundings` and `surroundings_read` cover the other settings that a program can change between generations.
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
import resource
import sys
import sysconfig
from collections.abc import Iterable, Mapping, Sequence
from importlib.machinery import ExtensionFileLoader, ModuleSpec, PathFinder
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
_THREAD_PREFIXES = ("OMP_", "GOMP_", "KMP_", "MKL_", "OPENBLAS_")
#: An extension module reads variables with getenv, which Python can't observe. These are the prefixes of such
#: variables by package, in addition to the package's own name.
_PREFIXES_READ_BY_C_CODE = {
    "torch": (*_THREAD_PREFIXES, "PYTORCH_", "ATEN_", "DNNL_", "ONEDNN_", "GLOG_", "CUDA_", "HIP_", "ROCR_", "HSA_"),
    "numpy": (*_THREAD_PREFIXES, "NPY_"),
    "scipy": _THREAD_PREFIXES,
    "sklearn": _THREAD_PREFIXES,
    "pyarrow": ("ARROW_",),
    "cv2": ("OPENCV_",),
    "h5py": ("HDF5_",),
    "tensorflow": ("TF_",),
    "transformer_engine": ("NVTE_",),
}
#: These packages search the whole environment at their import, but only for a prefix (tqdm 4.70, fsspec 2026.9 and
#: Numba 0.68). torch imports tqdm, so without this table any changing variable would empty the spares.
_SEARCHED_PREFIXES = {"tqdm": "TQDM_", "fsspec": "FSSPEC_", "numba": "NUMBA_"}
#: These libraries read and set variables on behalf of the program.
CONFIGURATION_LIBRARIES = ("dotenv", "hydra", "omegaconf")
WORKING_DIRECTORY = "the working directory"
#: The keys of `surroundings`.
SURROUNDINGS = frozenset({WORKING_DIRECTORY, "sys.argv", "sys.path"})
#: The prefixes of the modules that ask for the working directory during an import, but only for tracebacks, debugging
#: or a fallback (torch 2.13, Transformers 5.23). Without this table, Hydra's new directory for each generation would
#: empty the spares.
_INDIFFERENT_TO_DIRECTORY = (
    "inspect",
    "tempfile",
    "multiprocess",
    "rich",
    "torch.",
    "transformers.utils.auto_docstring",
)
#: The empty prefix matches every variable.
_ANY_PREFIX = ""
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


def _named_by_user(packages: Iterable[str]) -> set[str]:
    """Return the packages among these that are in `preload`, and whose use of the environment is unknown."""
    named_packages = {prefix.partition(".")[0] for prefix in _named_prefixes}
    return named_packages.intersection(packages) - FRAMEWORKS - _SEARCHED_PREFIXES.keys()


def unknown_searchers(searchers: set[str], *, packages: Iterable[str]) -> set[str]:
    """Return the packages that may have found RANK or MASTER_PORT by searching the environment during an import.

    The known libraries don't search for these variables, so the result is empty without a package from `preload`.
    """
    has_named_package = bool(_named_by_user({*packages, *searchers}))
    return searchers - _SEARCHED_PREFIXES.keys() if has_named_package else set()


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


def hidden_reads(specs: Sequence[ModuleSpec], *, searchers: set[str], has_run_child: bool) -> tuple[str, ...]:
    """Return the prefixes of the variables that an import may have read without looking them up in `os.environ`.

    Args:
        specs: The modules that the import has found.
        searchers: The packages that have iterated over the environment.
        has_run_child: Whether the import has run another process, which has inherited the environment.
    """
    prefixes = {_SEARCHED_PREFIXES.get(package, _ANY_PREFIX) for package in searchers}
    extensions = [spec for spec in specs if isinstance(spec.loader, ExtensionFileLoader)]
    compiled_packages = {spec.name.partition(".")[0] for spec in extensions} - sys.stdlib_module_names
    for package in compiled_packages:
        prefixes.update([f"{package.upper()}_", *_PREFIXES_READ_BY_C_CODE.get(package, ())])

    # The processes of known libraries only inspect the machine. For example, MLflow 3.18 runs `uname`.
    has_unknown_child = has_run_child and _named_by_user(spec.name for spec in specs)
    if has_unknown_child or _named_by_user(compiled_packages):
        prefixes.add(_ANY_PREFIX)
    return tuple(prefixes)


def surroundings(module: str) -> dict[str, str]:
    """Return the settings besides the environment on which the import of a module may depend."""
    # Many programs and libraries extend `sys.path`, so only its effect on the module counts.
    spec = PathFinder.find_spec(module.partition(".")[0])
    settings = {"sys.argv": repr(sys.argv), "sys.path": str(spec and spec.origin)}
    with contextlib.suppress(FileNotFoundError):  # The program may have deleted the directory.
        settings[WORKING_DIRECTORY] = os.fsdecode(os.getcwdb())  # A spare may be watching `os.getcwd`.
    return settings


def surroundings_read(specs: Sequence[ModuleSpec], *, getcwd_callers: set[str]) -> frozenset[str]:
    """Return the keys of `surroundings` on which an import may depend. `specs` are the modules that it has found."""
    if _named_by_user(spec.name for spec in specs):
        return SURROUNDINGS
    uses_directory = any(not module.startswith(_INDIFFERENT_TO_DIRECTORY) for module in getcwd_callers)
    return frozenset({WORKING_DIRECTORY} if uses_directory else ())


def child_processes() -> tuple[object, str]:
    """Return a value that changes when this thread starts a process, whether or not the thread waits for it."""
    unreaped_pids = ""
    with contextlib.suppress(OSError):  # Linux may be built without this file.
        unreaped_pids = Path("/proc/thread-self/children").read_text()
    return resource.getrusage(resource.RUSAGE_CHILDREN), unreaped_pids


def copy_environ() -> dict[str, str]:
    """Return a copy of the original `os.environ`, even if the program has replaced that attribute."""
    return {os.fsdecode(name): os.fsdecode(value) for name, value in os.environb.copy().items()}


def native_environ() -> dict[str, str]:
    """Return the C library's environment, which also has the changes of `os.putenv` and of C code."""
    entries = ctypes.POINTER(ctypes.c_char_p).in_dll(ctypes.pythonapi, "environ")
    if not entries:
        return {}

    variables = {}
    for index in itertools.count():
        entry = entries[index]
        if entry is None:  # libc's array ends with a null pointer
            break
        name, _, value = entry.partition(b"=")
        variables[os.fsdecode(name)] = os.fsdecode(value)
    return variables


def native_variables() -> dict[str, str]:
    """Return the environment variables that `os.putenv` or C code has set without updating `os.environ`."""
    return dict(native_environ().items() - copy_environ().items())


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
            if new.get(name, value) is not value and name[:1] != "_":
                return f"{package}.{name}"
    return None
