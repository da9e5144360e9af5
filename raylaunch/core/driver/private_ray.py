"""Starts a Ray with one node for this process, when there is no cluster to connect to.

Such a Ray ends with the process at the latest, so other launchers don't join it (see `discovery.py`).
"""

from __future__ import annotations

import os
import time
from typing import Any

import ray

#: Ray adds the value of this variable to the niceness of its workers. The default is 15.
_NICENESS = "RAY_worker_niceness"

#: The duration of Ray's start in seconds, until a run has counted it.
_uncounted_seconds = 0.0


def start(**options: Any) -> None:
    """Start Ray and connect to it. `options` are passed to `ray.init`.

    As under torchrun, the workers have the priority of this process, unless the user has set another priority.
    """
    global _uncounted_seconds  # noqa: PLW0603 - a process has only one connection to Ray
    began = time.monotonic()
    is_chosen_by_user = _NICENESS in os.environ
    os.environ.setdefault(_NICENESS, "0")
    try:
        ray.init(address="local", **options)
    finally:
        if not is_chosen_by_user:  # Ray's processes have inherited the variable.
            del os.environ[_NICENESS]
    _uncounted_seconds = time.monotonic() - began


def take_start_seconds() -> float:
    """Return the duration of Ray's start to the first caller, and 0 afterwards. Only the first run has waited."""
    global _uncounted_seconds  # noqa: PLW0603 - see `start`
    seconds = _uncounted_seconds
    _uncounted_seconds = 0.0
    return seconds
