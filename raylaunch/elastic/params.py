"""The parameters of `ElasticLauncher`, with their defaults and their validation.

A launcher stores its parameters in an immutable `Params`, and validates them when it is frozen. Nothing in this module
needs a cluster.
"""

from __future__ import annotations

import difflib
import os
import re
from collections.abc import Mapping
from dataclasses import dataclass, field, fields
from typing import Any

from raylaunch.core.protocol.rank_command import PerLocalRank
from raylaunch.elastic.device_strings import parse_devices
from raylaunch.errors import ConfigError
from raylaunch.options import BACKENDS, Options, check_max_restarts
from raylaunch.torchrun import values
from raylaunch.torchrun.rendezvous_options import check_backend, parse_conf, parse_timeouts

ON_INTERRUPT_CHOICES = ("stop", "save_then_stop")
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
    option.name for option in fields(Options) if option.name not in LAUNCHER_CONTROLLED_OPTIONS + UNSUPPORTED_OPTIONS
)
#: Hints for users who pass such an option directly to the launcher. This is an easy mistake, because the advice in
#: raylaunch's messages is written for `raylaunch.run`, which does accept these options directly.
RUN_OPTION_HINTS = {name: f"pass it as run_options={{{name!r}: ...}}" for name in RUN_OPTIONS}


@dataclass(frozen=True)
class Params:
    """The parameters of an `ElasticLauncher`, whose docstring describes them."""

    devices: str = "auto"
    dist_backend: str | None = "auto"
    nnodes: str | int = "1:1"
    rdzv_id: str = "none"
    rdzv_endpoint: str = ""
    rdzv_backend: str = "static"
    rdzv_configs: str = ""
    standalone: bool = False
    role: str = "default"
    node_rank: int = 0
    master_addr: str = "127.0.0.1"
    master_port: int | None = None
    max_restarts: int = 0
    monitor_interval: float | None = None
    start_method: str = "spawn"
    redirects: str = "0"
    tee: str = "0"
    log_dir: str | None = None
    omp_num_threads: int | None = None
    on_interrupt: str = "stop"
    save_timeout: float = 60.0
    eager_mode: bool = False
    run_options: Mapping[str, Any] = field(default_factory=dict)

    def __post_init__(self) -> None:
        """Copy `run_options`, so that later changes to the caller's mapping have no effect here."""
        if self.run_options is None or isinstance(self.run_options, Mapping):
            object.__setattr__(self, "run_options", dict(self.run_options or {}))

    def check(self) -> None:
        """Raise `ConfigError` if a parameter is invalid, as far as that can be determined without a cluster."""
        parse_devices(self.devices)
        backend = self.dist_backend
        if backend is not None and backend != "auto" and backend not in BACKENDS:
            raise ConfigError(f"dist_backend={backend!r}: must be 'auto', {', '.join(map(repr, BACKENDS))}, or None")
        _, max_nodes = self.node_range
        if max_nodes > 1 and self.standalone:
            raise ConfigError(f"nnodes={self.nnodes!r}: standalone=True means one node")

        for name in ("rdzv_id", "rdzv_endpoint", "rdzv_backend", "rdzv_configs", "role", "master_addr", "start_method"):
            if not isinstance(getattr(self, name), str):
                raise ConfigError(f"{name}={getattr(self, name)!r}: must be a string")
        if not self.role or "\0" in self.role:
            raise ConfigError(f"role={self.role!r}: must be a name")
        check_backend(self.rdzv_backend)
        self.parse_timeouts()

        for name in ("standalone", "eager_mode"):
            if not isinstance(getattr(self, name), bool):
                raise ConfigError(f"{name}={getattr(self, name)!r}: must be True or False")
        check_max_restarts("max_restarts", self.max_restarts)
        self._check_numbers()
        self._check_log_dir()
        self.parse_streams("redirects")
        self.parse_streams("tee")
        if self.on_interrupt not in ON_INTERRUPT_CHOICES:
            raise ConfigError(
                f"on_interrupt={self.on_interrupt!r}: must be one of {', '.join(map(repr, ON_INTERRUPT_CHOICES))}"
            )
        self._check_run_options()

    @property
    def node_range(self) -> tuple[int, int]:
        """The minimum and maximum number of nodes. An invalid `nnodes` raises `ConfigError`."""
        text = str(self.nnodes)
        match = re.fullmatch(r"([0-9]{1,6})(?::([0-9]{1,6}))?", text)
        if match is None or isinstance(self.nnodes, bool):
            raise ConfigError(f"nnodes={self.nnodes!r}: must be 'N' or 'MIN:MAX', as in '2' or '1:4'")
        min_nodes = int(match[1])
        max_nodes = int(match[2] or match[1])
        if not 0 < min_nodes <= max_nodes:
            raise ConfigError(f"nnodes={self.nnodes!r}: must be 0 < MIN <= MAX")
        return min_nodes, max_nodes

    def parse_streams(self, name: str) -> PerLocalRank:
        """Parse the parameter "redirects" or "tee", or raise `ConfigError` if its value is invalid."""
        return values.parse_streams(name, str(getattr(self, name)))

    def parse_timeouts(self) -> dict[str, float]:
        """Return the timeouts in `rdzv_configs`, in seconds, or raise `ConfigError` if they are invalid."""
        return parse_timeouts(parse_conf(self.rdzv_configs), "rdzv_configs ")

    def describe_ignored_parameters(self) -> list[str]:
        """Describe each ignored parameter that the user has set, together with the reason why it is ignored."""
        defaults = Params()
        return [
            f"{name}={getattr(self, name)!r} ({reason})"
            for name, reason in IGNORED_PARAMETERS.items()
            if getattr(self, name) != getattr(defaults, name)
        ]

    def omp_threads_warning(self, environ: Mapping[str, str]) -> str | None:
        """Return a warning if the driver's OMP_NUM_THREADS differs from `omp_num_threads`, or None otherwise.

        The conflict isn't an error, because Ray 2.60 itself sets the variable in jobs and actors, where a driver may
        be running.
        """
        rank_threads = self.omp_num_threads
        driver_threads = environ.get(OMP_NUM_THREADS)
        if rank_threads is None or driver_threads is None or driver_threads == str(rank_threads):
            return None
        return (
            f"omp_num_threads={rank_threads} is used in the ranks,"
            f" although {OMP_NUM_THREADS}={driver_threads} in this process"
        )

    def _check_numbers(self) -> None:
        _check_integer("node_rank", self.node_rank, minimum=0)
        if self.master_port is not None:
            _check_integer("master_port", self.master_port, minimum=0, maximum=65535)
        if self.omp_num_threads is not None:
            _check_integer("omp_num_threads", self.omp_num_threads, minimum=1)
        if self.monitor_interval is not None:
            _check_seconds("monitor_interval", self.monitor_interval)
        _check_seconds("save_timeout", self.save_timeout)

    def _check_log_dir(self) -> None:
        if self.log_dir is not None and not isinstance(self.log_dir, (str, os.PathLike)):
            raise ConfigError(f"log_dir={self.log_dir!r}: must be a path")

    def _check_run_options(self) -> None:
        if not isinstance(self.run_options, Mapping):
            # Show only the type, because the value may contain secrets.
            kind = type(self.run_options).__name__
            raise ConfigError(f"run_options: must map arguments of raylaunch.run to values, but is a {kind}")
        for name in self.run_options:
            if name not in RUN_OPTIONS:
                close_matches = difflib.get_close_matches(str(name), RUN_OPTIONS, n=1, cutoff=0.5)
                hint = (
                    f"did you mean {close_matches[0]!r}?"
                    if close_matches
                    else f"the options are {', '.join(RUN_OPTIONS)}"
                )
                raise ConfigError(f"run_options[{name!r}]: there is no such option; {hint}")


PARAMETER_NAMES = tuple(parameter.name for parameter in fields(Params))


def _check_integer(name: str, value: Any, *, minimum: int, maximum: int = 2**31) -> None:
    is_integer = isinstance(value, int) and not isinstance(value, bool)
    if not is_integer or not minimum <= value <= maximum:
        raise ConfigError(f"{name}={value!r}: must be a whole number from {minimum} to {maximum}")


def _check_seconds(name: str, value: Any) -> None:
    if not isinstance(value, (int, float)) or isinstance(value, bool):
        raise ConfigError(f"{name}={value!r}: must be a number of seconds")
    values.parse_seconds(name, str(value))


def unknown_parameter_message(name: str) -> str:
    close_matches = difflib.get_close_matches(str(name), PARAMETER_NAMES, n=1, cutoff=0.5)
    hint = (
        f"did you mean {close_matches[0]!r}?" if close_matches else f"the parameters are {', '.join(PARAMETER_NAMES)}"
    )
    return f"{name}: there is no such parameter; {RUN_OPTION_HINTS.get(name, hint)}"
