"""Interprets torchrun's rendezvous options for `raylaunch run`, `elastic_launch` and `ElasticLauncher`.

raylaunch's coordinator replaces torch's rendezvous backends, so a run uses only the rendezvous id and a few timeouts.
Launchers that form their own cluster also use the endpoint, the node's rank and `is_host` (see `job_plan.py`). The
other settings are accepted so that existing command lines keep working.
"""

from __future__ import annotations

import hashlib
import re
from collections.abc import Mapping
from typing import Any

from raylaunch._internal.failures.errors import ConfigError
from raylaunch._internal.options.run_ids import RUN_ID
from raylaunch._internal.options.timeouts import check_seconds
from raylaunch._internal.text import spelling_hint
from raylaunch._internal.torchrun import values

#: torchrun's default for --master-port.
DEFAULT_MASTER_PORT = 29500
#: The accepted values of --rdzv-backend. The coordinator always performs the rendezvous. As under torchrun, only the
#: static backend, which is the default, uses --node-rank.
BACKENDS = ("", "static", "c10d", "ray")
#: Maps the keys of --rdzv-conf in torch 2.13 to fields of `Timeouts`. If two keys set the same field, the key that is
#: listed later takes precedence.
TIMEOUT_FIELDS = {"timeout": "placement", "join_timeout": "placement", "last_call_timeout": "last_call"}
#: The keys of --rdzv-conf that are accepted but have no effect on a run. `is_host` chooses the head of a job.
IGNORED_KEYS = (
    "close_timeout",
    "heartbeat_timeout",
    "keep_alive_interval",
    "keep_alive_max_attempt",
    "read_timeout",
    "is_host",
    "store_type",
    "rank",
)


def check_backend(typed: str, backend: str) -> None:
    """Raise `ConfigError` for a backend that the coordinator can't replace. `typed` is the user's option."""
    if backend.startswith("etcd"):
        raise ConfigError(
            f"{typed}: etcd is not supported, because the coordinator forms the group; leave the option out"
        )
    if backend not in BACKENDS:
        raise ConfigError(
            f"{typed}: the rendezvous backend {backend!r} is not known; c10d, static"
            " and ray are accepted, and mean the same here"
        )


def parse_conf(typed: str, text: str) -> dict[str, str]:
    """Parse the value of --rdzv-conf, which has the form `KEY=VALUE,...`. `typed` is the user's option.

    Raises:
        ConfigError: The text is malformed or contains an unknown key. The messages follow torch's wording.
    """
    # The text still has its quotes if another program started the launcher without a shell.
    unquoted_text = text.strip().strip("'\"").strip()
    if not unquoted_text:
        return {}

    conf: dict[str, str] = {}
    for part in unquoted_text.split(","):
        key, _, value = (piece.strip() for piece in part.partition("="))
        if not key:
            raise ConfigError(
                f"{typed}: the rendezvous configuration string must be in format <key1>=<value1>,...,<keyN>=<valueN>"
            )
        if not value:
            raise ConfigError(f"{typed}: the option '{key}' must have a value specified")
        valid_keys = (*TIMEOUT_FIELDS, *IGNORED_KEYS)
        if key not in valid_keys:
            hint = spelling_hint(key, valid_keys, plural_noun="options", cutoff=0.6)
            raise ConfigError(f"{typed}: there is no option {key!r}; {hint}")
        conf[key] = value
    return conf


def parse_timeouts(conf: Mapping[str, Any], name: str) -> dict[str, float]:
    """Return the timeouts in a rendezvous configuration, as keyword arguments for `Timeouts`.

    In an error message, `name`, which is the name of the option, precedes the invalid key.
    """
    timeouts = {}
    for key, field_name in TIMEOUT_FIELDS.items():
        if key in conf:
            timeouts[field_name] = values.as_number(str(conf[key]))
            # `Timeouts` would accept "auto", and wouldn't see a key that another key overrides.
            check_seconds(f"{name} {key}={conf[key]}", timeouts[field_name])
    return timeouts


def run_id_for(rdzv_id: str) -> str | None:
    """Convert torch's rendezvous id to a run id, or return None if no rendezvous id is set.

    An id that isn't a valid run id is sanitized and shortened. A hash is then appended, so that different ids remain
    different.
    """
    if rdzv_id in ("none", ""):
        return None
    if RUN_ID.fullmatch(rdzv_id):
        return rdzv_id
    readable_part = re.sub(r"[^A-Za-z0-9._-]", "-", rdzv_id).lstrip("._-")[:50]
    digest = hashlib.sha256(rdzv_id.encode("utf-8", "surrogateescape")).hexdigest()[:8]
    return f"{readable_part}-{digest}" if readable_part else digest
