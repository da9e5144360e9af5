"""Reads and checks the configuration of `setup`: a mapping, or any object, with exactly the fields of `Config`."""

from __future__ import annotations

import difflib
import math
import os
from collections.abc import Callable, Mapping
from dataclasses import MISSING, dataclass, fields
from typing import Any

from raylaunch.errors import ConfigError


@dataclass(frozen=True, slots=True)
class Config:
    """The fields of the configuration. Those with a default may be missing, or None.

    Attributes:
        submit: whether Slurm has started this process. If False, a launcher has started it, or it runs alone.
        world_size: the number of ranks; None: the number that the launcher or Slurm has set.
        cpu: whether the ranks compute on the CPU. If False, each uses the GPU of its local rank.
        distributed_backend: "gloo", "nccl", or another backend of torch.
        init_method: "tcp": over the network; "file": through a file that all ranks can access.
        shared_file_dir: the folder of that file; required with "file".
        array_job_num: a part of its name, so that the jobs of an array use different files.
        timeout: the timeout of the group's collectives, in minutes.
    """

    submit: bool
    world_size: int | None
    cpu: bool
    distributed_backend: str
    init_method: str = "tcp"
    shared_file_dir: str | os.PathLike[str] | None = None
    array_job_num: int | str = 0
    timeout: float = 30.0


_NAMES = tuple(field.name for field in fields(Config))
_REQUIRED = tuple(field.name for field in fields(Config) if field.default is MISSING)

#: The check of each field, and its description in the error message.
_CHECKS: dict[str, tuple[Callable[[Any], bool], str]] = {
    "submit": (lambda value: isinstance(value, bool), "True or False"),
    "world_size": (
        lambda value: value is None or (isinstance(value, int) and not isinstance(value, bool) and value >= 1),
        "a number of ranks, at least 1, or None",
    ),
    "cpu": (lambda value: isinstance(value, bool), "True or False"),
    "distributed_backend": (lambda value: isinstance(value, str) and value != "", "a backend's name, such as 'gloo'"),
    "init_method": (lambda value: value in ("tcp", "file"), "'tcp' or 'file'"),
    "shared_file_dir": (lambda value: value is None or isinstance(value, (str, os.PathLike)), "a folder's path"),
    "array_job_num": (lambda value: isinstance(value, (int, str)), "a number"),
    "timeout": (
        lambda value: isinstance(value, (int, float)) and not isinstance(value, bool) and 0 < value < math.inf,
        "a number of minutes above 0",
    ),
}


def read(config: Any) -> Config:
    """Read the configuration from a mapping or an object.

    Raises:
        ConfigError: a field is missing, unknown or invalid.
    """
    given = _given(config)
    for name in given:
        if name not in _NAMES:
            near = difflib.get_close_matches(str(name), _NAMES, n=1, cutoff=0.6)
            hint = f"did you mean {near[0]!r}?" if near else f"the fields are {', '.join(_NAMES)}"
            raise ConfigError(f"config field {name!r}: there is no such field; {hint}")
    missing = [name for name in _REQUIRED if name not in given]
    if missing:
        raise ConfigError(f"config: missing field{'s' if len(missing) > 1 else ''}: {', '.join(missing)}")
    parsed = Config(**{name: value for name, value in given.items() if value is not None or name in _REQUIRED})
    for name, (is_valid, expected) in _CHECKS.items():
        if not is_valid(getattr(parsed, name)):
            raise ConfigError(f"config field {name}={getattr(parsed, name)!r}: must be {expected}")
    if parsed.init_method == "file" and parsed.shared_file_dir is None:
        raise ConfigError("config field init_method='file': needs shared_file_dir, a folder that all ranks can access")
    if parsed.cpu and parsed.distributed_backend == "nccl":
        raise ConfigError("config fields cpu=True and distributed_backend='nccl': NCCL needs GPUs; use 'gloo'")
    return parsed


def _given(config: Any) -> dict[str, Any]:
    if isinstance(config, Mapping):
        return dict(config)
    own = {name for name in getattr(config, "__dict__", {}) if not name.startswith("_")}
    inherited = {name for name in _NAMES if hasattr(config, name)}
    return {name: getattr(config, name) for name in own | inherited}
