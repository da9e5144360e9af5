"""Parses and validates the `config` argument of `distutils.setup`.

The argument is a mapping or an arbitrary object. fairchem passes the whole configuration of a training run, so only the
keys or attributes that are fields of `Config` are read.
"""

from __future__ import annotations

import math
import os
from collections.abc import Callable, Mapping
from dataclasses import MISSING, dataclass, fields
from typing import Any

from raylaunch._internal.failures.errors import ConfigError


@dataclass(frozen=True, slots=True, kw_only=True)
class Config:
    """The validated configuration of `setup`. An optional field takes its default if it is missing or None.

    Attributes:
        submit: True if Slurm started this process. False if a launcher started it, or if it runs alone.
        world_size: The number of ranks, or None to use the number that the launcher or Slurm has set.
        cpu: Whether the ranks compute on the CPU. If False, each rank uses the GPU whose index is its local rank.
            If None, the ranks use GPUs if CUDA is available.
        distributed_backend: The name of a torch backend, such as "gloo" or "nccl".
        init_method: How the ranks find each other. "tcp" uses the network, and "file" uses a file on shared storage.
        shared_file_dir: The directory for the shared file. It is required if `init_method` is "file".
        array_job_num: A part of the shared file's name, so that the jobs of a Slurm job array use different files.
        timeout: The timeout for collectives, in minutes.
        summit: Whether the launcher of the supercomputer Summit started this process. True isn't supported.
    """

    submit: bool
    world_size: int | None
    cpu: bool | None = None
    distributed_backend: str
    init_method: str = "tcp"
    shared_file_dir: str | os.PathLike[str] | None = None
    array_job_num: int | str = 0
    timeout: float = 30.0
    summit: bool = False


_FIELD_NAMES = tuple(field.name for field in fields(Config))
_REQUIRED_FIELDS = tuple(field.name for field in fields(Config) if field.default is MISSING)


def _is_positive_number(value: Any) -> bool:
    is_number = isinstance(value, (int, float)) and not isinstance(value, bool)
    return is_number and 0 < value < math.inf


def _is_world_size(value: Any) -> bool:
    return value is None or (isinstance(value, int) and _is_positive_number(value))


#: For each field, a predicate that accepts valid values, and a description of those values for the error message.
_CHECKS: dict[str, tuple[Callable[[Any], bool], str]] = {
    "submit": (lambda value: isinstance(value, bool), "True or False"),
    "world_size": (_is_world_size, "a number of ranks, at least 1, or None"),
    "cpu": (lambda value: value is None or isinstance(value, bool), "True or False"),
    "distributed_backend": (lambda value: isinstance(value, str) and value != "", "a backend's name, such as 'gloo'"),
    "init_method": (lambda value: value in ("tcp", "file"), "'tcp' or 'file'"),
    "shared_file_dir": (lambda value: value is None or isinstance(value, (str, os.PathLike)), "a directory path"),
    "array_job_num": (lambda value: isinstance(value, (int, str)), "a number"),
    "timeout": (_is_positive_number, "a number of minutes above 0"),
    "summit": (lambda value: not value, "False, because Summit's launcher isn't supported; use raylaunch or srun"),
}


def parse_config(user_config: Any) -> Config:
    """Convert a mapping or an object to a validated `Config`.

    Raises:
        ConfigError: A field is missing or invalid.
    """
    values = _read_fields(user_config)
    _check_required_fields(values)

    explicit_values = {name: value for name, value in values.items() if value is not None or name in _REQUIRED_FIELDS}
    config = Config(**explicit_values)
    _check_values(config)
    return config


def _check_required_fields(values: Mapping[str, Any]) -> None:
    missing_names = [name for name in _REQUIRED_FIELDS if name not in values]
    if missing_names:
        noun = "field" if len(missing_names) == 1 else "fields"
        raise ConfigError(f"config: missing {noun}: {', '.join(missing_names)}")


def _check_values(config: Config) -> None:
    for name, (is_valid, requirement) in _CHECKS.items():
        value = getattr(config, name)
        if not is_valid(value):
            raise ConfigError(f"config field {name}={value!r}: must be {requirement}")

    if config.init_method == "file" and config.shared_file_dir is None:
        raise ConfigError(
            "config field init_method='file': needs shared_file_dir, a directory that all ranks can access"
        )
    if config.cpu and config.distributed_backend == "nccl":
        raise ConfigError("config fields cpu=True and distributed_backend='nccl': NCCL needs GPUs; use 'gloo'")


def _read_fields(config: Any) -> dict[str, Any]:
    if isinstance(config, Mapping):
        return {name: config[name] for name in _FIELD_NAMES if name in config}
    return {name: getattr(config, name) for name in _FIELD_NAMES if hasattr(config, name)}
