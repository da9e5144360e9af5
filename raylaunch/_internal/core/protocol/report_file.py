"""Converts metrics to JSON, and appends them to the node's report file. `Context.report` calls this in the rank."""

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

from raylaunch._internal.failures.errors import ConfigError

logger = logging.getLogger("raylaunch")

#: The file to which a node's ranks append their reports. It is in the directory that RAYLAUNCH_AGENT names.
REPORTS_FILE = "reports.jsonl"
#: The maximum size of a report. It was chosen to fit a few numbers for each parameter tensor of a large model.
MAX_REPORT_BYTES = 1 << 20
#: Integers are limited to the range of a float. Python refuses to write or read integers with thousands of digits.
_MAX_FLOAT = sys.float_info.max


def encode_report(rank: int, generation: int, step: int | None, metrics: Mapping[str, Any], *, loop: int = 0) -> bytes:
    """Encode a report as one line of JSON. Raise `ConfigError` if the metrics are invalid or too large.

    `loop` counts how often the rank's steps have begun anew, as they do in a second training phase.
    """
    if not isinstance(metrics, Mapping):
        raise ConfigError(f"metrics={reprlib.repr(metrics)}: must map names to values, as {{'loss': 0.3}}")
    try:
        line = json.dumps([rank, generation, step, _to_json_types("metrics", metrics), loop]).encode()
    except RecursionError:
        raise ConfigError("metrics: must not contain themselves") from None
    if len(line) > MAX_REPORT_BYTES:
        raise ConfigError(
            f"metrics: take {len(line):,} bytes as JSON, but a report may have at most {MAX_REPORT_BYTES:,}; write"
            " large data to a file, and report its path"
        )
    return line


def _to_json_types(name: str, value: Any) -> Any:
    """Convert a value to JSON's types, so that the driver needs neither the user's classes nor a GPU to read it.

    `name` identifies the value in error messages, for example `metrics['loss']`.
    """
    if isinstance(value, (int, Fraction)) and not -_MAX_FLOAT <= value <= _MAX_FLOAT:
        # The message omits the value, because `repr` may fail on it too.
        raise ConfigError(f"{name}: is too large; must be between {-_MAX_FLOAT:.1e} and {_MAX_FLOAT:.1e}")
    if value is None or isinstance(value, (str, int, float)):
        return value
    if isinstance(value, Mapping):
        return _convert_mapping(name, value)
    if isinstance(value, os.PathLike):
        return os.fsdecode(value)
    if isinstance(value, (list, tuple)):
        return [_to_json_types(f"{name}[{index}]", item) for index, item in enumerate(value)]

    is_tensor_or_numpy = hasattr(value, "shape") and hasattr(value, "item")
    if is_tensor_or_numpy:
        # Check this in advance instead of catching errors from `item`. Those may be GPU errors, which must propagate.
        if getattr(value, "is_meta", False):
            raise ConfigError(f"{name}: is on the meta device, so it has no value")
        element_count = math.prod(value.shape)
        if element_count > MAX_REPORT_BYTES:
            raise ConfigError(f"{name}: has the shape {tuple(value.shape)}; write it to a file, and report its path")
        if element_count != 1:
            elements = value.to_dense().tolist() if hasattr(value, "to_dense") else value.tolist()
            return _to_json_types(name, elements)
        value = value.item()
        if isinstance(value, (str, int)):
            return value
    if isinstance(value, numbers.Real):
        return float(value)
    raise ConfigError(
        f"{name}={reprlib.repr(value)}: must be a real number, a string, a path, None, or an array, list or"
        " dictionary of these"
    )


def _convert_mapping(name: str, mapping: Mapping[Any, Any]) -> dict[str, Any]:
    """Convert a mapping's keys to strings, and its values to JSON's types."""
    items = {}
    for key, item in mapping.items():
        string_key = key if isinstance(key, str) else str(_to_json_types(f"a key of {name}", key))
        items[string_key] = item
    if len(items) < len(mapping):
        raise ConfigError(f"{name}: has keys that are the same as strings, such as 1 and '1'")
    return {key: _to_json_types(f"{name}[{key!r}]", item) for key, item in items.items()}


def append_report(directory: Path, line: bytes) -> None:
    """Append a report to the file in the agent's directory. If that fails, the report is lost, but training continues.

    A single write with O_APPEND is atomic, so threads and processes need no lock. The file is reopened for each report,
    because the program may close all file descriptors.
    """
    try:
        descriptor = os.open(directory / REPORTS_FILE, os.O_WRONLY | os.O_APPEND | os.O_CREAT, 0o600)
        try:
            # The leading newline terminates the previous line, in case a full disk has truncated it.
            os.write(descriptor, b"\n%b\n" % line)
        finally:
            os.close(descriptor)
    except OSError as error:
        _warn_once(directory, error.strerror)


@functools.cache
def _warn_once(directory: Path, reason: str) -> None:
    logger.warning("reports are lost while they can't be written to %s: %s", directory, reason)
