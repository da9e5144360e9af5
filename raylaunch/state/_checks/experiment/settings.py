"""The rows of the model's settings: what the set-up declares about its modules, its adapters and its trainer.

The rows are read once, before anything is restored. They leave out whatever a correct program may build differently in
its next job:

- Only the standard classes are compared, because another class may be a wrapper, or a kernel for this node's GPU.
- Of another class's `extra_repr`, only the numbers are compared, and only at the same world size. The rest may be a
  path, an address or a device. An `extra_repr` that looks at a tensor may show a trained value or a shard's shape.
- A module of an earlier training of this process has no rows. That loop may have changed it, and the next job skips it.

The texts are compared only under the releases that have saved them. After an upgrade, or if the releases are unknown,
the comparison has only the numbers that both tables name, and that aren't a library's default.
"""

from __future__ import annotations

import base64
import contextlib
import json
import re
import zlib
from collections.abc import Collection, Iterable, Iterator
from typing import Any, NoReturn

from torch import nn
from torch.nn.modules.lazy import LazyModuleMixin
from torch.overrides import TorchFunctionMode

from raylaunch.state._checks.experiment.libraries import read_defaults, read_releases
from raylaunch.state._checks.experiment.table import Table, find_differences
from raylaunch.state._entries.objects import make_name_unwrapper
from raylaunch.state._run.messages import summarize

#: The attribute that marks a module of an earlier training. Unlike a set of modules, it also covers their deep copies.
_USED_FLAG = "_raylaunch_has_trained"
_STANDARD_PACKAGES = ("torch.nn.modules.", "transformers.activations")
#: `convert_sync_batchnorm` turns one of these into another, which a program may do only with several ranks.
_BATCH_NORMS = (nn.BatchNorm1d, nn.BatchNorm2d, nn.BatchNorm3d, nn.SyncBatchNorm)
#: The other fields of PEFT's configurations include paths, versions, counts of steps, and ranks that AdaLoRA trains.
_PEFT_FIELDS = "r lora_alpha lora_dropout use_rslora use_dora bias alpha alpha_pattern module_dropout target_modules"
#: A comma between two fields of an `extra_repr`, and not inside a tuple.
_SEPARATOR = re.compile(r",\s*(?![^(]*\))")
#: Tensor parallelism divides the numbers of features, which the saved tensors show anyway.
_IRRELEVANT_FIELD = re.compile(r"$|(inplace|in_features|out_features|\w*(seed|rank|device))=")
_NUMERIC_FIELD = re.compile(r"(\w+=)?\(?-?\d[-+\d.e, ]*\)?")
_NAMED_NUMBER = re.compile(r"(\w+)=(-?\d+\.?\d*(?:e[-+]?\d+)?)")
#: The row with the result of `read_releases`. Checkpoints of 3f134052 and earlier lack it.
_RELEASES = "the releases"
#: The beginning of the name of a row that lists the libraries' defaults for an entry, as fields.
_DEFAULTS = "the defaults for "


class _WithoutTensors(TorchFunctionMode):
    """Raises an error at each access to a tensor's values, shape, type or device."""

    def __torch_function__(self, *_: object, **__: object) -> NoReturn:
        raise LookupError


def describe_model(
    key: str, model: nn.Module, *, world_size: int, is_local: bool = False, owner: object = None, **arguments: object
) -> Table:
    """Return the rows of the entry `key`, and of the `arguments` of its trainer. Each value is a list of fields.

    `is_local` says that the model is this rank's own part, so that no row is compared at another world size. `owner`
    is the object whose constructor has taken the `arguments`.
    """
    at_size = f" at a world size of {world_size}"
    table = {} if _USED_FLAG in vars(model) else {name: [_show(value)] for name, value in arguments.items()}
    unwrap = make_name_unwrapper(model)
    configurations: dict[int, tuple[str, Any]] = {}
    for path, module in model.named_modules(remove_duplicate=False):
        if _USED_FLAG in vars(module) or isinstance(module, LazyModuleMixin):
            continue
        name = f"{key}.{unwrap(f'{path}.')}".rstrip(".")
        # `fully_shard` and `replicate` give the module a subclass of its own class.
        cls = next(cls for cls in type(module).__mro__ if not cls.__module__.startswith("torch.distributed."))
        fields = _read_fields(cls, module)
        if cls.__module__.startswith(_STANDARD_PACKAGES) and cls is not nn.Module:
            table[name + at_size if is_local else name] = [
                "BatchNorm" if cls in _BATCH_NORMS else cls.__name__,
                *fields,
            ]
        elif numbers := list(filter(_NUMERIC_FIELD.fullmatch, fields)):
            table[f"the {cls.__name__} {name}{at_size}"] = numbers
        if isinstance(adapters := vars(module).get("peft_config"), dict):
            configurations.setdefault(id(adapters), (name, adapters))  # PEFT shares this dict with the base model.
    owners = [owner, *model.modules(), *(each for _, adapters in configurations.values() for each in adapters.values())]
    defaults = [default for cls in set(map(type, owners)) for default in read_defaults(cls).items()]
    table[_DEFAULTS + key] = sorted(
        {f"{name}={_show(value)}" for name, value in defaults if type(value) in (bool, int, float)}
    )
    return dict(_describe_adapters(configurations.values())) | table


def _read_fields(cls: type[Any], module: nn.Module) -> list[str]:
    text = ""
    with contextlib.suppress(Exception), _WithoutTensors():  # The program's `extra_repr` may raise anything.
        text = _show(cls.extra_repr(module))  # Liger's kernels replace the method of the instance.
    return [field for field in _SEPARATOR.split(text) if not _IRRELEVANT_FIELD.match(field)]


def _describe_adapters(configurations: Iterable[tuple[str, dict[str, Any]]]) -> Iterator[tuple[str, list[str]]]:
    for name, adapters in configurations:
        for adapter, configuration in adapters.items():
            for field in _PEFT_FIELDS.split():
                if hasattr(configuration, field):
                    text = _show(getattr(configuration, field))
                    yield f"{field} of the adapter {adapter!r} in {name}", _SEPARATOR.split(text)


def _show(value: object) -> str:
    """Return a text that doesn't depend on the order of a collection, or on whether a whole number is a float."""
    if isinstance(value, dict | set | list | tuple):
        value = ", ".join(sorted(map(str, value.items() if isinstance(value, dict) else value)))
    return re.sub(r"(?<=\d)\.0\b", "", str(value))


def mark_as_used(model: nn.Module) -> None:
    for module in model.modules():
        vars(module)[_USED_FLAG] = True


def update_rows(saved: Table, program: Table) -> Table:
    """Return the rows to save. A saved row that the program lacks stays, unless other releases have written it."""
    is_current = _RELEASES in saved and not _upgraded_libraries(saved)
    return (saved if is_current else {}) | program | {_RELEASES: read_releases()}


def _upgraded_libraries(saved: Table) -> set[str]:
    return {name for name, release in read_releases().items() if saved.get(_RELEASES, {}).get(name, release) != release}


def pack(table: Table) -> str:
    """Return the form in which rows are saved. Each snapshot then copies one short text, even for a large model."""
    return base64.b64encode(zlib.compress(json.dumps(table).encode())).decode()


def unpack(text: str) -> Table:
    return json.loads(zlib.decompress(base64.b64decode(text))) if text else {}


def find_other_settings(program: Table, *, saved: Table) -> str | None:
    """Describe the rows that differ, with both of their values."""
    defaults = {field for name, row in program.items() if name.startswith(_DEFAULTS) for field in row}
    names = [name for name, row in program.items() if saved.get(name, row) != row and not name.startswith(_DEFAULTS)]
    names = [
        name
        for name in names
        if _without_new_defaults(program[name], saved=saved[name], defaults=defaults) != saved[name]
    ]
    if (upgraded := _upgraded_libraries(saved)) or _RELEASES not in saved:
        # Unlike torch, the other libraries build whole models, and choose their modules' numbers.
        has_modules = upgraded <= {"torch"}
        names = [
            name
            for name in names
            if _has_other_number(name, program[name], saved=saved[name], defaults=defaults, has_modules=has_modules)
        ]
    differences = find_differences(
        saved={name: _shorten(saved[name], other=program[name]) for name in names},
        program={name: _shorten(program[name], other=saved[name]) for name in names},
    )
    return f"the saved training run had other settings: {summarize(differences)}" if differences else None


def _without_new_defaults(row: list[str], *, saved: list[str], defaults: set[str]) -> list[str]:
    """Omit the defaults that only the program prints. A build from source may do so without another version."""
    saved_names = {field.partition("=")[0] for field in saved}
    return [field for field in row if field not in defaults or field.partition("=")[0] in saved_names]


def _has_other_number(name: str, row: list[str], *, saved: list[str], defaults: set[str], has_modules: bool) -> bool:
    """Return whether the program has chosen another value for a number that both rows name."""

    def read_numbers(fields: list[str], *, omitted: Collection[str] = ()) -> dict[str, float]:
        # The row of an argument or an adapter has only the value, and the row's name begins with the value's name.
        texts = [f"{name.partition(' of ')[0]}={fields[0]}", *(fields if has_modules else ())]
        return {
            match[1]: float(match[2])
            for match in map(_NAMED_NUMBER.fullmatch, texts)
            if match and match[0] not in omitted
        }

    return bool(find_differences(saved=read_numbers(saved), program=read_numbers(row, omitted=defaults)))


def _shorten(fields: list[str], *, other: list[str]) -> str:
    """Keep the first field, which is usually the class, and those that differ. A message cuts long values off."""
    return ", ".join(fields[:1] + [field for field in fields[1:] if field not in other])
