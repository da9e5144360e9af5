"""torchrun's rendezvous options, as far as they have an effect when the coordinator forms the group."""

from __future__ import annotations

import difflib
import hashlib
import re
from collections.abc import Mapping
from typing import Any

from raylaunch.errors import ConfigError
from raylaunch.options import RUN_ID
from raylaunch.torchrun import values

#: The accepted backends, which the coordinator replaces.
BACKENDS = ("", "static", "c10d", "ray")
#: The keys of --rdzv-conf (torch 2.13) and the raylaunch timeouts that they set. Later keys take precedence.
TIMEOUTS = {"timeout": "placement", "join_timeout": "placement", "last_call_timeout": "last_call"}
WITHOUT_EFFECT = (
    *("close_timeout", "heartbeat_timeout", "keep_alive_interval", "keep_alive_max_attempt"),
    *("read_timeout", "is_host", "store_type", "rank"),
)


def check_backend(backend: str) -> None:
    """Raise `ConfigError` for a backend that the coordinator can't replace."""
    if backend.startswith("etcd"):
        raise ConfigError(
            f"--rdzv-backend={backend}: etcd is not supported, because the coordinator forms the"
            " group; leave the option out"
        )
    if backend not in BACKENDS:
        raise ConfigError(
            f"--rdzv-backend={backend}: the rendezvous backend {backend!r} is not known; c10d, static"
            " and ray are accepted, and mean the same here"
        )


def parse_conf(text: str) -> dict[str, str]:
    """Parse --rdzv-conf. Raises `ConfigError`, with torch's messages.

    Quotes around the text are removed: they remain when another launcher starts this one without a shell.
    """
    conf: dict[str, str] = {}
    inner = text.strip().strip("'\"").strip()
    for part in inner.split(",") if inner else ():
        key, _, value = (piece.strip() for piece in part.partition("="))
        if not key:
            raise ConfigError(
                f"--rdzv-conf={text}: the rendezvous configuration string must be in format"
                " <key1>=<value1>,...,<keyN>=<valueN>"
            )
        if not value:
            raise ConfigError(f"--rdzv-conf={text}: the option '{key}' must have a value specified")
        known = (*TIMEOUTS, *WITHOUT_EFFECT)
        if key not in known:
            near = difflib.get_close_matches(key, known, n=1)
            hint = f"did you mean {near[0]!r}?" if near else f"the options are {', '.join(known)}"
            raise ConfigError(f"--rdzv-conf={text}: there is no option {key!r}; {hint}")
        conf[key] = value
    return conf


def timeouts_of(conf: Mapping[str, Any], shown: str) -> dict[str, float]:
    """Return the timeouts that a rendezvous configuration sets. `shown` is its name in messages."""
    named = [key for key in TIMEOUTS if key in conf]
    return {TIMEOUTS[key]: values.seconds(f"{shown}{key}", str(conf[key])) for key in named}


def run_id_for(rdzv_id: str) -> str | None:
    """Return the run's id for torch's `rdzv_id`, with as few changes as Ray's names need; None if torch has none."""
    if rdzv_id in ("none", ""):
        return None
    if RUN_ID.fullmatch(rdzv_id):
        return rdzv_id
    plain = re.sub(r"[^A-Za-z0-9._-]", "-", rdzv_id).lstrip("._-")[:50]
    mark = hashlib.sha256(rdzv_id.encode("utf-8", "surrogateescape")).hexdigest()[:8]
    return f"{plain}-{mark}" if plain else mark
