"""The parameters of `torchrun --rdzv-backend=ray`: bounds, endpoint and `--rdzv-conf`, validated once."""

from __future__ import annotations

import math
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any

from raylaunch.rendezvous.messages import RendezvousSettings

if TYPE_CHECKING:
    from torch.distributed.elastic.rendezvous import RendezvousParameters

#: The keys of `--rdzv-conf` and their defaults, in seconds; the last one is a number of attempts. Names and the first
#: two defaults are torch's. torch waits 30 s for more nodes, and considers a node dead after 3 times 5 s.
DEFAULTS = {
    "join_timeout": 600.0,
    "close_timeout": 30.0,
    "last_call_timeout": 5.0,
    "keep_alive_interval": 1.0,
    "keep_alive_max_attempt": 10.0,
}
#: Keys that only torch's own backends use. LaunchConfig (torch 2.13) always sets `timeout`.
IGNORED_KEYS = frozenset({"timeout", "heartbeat_timeout", "read_timeout", "is_host", "store_type"})


@dataclass(frozen=True, slots=True)
class Conf:
    """The configuration of one agent's rendezvous. Times are in seconds."""

    job: str
    address: str  # Ray's
    local_addr: str | None
    settings: RendezvousSettings
    join_timeout: float
    close_timeout: float


def read_conf(parameters: RendezvousParameters) -> Conf:
    """Read and check the parameters. Raises ValueError, with the option's name, its value and what is allowed."""
    if not parameters.run_id:
        raise ValueError("--rdzv-id: must not be empty with --rdzv-backend=ray: it names the job")
    address = parameters.endpoint.strip() or "auto"
    if address.startswith("ray://"):
        raise ValueError(
            f"--rdzv-endpoint={address}: a Ray Client address can't be used, because every node must"
            " be part of the cluster; use auto, or the address of the cluster's head as HOST:PORT"
        )
    known = sorted({*DEFAULTS, *IGNORED_KEYS})
    if unknown := sorted(set(parameters.config) - set(known)):
        raise ValueError(f"--rdzv-conf: unknown key: {', '.join(unknown)}; the keys are {', '.join(known)}")
    values = {name: _seconds(name, parameters.config.get(name, default)) for name, default in DEFAULTS.items()}
    settings = RendezvousSettings(
        min_agents=parameters.min_nodes,
        max_agents=parameters.max_nodes,
        last_call=values["last_call_timeout"],
        keep_alive=values["keep_alive_interval"],
        keep_alive_timeout=values["keep_alive_interval"] * values["keep_alive_max_attempt"],
    )
    return Conf(
        job=parameters.run_id,
        address=address,
        local_addr=parameters.local_addr,
        settings=settings,
        join_timeout=values["join_timeout"],
        close_timeout=values["close_timeout"],
    )


def _seconds(name: str, value: Any) -> float:
    try:
        number = float(value)
    except (TypeError, ValueError):
        number = math.nan
    least = 2.0 if name == "keep_alive_max_attempt" else 0.0
    may_be_least = name in ("last_call_timeout", "keep_alive_max_attempt")
    if not math.isfinite(number) or number < least or (number == least and not may_be_least):
        allowed = f"{least:g} or more" if may_be_least else f"more than {least:g}"
        raise ValueError(f"--rdzv-conf {name}={value}: must be a number, {allowed}")
    return number
