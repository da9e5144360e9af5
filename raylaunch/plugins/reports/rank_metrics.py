"""Implements `Context.report`: converts metrics to JSON, and appends them to the node's file of reports."""

from __future__ import annotations

import functools
import json
import logging
import math
import numbers
import os
import reprlib
import sys
from collections.abc import Mapping
from fractions import Fraction
from pathlib import Path
from typing import Any

from raylaunch.errors import ConfigError
from raylaunch.plugins.reports.messages import MAX_REPORT_BYTES, REPORTS_FILE

logger = logging.getLogger("raylaunch")

#: Integers are limited to the range of a float. Python refuses to write or read those with thousands of digits.
_LARGEST = sys.float_info.max


def encode_report(run_id: str, rank: int, generation: int, step: int | None, metrics: Mapping[str, Any]) -> bytes:
    """Return a report's line. Raises `ConfigError` for invalid metrics."""
    if not isinstance(metrics, Mapping):
        raise ConfigError(f"metrics={reprlib.repr(metrics)}: must map names to values, as {{'loss': 0.3}}")
    try:
        line = json.dumps([run_id, rank, generation, step, _plain("metrics", metrics)]).encode()
    except RecursionError:
        raise ConfigError("metrics: must not contain themselves") from None
    if len(line) > MAX_REPORT_BYTES:
        raise ConfigError(
            f"metrics: take {len(line):,} bytes as JSON, but a report may have at most {MAX_REPORT_BYTES:,}; write"
            " large data to a file, and report its path"
        )
    return line


def _plain(name: str, value: Any) -> Any:
    """Return a value in JSON's types, so that the driver needs neither the user's classes nor a GPU."""
    if isinstance(value, (int, Fraction)) and not -_LARGEST <= value <= _LARGEST:  # its repr may fail too
        raise ConfigError(f"{name}: is too large; must be between {-_LARGEST:.1e} and {_LARGEST:.1e}")
    if value is None or isinstance(value, (str, int, float)):
        return value
    if isinstance(value, Mapping):
        items = {
            key if isinstance(key, str) else str(_plain(f"a key of {name}", key)): item for key, item in value.items()
        }
        if len(items) < len(value):
            raise ConfigError(f"{name}: has keys that are the same as strings, such as 1 and '1'")
        return {key: _plain(f"{name}[{key!r}]", item) for key, item in items.items()}
    if isinstance(value, os.PathLike):
        return os.fsdecode(value)
    if isinstance(value, (list, tuple)):
        return [_plain(f"{name}[{index}]", item) for index, item in enumerate(value)]
    if hasattr(value, "shape") and hasattr(value, "item"):  # a tensor, an array or a scalar of numpy
        if getattr(value, "is_meta", False):  # other errors of `item` may be the GPU's, and are the rank's failure
            raise ConfigError(f"{name}: is on the meta device, so it has no value")
        if math.prod(value.shape) > MAX_REPORT_BYTES:
            raise ConfigError(f"{name}: has the shape {tuple(value.shape)}; write it to a file, and report its path")
        if math.prod(value.shape) != 1:
            return _plain(name, (value.to_dense() if hasattr(value, "to_dense") else value).tolist())
        value = value.item()
        if isinstance(value, (str, int)):
            return value
    if isinstance(value, numbers.Real):
        return float(value)
    raise ConfigError(
        f"{name}={reprlib.repr(value)}: must be a real number, a string, a path, None, or an array, list or"
        " dictionary of these"
    )


def append_report(directory: Path, line: bytes) -> None:
    """Append a report to the file in the agent's folder. An error costs the report, not the training.

    One write with O_APPEND is atomic, so threads and processes need no lock. The file isn't kept open: programs may
    close all descriptors.
    """
    try:
        opened = os.open(directory / REPORTS_FILE, os.O_WRONLY | os.O_APPEND | os.O_CREAT, 0o600)
        try:
            os.write(opened, b"\n%b\n" % line)  # the first newline ends a line that a full disk has cut short
        finally:
            os.close(opened)
    except OSError as error:
        _warn_once(directory, error.strerror)


@functools.cache
def _warn_once(directory: Path, reason: str) -> None:
    logger.warning("reports are lost while they can't be written to %s: %s", directory, reason)
