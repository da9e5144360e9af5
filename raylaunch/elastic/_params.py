"""The parameters of `ElasticLauncher`, with their defaults and their validation.

A launcher stores its parameters in an immutable `Params`, and validates them when it is frozen. Nothing in this module
needs a cluster.
"""

from __future__ import annotations

import os
import re
from collections.abc import Mapping
from dataclasses import dataclass, field, fields
from typing import Any

from raylaunch._internal.core.protocol.rank_command import PerLocalRank
from raylaunch._internal.failures.errors import ConfigError
from raylaunch._internal.options.checks import check_boolean, integer_from, must, one_of, option, optional
from raylaunch._internal.options.run_options import Options
from raylaunch._internal.options.shared_options import BACKENDS, check_max_restarts
from raylaunch._internal.options.timeouts import check_seconds
from raylaunch._internal.text import spelling_hint
from raylaunch._internal.torchrun import values
from raylaunch._internal.torchrun.rendezvous_options import check_backend, parse_conf, parse_timeouts
from raylaunch.elastic._device_strings import parse_devices

OMP_NUM_THREADS = "OMP_NUM_THREADS"

#: The torchrun parameters that are accepted but ignored, each with the reason that the warning gives.
IGNORED_PARAMETERS = {
    "rdzv_endpoint": "the coordinator forms the group",
    "rdzv_backend": "the coordinator forms the group",
    "standalone": "the current Ray session is used, or one is started on this machine",
    "node_rank": "the coordinator assigns the ranks",
    "master_addr": "it is the address of rank 0's node",
    "master_port": "it is a port that rank 0 has bound",
    "monitor_interval": "failures are reported at once",
    "start_method": "each rank is a Ray actor",
}
#: The options of `raylaunch.run` that the launcher sets itself.
LAUNCHER_CONTROLLED_OPTIONS = (
    "train_fn",
    "args",
    "kwargs",
    "max_restarts",
    "num_workers",
    "use_gpu",
    "workers_per_node",
    "placement_strategy",
    "backend",
    "virtual_local_rank",
    "isolation",
    "log_dir",
)
UNSUPPORTED_OPTIONS = ("datasets", "on_report")
#: The names that `run_options` accepts.
RUN_OPTIONS = tuple(
    item.name for item in fields(Options) if item.name not in LAUNCHER_CONTROLLED_OPTIONS + UNSUPPORTED_OPTIONS
)
#: Hints for users who pass such an option directly to the launcher. This is an easy mistake, because the advice in
#: raylaunch's messages is written for `raylaunch.run`, which does accept these options directly.
RUN_OPTION_HINTS = {name: f"pass it as run_options={{{name!r}: ...}}" for name in RUN_OPTIONS}


def _check_seconds(name: str, value: Any) -> None:
    check_seconds(f"{name}={value!r}", value)


def _check_run_options(name: str, options: Any) -> None:
    if not isinstance(options, Mapping):
        # Show only the type, because the value may contain secrets.
        kind = type(options).__name__
        raise ConfigError(f"{name}: must map arguments of raylaunch.run to values, but is a {kind}")
    for key in options:
        if key not in RUN_OPTIONS:
            hint = spelling_hint(key, RUN_OPTIONS, plural_noun="options")
            raise ConfigError(f"{name}[{key!r}]: there is no such option; {hint}")


_check_string = must("be a string", lambda value: isinstance(value, str))
_check_name = must("be a name", lambda value: isinstance(value, str) and value and "\0" not in value)
_check_path = must("be a path", lambda value: isinstance(value, (str, os.PathLike)))


@dataclass(frozen=True)
class Params:
    """The parameters of an `ElasticLauncher`, whose docstring describes them."""

    devices: str = "auto"
    dist_backend: str | None = option(default="auto", check=one_of("auto", *BACKENDS, None))
    nnodes: str | int = "1:1"
    rdzv_id: str = option(default="none", check=_check_string)
    rdzv_endpoint: str = option(default="", check=_check_string)
    rdzv_backend: str = option(default="static", check=_check_string)
    rdzv_configs: str = option(default="", check=_check_string)
    standalone: bool = option(default=False, check=check_boolean)
    role: str = option(default="default", check=_check_name)
    node_rank: int = option(default=0, check=integer_from(0))
    master_addr: str = option(default="127.0.0.1", check=_check_string)
    master_port: int | None = option(default=None, check=optional(integer_from(0, maximum=65535)))
    max_restarts: int = option(default=0, check=check_max_restarts)
    monitor_interval: float | None = option(default=None, check=optional(_check_seconds))
    start_method: str = option(default="spawn", check=_check_string)
    redirects: str = "0"
    tee: str = "0"
    log_dir: str | None = option(default=None, check=optional(_check_path))
    omp_num_threads: int | None = option(default=None, check=optional(integer_from(1)))
    on_interrupt: str = option(default="stop", check=one_of("stop", "save_then_stop"))
    save_timeout: float = option(default=60.0, check=_check_seconds)
    eager_mode: bool = option(default=False, check=check_boolean)
    run_options: Mapping[str, Any] = field(default_factory=dict, metadata={"check": _check_run_options})

    def __post_init__(self) -> None:
        """Copy `run_options`, so that later changes to the caller's mapping have no effect here."""
        if self.run_options is None or isinstance(self.run_options, Mapping):
            object.__setattr__(self, "run_options", dict(self.run_options or {}))


def check_params(params: Params) -> None:
    """Raise `ConfigError` if a parameter is invalid, as far as that can be determined without a cluster."""
    for parameter in fields(params):
        if "check" in parameter.metadata:
            parameter.metadata["check"](parameter.name, getattr(params, parameter.name))
    check_backend(f"rdzv_backend={params.rdzv_backend!r}", params.rdzv_backend)

    # The parsers check the remaining parameters.
    parse_devices(params.devices)
    rendezvous_timeouts(params)
    parse_streams(params, "redirects")
    parse_streams(params, "tee")
    _, max_nodes = node_range(params)
    if max_nodes > 1 and params.standalone:
        raise ConfigError(f"nnodes={params.nnodes!r}: standalone=True means one node")


def node_range(params: Params) -> tuple[int, int]:
    """Return the minimum and maximum number of nodes. An invalid `nnodes` raises `ConfigError`."""
    text = str(params.nnodes)
    match = re.fullmatch(r"([0-9]{1,6})(?::([0-9]{1,6}))?", text)
    if match is None or isinstance(params.nnodes, bool):
        raise ConfigError(f"nnodes={params.nnodes!r}: must be 'N' or 'MIN:MAX', as in '2' or '1:4'")
    min_nodes = int(match[1])
    max_nodes = int(match[2] or match[1])
    if not 0 < min_nodes <= max_nodes:
        raise ConfigError(f"nnodes={params.nnodes!r}: must be 0 < MIN <= MAX")
    return min_nodes, max_nodes


def parse_streams(params: Params, name: str) -> PerLocalRank:
    """Parse the parameter "redirects" or "tee", or raise `ConfigError` if its value is invalid."""
    text = str(getattr(params, name))
    return values.parse_streams(f"{name}={text}", text)


def rendezvous_timeouts(params: Params) -> dict[str, float]:
    """Return the timeouts in `rdzv_configs`, in seconds, or raise `ConfigError` if they are invalid."""
    conf = parse_conf(f"rdzv_configs={params.rdzv_configs!r}", params.rdzv_configs)
    return parse_timeouts(conf, "rdzv_configs")


def describe_ignored_parameters(params: Params) -> list[str]:
    """Describe each ignored parameter that the user has set, together with the reason why it is ignored."""
    defaults = Params()
    return [
        f"{name}={getattr(params, name)!r} ({reason})"
        for name, reason in IGNORED_PARAMETERS.items()
        if getattr(params, name) != getattr(defaults, name)
    ]


def omp_threads_warning(params: Params, environ: Mapping[str, str]) -> str | None:
    """Return a warning if the driver's OMP_NUM_THREADS differs from `omp_num_threads`, or None otherwise.

    The conflict isn't an error, because Ray 2.60 itself sets the variable in jobs and actors, where a driver may
    be running.
    """
    rank_threads = params.omp_num_threads
    driver_threads = environ.get(OMP_NUM_THREADS)
    if rank_threads is None or driver_threads is None or driver_threads == str(rank_threads):
        return None
    return (
        f"omp_num_threads={rank_threads} is used in the ranks,"
        f" although {OMP_NUM_THREADS}={driver_threads} in this process"
    )


PARAMETER_NAMES = tuple(parameter.name for parameter in fields(Params))


def unknown_parameter_message(name: str) -> str:
    hint = spelling_hint(name, PARAMETER_NAMES, plural_noun="parameters")
    return f"{name}: there is no such parameter; {RUN_OPTION_HINTS.get(name, hint)}"
