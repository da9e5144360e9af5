"""Parsers for values on the command line: amounts, labels, streams, seconds.

Each function takes the option's name, for error messages, and its text. Each raises `ConfigError`.
"""

from __future__ import annotations

import json
import math
import os
import re
import shlex
from collections.abc import Mapping, Sequence
from typing import Any

from raylaunch.core.protocol.command import PerLocalRank, Streams
from raylaunch.core.system.user_env import copied_env
from raylaunch.errors import ConfigError
from raylaunch.options import LONGEST_TIMEOUT


def seconds(option: str, text: str) -> float:
    """Parse a time in seconds, at least 0."""
    try:
        value = float(text)
    except ValueError:
        raise ConfigError(f"{option}={text}: must be a number of seconds") from None
    if not math.isfinite(value) or value > LONGEST_TIMEOUT:
        raise ConfigError(f"{option}={text}: must be a finite number of seconds, at most 1e8")
    if value < 0:
        raise ConfigError(f"{option}={text}: must be non-negative")
    return value


def world_sizes(option: str, text: str | None) -> tuple[int, ...] | None:
    """Parse `8,16,32`, and return the sizes in ascending order."""
    if text is None:
        return None
    parts = [part.strip() for part in text.split(",")]
    if not all(re.fullmatch(r"0*[1-9][0-9]{0,17}", part) for part in parts):
        raise ConfigError(f"{option}={text}: must be whole numbers, each at least 1, as in {option}=8,16,32")
    return tuple(sorted({int(part) for part in parts}))


def words(option: str, text: str | None) -> tuple[str, ...] | None:
    """Parse a command, as a shell does."""
    try:
        return None if text is None else tuple(shlex.split(text))
    except ValueError as error:
        raise ConfigError(f"{option}={text}: must be a command: {error}") from None


def mapping(option: str, text: str) -> dict[str, Any]:
    """Parse `A=1,B=2`, or JSON."""
    if text.lstrip().startswith("{"):
        return _json(option, text)
    found: dict[str, Any] = {}
    for part in text.split(","):
        key, equals, value = (piece.strip() for piece in part.partition("="))
        if not key or not equals or not value:
            raise ConfigError(f"{option}={text}: must be NAME=VALUE,... or JSON")
        found[key] = value
    return found


def amounts(option: str, text: str | None) -> dict[str, float]:
    """Parse amounts of resources, by Ray's names."""
    found: dict[str, float] = {}
    for name, value in (mapping(option, text) if text else {}).items():
        try:
            found[name] = float(value)
        except (TypeError, ValueError):
            raise ConfigError(f"{option}={text}: {name} must be a number, not {value!r}") from None
        if not math.isfinite(found[name]) or found[name] < 0:
            raise ConfigError(f"{option}={text}: {name} must be a number, at least 0")
    return found


def labels(option: str, text: str | None) -> dict[str, str] | None:
    """Parse a selector of node labels."""
    found = mapping(option, text) if text else {}
    for name, value in found.items():
        if not isinstance(value, str):
            raise ConfigError(f"{option}={text}: {name} must be a string, not {value!r}")
    return found or None


def runtime_env(text: str | None) -> dict[str, Any] | None:
    """Parse Ray's runtime environment: JSON, or the path of a JSON or YAML file, as for `ray job submit`."""
    if not text:
        return None
    option = "--runtime-env"
    if text.lstrip().startswith("{"):
        return _json(option, text)
    if not os.path.isfile(text):
        raise ConfigError(f"{option}: must be JSON, which begins with a brace, or the path of an existing file")
    import yaml  # installed with Ray

    with open(text, encoding="utf-8") as file:
        try:
            found = yaml.safe_load(file)
        except (yaml.YAMLError, UnicodeDecodeError) as error:  # its text quotes the file, which may hold secrets
            mark = getattr(error, "problem_mark", None)
            where = f", from line {mark.line + 1} on" if mark else ""
            raise ConfigError(f"{option}={text}: is neither JSON nor YAML{where}") from None
    if not isinstance(found, dict):
        raise ConfigError(f"{option}={text}: must contain a mapping")
    return found


def variables(option: str, names: Sequence[str], environ: Mapping[str, str]) -> tuple[str, ...]:
    """Check the names of variables to copy. Each must be set in `environ`, and must not be set for each rank."""
    for name in names:
        if not copied_env(environ, (name,)):
            raise ConfigError(
                f"{option}={name}: must be set here, and must not be one that is never copied, such as RANK"
            )
    return tuple(names)


def _json(option: str, text: str) -> dict[str, Any]:
    try:
        found = json.loads(text)
    except ValueError as error:
        raise ConfigError(f"{option}: is not valid JSON: {error}") from None  # without the text: it may hold secrets
    assert isinstance(found, dict), "it begins with a brace"
    return found


def streams(option: str, text: str) -> PerLocalRank:
    """Parse `3` or `0:1,10:3`: the streams of each local rank. torch (2.13) accepts only ranks up to 9."""
    if re.fullmatch(r"[0-3]", text):
        return Streams(int(text))
    if not re.fullmatch(r"\d+:[0-3](,\d+:[0-3])*", text):
        raise ConfigError(f"{option}={text}: must be one of 0, 1, 2, 3, or LOCAL_RANK:STREAM,... as in 0:1,1:3")
    found: Mapping[int, Streams] = {
        int(rank): Streams(int(value)) for rank, value in (part.split(":") for part in text.split(","))
    }
    return found


def ranks(option: str, text: str) -> frozenset[int] | None:
    """Parse `0,1,2`. Returns None, for all ranks, if the text is empty."""
    if not text:
        return None
    if not re.fullmatch(r"\s*\d+\s*(,\s*\d+\s*)*", text):
        raise ConfigError(f"{option}={text}: must be a comma-separated list of integers, as in {option}=0,1,2")
    return frozenset(int(part) for part in text.split(","))
