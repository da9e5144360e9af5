"""The parameters of an ElasticLauncher: defaults, validation, and which of them have no effect. Pure."""

from __future__ import annotations

import difflib
import os
import re
from collections.abc import Mapping
from dataclasses import dataclass, field, fields
from typing import Any

from raylaunch.core.protocol.command import PerLocalRank
from raylaunch.elastic.device_strings import parse_devices
from raylaunch.errors import ConfigError
from raylaunch.options import BACKENDS, Options, check_max_restarts
from raylaunch.torchrun import values
from raylaunch.torchrun.rendezvous_options import check_backend, parse_conf, timeouts_of

ON_INTERRUPT = ("stop", "save_then_stop")
OMP = "OMP_NUM_THREADS"

#: Accepted, but without effect; each with the reason.
WITHOUT_EFFECT = {
    "rdzv_endpoint": "the coordinator forms the group",
    "rdzv_backend": "the coordinator forms the group",
    "standalone": "the current Ray session is used, or one is started on this machine",
    "node_rank": "the coordinator assigns the ranks",
    "master_addr": "it is the address of rank 0's node",
    "master_port": "it is a port that rank 0 has bound",
    "monitor_interval": "failures are reported at once",
    "start_method": "each rank is a Ray actor",
}
#: The options of `raylaunch.run` that the launcher sets itself. `run_options` may contain all others.
OWN_OPTIONS = (
    *("num_workers", "use_gpu", "workers_per_node", "placement_strategy"),
    *("backend", "virtual_local_rank", "isolation", "log_dir"),
)
RUN_OPTIONS = (*(item.name for item in fields(Options) if item.name not in OWN_OPTIONS), "no_retry")
#: The advice for such an option if it is given as a parameter, as the messages of a run suggest.
IN_RUN_OPTIONS = {name: f"pass it as run_options={{{name!r}: ...}}" for name in RUN_OPTIONS}


@dataclass(frozen=True)
class Params:
    """The parameters of an ElasticLauncher. docs/elastic-launcher.md explains each of them."""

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
        """Check everything that can be checked without a cluster. Raises `ConfigError`."""
        parse_devices(self.devices)
        backend = self.dist_backend
        if backend is not None and backend != "auto" and backend not in BACKENDS:
            raise ConfigError(f"dist_backend={backend!r}: must be 'auto', {', '.join(map(repr, BACKENDS))}, or None")
        if self.nodes[1] > 1 and self.standalone:
            raise ConfigError(f"nnodes={self.nnodes!r}: standalone=True means one node")
        for name in ("rdzv_id", "rdzv_endpoint", "rdzv_backend", "rdzv_configs", "role", "master_addr", "start_method"):
            if not isinstance(getattr(self, name), str):
                raise ConfigError(f"{name}={getattr(self, name)!r}: must be a string")
        if not self.role or "\0" in self.role:
            raise ConfigError(f"role={self.role!r}: must be a name")
        check_backend(self.rdzv_backend)
        self.timeouts()
        for name in ("standalone", "eager_mode"):
            if not isinstance(getattr(self, name), bool):
                raise ConfigError(f"{name}={getattr(self, name)!r}: must be True or False")
        check_max_restarts("max_restarts", self.max_restarts)
        self._check_numbers()
        self.streams("redirects")
        self.streams("tee")
        if self.on_interrupt not in ON_INTERRUPT:
            raise ConfigError(
                f"on_interrupt={self.on_interrupt!r}: must be one of {', '.join(map(repr, ON_INTERRUPT))}"
            )
        self._check_run_options()

    @property
    def nodes(self) -> tuple[int, int]:
        """The smallest and the largest number of nodes. Raises `ConfigError`."""
        text = str(self.nnodes)
        found = re.fullmatch(r"([0-9]{1,6})(?::([0-9]{1,6}))?", text)
        if found is None or isinstance(self.nnodes, bool):
            raise ConfigError(f"nnodes={self.nnodes!r}: must be 'N' or 'MIN:MAX', as in '2' or '1:4'")
        low, high = int(found[1]), int(found[2] or found[1])
        if not 0 < low <= high:
            raise ConfigError(f"nnodes={self.nnodes!r}: must be 0 < MIN <= MAX")
        return low, high

    def streams(self, name: str) -> PerLocalRank:
        """Parse `redirects` or `tee`. Raises `ConfigError`."""
        return values.streams(name, str(getattr(self, name)))

    def timeouts(self) -> dict[str, float]:
        """Return the timeouts that `rdzv_configs` sets, in seconds. Raises `ConfigError`."""
        return timeouts_of(parse_conf(self.rdzv_configs), "rdzv_configs ")

    def without_effect(self) -> list[str]:
        """Return the parameters that were given but have no effect, each with the reason."""
        defaults = Params()
        return [
            f"{name}={getattr(self, name)!r} ({why})"
            for name, why in WITHOUT_EFFECT.items()
            if getattr(self, name) != getattr(defaults, name)
        ]

    def threads_note(self, environ: Mapping[str, str]) -> str:
        """Return a message if the driver's environment sets another number of threads, else "".

        This is no error: Ray (2.60) sets the variable itself in jobs and actors, and a launch may start there.
        """
        asked, there = self.omp_num_threads, environ.get(OMP)
        if asked is None or there is None or there == str(asked):
            return ""
        return f"omp_num_threads={asked} is used in the ranks, although {OMP}={there} in this process"

    def _check_numbers(self) -> None:
        whole = [("node_rank", 0, 1 << 31), ("master_port", 0, 65535), ("omp_num_threads", 1, 1 << 31)]
        for name, low, high in whole:
            value = getattr(self, name)
            optional = name != "node_rank"
            if value is None and optional:
                continue
            if not isinstance(value, int) or isinstance(value, bool) or not low <= value <= high:
                raise ConfigError(f"{name}={value!r}: must be a whole number from {low} to {high}")
        for name in ("monitor_interval", "save_timeout"):
            value = getattr(self, name)
            if value is None and name == "monitor_interval":
                continue
            if not isinstance(value, (int, float)) or isinstance(value, bool):
                raise ConfigError(f"{name}={value!r}: must be a number of seconds")
            values.seconds(name, str(value))
        if self.log_dir is not None and not isinstance(self.log_dir, (str, os.PathLike)):
            raise ConfigError(f"log_dir={self.log_dir!r}: must be a path")

    def _check_run_options(self) -> None:
        if not isinstance(self.run_options, Mapping):
            kind = type(self.run_options).__name__  # not its value, which may contain secrets
            raise ConfigError(f"run_options: must map arguments of raylaunch.run to values, but is a {kind}")
        for name in self.run_options:
            if name not in RUN_OPTIONS:
                near = difflib.get_close_matches(str(name), RUN_OPTIONS, n=1, cutoff=0.5)
                hint = f"did you mean {near[0]!r}?" if near else f"the options are {', '.join(RUN_OPTIONS)}"
                raise ConfigError(f"run_options[{name!r}]: there is no such option; {hint}")


NAMES = tuple(one.name for one in fields(Params))


def unknown_parameter(name: str) -> str:
    """Return the error message for an unknown parameter."""
    near = difflib.get_close_matches(str(name), NAMES, n=1, cutoff=0.5)
    hint = f"did you mean {near[0]!r}?" if near else f"the parameters are {', '.join(NAMES)}"
    return f"{name}: there is no such parameter; {IN_RUN_OPTIONS.get(name, hint)}"
