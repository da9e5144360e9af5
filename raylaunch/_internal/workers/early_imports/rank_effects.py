"""Distinguishes the user's modules from libraries, and detects the side effects of an import.

The functions for side effects come in pairs. The first captures some state of the process, and the second compares two
such captures:

- `copy_environ` and `diff_environ` cover environment variables.
- `process_state` and `changed_parts` cover random generators and CUDA.
- `bindings` and `find_patches` cover monkey patches.
"""

from __future__ import annotations

import contextlib
import ctypes
import enum
import functools
import inspect
import itertools
import operator
import os
import pickle
import random
import re
import sys
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from importlib.machinery import ModuleSpec
from pathlib import Path
from traceback import walk_stack
from types import FunctionType, ModuleType
from typing import Any, cast

from raylaunch._internal.own_code import PYTHON, UNKNOWN, library_of

#: The new values of environment variables, by name. The value None means that the variable is removed.
EnvChanges = dict[str, str | None]


#: The objects that a program could monkey-patch, by module and attribute.
Bindings = dict[str, dict[str, object]]

#: The keys of `process_state` that belong to random generators.
GENERATORS = frozenset({"random", "numpy.random", "torch.random"})
#: The frameworks whose submodules are searched for patches. Each further module costs time and unshares memory.
_TRAINING_LIBRARIES = frozenset(
    {
        *("torch", "torchaudio", "torchdata", "torchmetrics", "torchvision", "timm", "deepspeed"),
        *("transformers", "accelerate", "datasets", "diffusers", "huggingface_hub", "peft", "safetensors", "trl"),
        *("lightning", "lightning_fabric", "pytorch_lightning"),
    }
)
#: The packages that may be imported early, together with the packages that they import. Any other installed package may
#: be the user's training code, which must run again in each generation.
FRAMEWORKS = frozenset(
    {
        *_TRAINING_LIBRARIES,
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
#: Each call of `load_dotenv` reads this variable (python-dotenv 1.2), which reveals a library that makes such a call.
#: An early import of that library could find another file, because the search depends on the program's `__main__`.
DOTENV_SWITCH = "PYTHON_DOTENV_DISABLED"
#: The modules in `preload`, each with a final dot. They, their parents and their submodules count as frameworks.
_named_prefixes: set[str] = set()
#: torch 2.9 writes this module to a temporary directory and imports it, during the import of `torch._dynamo`.
_GENERATED_BY_TORCH = "_remote_module_non_scriptable"
#: Progress bars and `from_pretrained` (Transformers 5) replace these objects for a while. The submodules that a library
#: loads meanwhile must not end the early imports.
_OFTEN_REPLACED = frozenset({"sys.stdout", "sys.stderr", "torch.default_dtype"})
#: These methods of Transformers' lazy mappings import a module for each model.
_LISTING_METHODS = frozenset({"keys", "values", "items"})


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
    library = library_of(path)
    if library in (None, UNKNOWN):
        return Owner.USER
    if library == PYTHON:
        return Owner.PYTHON
    return Owner.FRAMEWORK if library in FRAMEWORKS else Owner.INSTALLED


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


@dataclass(frozen=True, kw_only=True)
class Patch:
    """An object of `bindings` that has been replaced."""

    name: str
    #: Whether the object is a variable of a submodule, such as `datasets.config.HF_DATASETS_CACHE`, and not code.
    is_setting: bool = False

    def may_affect(self, specs: Sequence[ModuleSpec], *, has_new_package: bool) -> bool:
        """Return whether the import of these modules may have another result without the patch."""
        if self.name in _OFTEN_REPLACED:
            return has_new_package
        if self.is_setting:  # Programs and libraries change many settings, on which hardly any import depends.
            attribute = self.name.rpartition(".")[2].encode()
            sources = [Path(spec.origin) for spec in specs if spec.origin and spec.origin.endswith(".py")]
            return any(attribute in source.read_bytes() for source in sources)
        return True


def bindings(*, submodules: Iterable[str]) -> Bindings:
    """Return the objects that a program might monkey-patch before it imports a library.

    This covers the attributes of top-level packages, the built-ins, the standard streams, `os.environ`, torch's default
    dtype, and packages that were put into `sys.modules` by hand (which have no module spec). A module in `submodules`
    is covered if that module is public, and belongs to a training library or to a package in `preload`.
    """
    objects: Bindings = {"sys": {"stdout": sys.stdout, "stderr": sys.stderr}, "os": {"environ": os.environ}}
    objects["sys.modules"] = {}
    packages = {name for name in list(sys.modules) if "." not in name and name[:1] != "_"} - sys.stdlib_module_names
    # `wandb.init` replaces the functions of its own package.
    packages.discard("wandb")
    frameworks = packages & {*_TRAINING_LIBRARIES, *(prefix.partition(".")[0] for prefix in _named_prefixes)}
    public_modules = [name for name in list(submodules) if "._" not in name and name.partition(".")[0] in frameworks]
    for name in packages.union(public_modules, ["builtins"]):
        namespace = attributes_of(name)
        spec = namespace.get("__spec__")
        if not isinstance(spec, ModuleSpec):
            if name in packages:  # Libraries create many submodules without a spec.
                objects["sys.modules"][name] = sys.modules.get(name)
        elif owner_of(spec) is not Owner.USER:
            objects[name] = namespace.copy()

    del objects["builtins"]["print"]  # Many programs silence all ranks but rank 0, which changes no result.
    with contextlib.suppress(KeyError, AttributeError):
        objects["torch"]["default_dtype"] = sys.modules["torch"].get_default_dtype()
    return objects


def attributes_of(name: str) -> dict[str, object]:
    module = sys.modules.get(name)
    # `vars(module)` would trigger the loading of a lazy module.
    return object.__getattribute__(module, "__dict__") if issubclass(type(module), ModuleType) else {}


def expect_binding(objects: Bindings, *, module: str) -> None:
    """Update `objects` for the last step of an import, in which Python makes a module an attribute of its parent.

    That step may replace another object, as for `torch.onnx.symbolic_helper` (torch 2.13).
    """
    parent, _, name = module.rpartition(".")
    if name in objects.get(parent, ()):
        objects[parent][name] = sys.modules.get(module)


def is_model_configuration(module: str) -> bool:
    """Return whether an import adds only the configuration of one of Transformers' models.

    A loop over `CONFIG_MAPPING` makes hundreds of these imports, so a search of all submodules would be too slow.
    """
    has_base_class = "transformers.configuration_utils" in sys.modules
    return has_base_class and bool(re.fullmatch(r"transformers\.models\.\w+(\.configuration_\w+)?", module))


@dataclass
class Listing:
    """One call such as `MODEL_MAPPING.keys()`, which makes about 1,000 imports (Transformers 5.23).

    None of the program's code runs between these imports, so each begins in the state that the previous one has left.
    """

    #: The environment after the previous import. It is None if that import has failed, or if there was none.
    environ: dict[str, str] | None = None


def current_listing() -> Listing | None:
    for frame, _ in walk_stack(None):
        is_listing = frame.f_code.co_name in _LISTING_METHODS and not frame.f_code.co_flags & inspect.CO_GENERATOR
        if is_listing and frame.f_globals.get("__package__") == "transformers.models.auto":
            # The frame holds the object, because a reference to the frame would keep its callers' variables alive.
            return cast("Listing", frame.f_locals.setdefault("__raylaunch_listing__", Listing()))
    return None


def find_patches(before: Bindings, after: Bindings) -> Iterator[Patch]:
    """Yield the patches that were made between two calls of `bindings`."""
    for module in after["sys.modules"].keys() - before["sys.modules"].keys():
        yield Patch(name=f"sys.modules[{module!r}]")
    for module in before.keys() & after.keys():
        old = before[module]
        new = after[module]
        # This test is much faster than the loop.
        if len(old) == len(new) and all(map(operator.is_, old.values(), new.values())):
            continue
        for name, value in new.items():
            if _is_patch(value, name=name, module=module, old=old):
                is_setting = "." in module and not _is_code(old.get(name, value))
                yield Patch(name=f"{module}.{name}", is_setting=is_setting)


def _is_patch(value: object, *, name: str, module: str, old: Mapping[str, object]) -> bool:
    """Return whether the value of a module's attribute is a patch, given the module's earlier attributes."""
    if name not in old:  # A lazy module, such as `transformers`, lacks an attribute until its first use.
        is_suspect = not name.startswith("_") and callable(value) and _is_foreign(value, module=module)
        return is_suspect and not _is_export(value, name=name, module=module)
    is_private_state = name.startswith("_") and not _is_code(old[name])
    if value is old[name] or is_private_state or _is_lazy_import(old[name]):
        return False
    if (module, name) == ("torch.cuda", "default_generators"):  # torch 2.14 sets this attribute when CUDA starts.
        return False

    # Libraries patch their own submodules, as in `torch.compile` (torch 2.13) and `load_dataset` (datasets 5.2).
    is_alias = any(value is earlier for earlier in old.values())  # as after `nn.BatchNorm2d = nn.SyncBatchNorm`
    return "." not in module or is_alias or _is_foreign(value, module=module)


def _is_code(value: object) -> bool:
    return callable(value) or issubclass(type(value), ModuleType)


def _is_foreign(value: Any, *, module: str) -> bool:
    """Return whether a function, a class or an object's class was defined outside a module's package."""
    return _defining_packages(value) != {module.partition(".")[0]}


def _defining_packages(value: Any) -> set[str]:
    definition = value if issubclass(type(value), (type, FunctionType)) else type(value)
    origins = [definition.__module__]
    if type(value) is FunctionType:  # `functools.wraps` copies `__module__` from the original.
        origins.append(value.__globals__.get("__name__"))
    return {str(origin).partition(".")[0] for origin in origins}


def _is_export(value: Any, *, name: str, module: str) -> bool:
    """Return whether a lazy module has merely fetched an object from another module of its package.

    Such an object looks foreign if it has a decorator, such as `lru_cache`, or if it comes from another library. A
    program may put its patch into both modules, so the object must also consist only of the code of known libraries.
    """
    package = module.partition(".")[0]
    siblings = [sibling for sibling in list(sys.modules) if sibling.startswith(f"{package}.") and sibling != module]
    is_fetched = any(attributes_of(sibling).get(name) is value for sibling in siblings)
    return is_fetched and _packages_of_layers(value) <= {package, *FRAMEWORKS, *sys.stdlib_module_names}


def _packages_of_layers(value: Any) -> set[str]:
    """Return the packages that define an object and everything that it wraps."""
    inner = value.func if type(value) is functools.partial else inspect.getattr_static(value, "__wrapped__", None)
    return _defining_packages(value) | (set() if inner is None else _packages_of_layers(inner))


def _is_lazy_import(value: object) -> bool:
    """Return whether an object is a proxy that replaces itself at its first use, as in importlib_metadata 10.2."""
    return str(type(value).__module__).startswith("lazy_importer.")
