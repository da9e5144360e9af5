"""Parsers for the values of command-line options, which the launcher uses while it builds its plan.

Most functions receive the name of the option and the text of its value, which is None if the option wasn't given. If
the text is invalid, they raise a `ConfigError` that names the option.
"""

from __future__ import annotations

import json
import math
import os
import re
import shlex
from pathlib import Path
from typing import Any, Literal

from raylaunch._internal.core.protocol.rank_command import PerLocalRank, Streams
from raylaunch._internal.failures.errors import ConfigError
from raylaunch._internal.options.timeouts import LONGEST_TIMEOUT
from raylaunch._user_paths import local_path


def parse_seconds(option: str, text: str) -> float:
    try:
        value = float(text)
    except ValueError:
        raise ConfigError(f"{option}={text}: must be a number of seconds") from None
    if not math.isfinite(value) or value > LONGEST_TIMEOUT:
        raise ConfigError(f"{option}={text}: must be a finite number of seconds, at most 1e8")
    if value < 0:
        raise ConfigError(f"{option}={text}: must be non-negative")
    return value


def parse_seconds_or_auto(option: str, text: str) -> float | Literal["auto"]:
    return "auto" if text == "auto" else parse_seconds(option, text)


def parse_world_sizes(option: str, text: str | None) -> tuple[int, ...] | None:
    """Parse a list such as `8,16,32`, and return the distinct sizes in ascending order."""
    if text is None:
        return None
    parts = [part.strip() for part in text.split(",")]
    if not all(re.fullmatch(r"0*[1-9][0-9]{0,17}", part) for part in parts):
        raise ConfigError(f"{option}={text}: must be whole numbers, each at least 1, as in {option}=8,16,32")
    return tuple(sorted({int(part) for part in parts}))


def split_command_line(option: str, text: str | None) -> tuple[str, ...] | None:
    try:
        return None if text is None else tuple(shlex.split(text))
    except ValueError as error:
        raise ConfigError(f"{option}={text}: must be a command: {error}") from None


def _parse_mapping(option: str, text: str) -> dict[str, Any]:
    """Parse a mapping that is written either as `A=1,B=2` or as a JSON object."""
    if text.lstrip().startswith("{"):
        return _parse_json_object(option, text)
    entries: dict[str, Any] = {}
    for part in text.split(","):
        key, equals, value = (piece.strip() for piece in part.partition("="))
        if not key or not equals or not value:
            raise ConfigError(f"{option}={text}: must be NAME=VALUE,... or JSON")
        entries[key] = value
    return entries


def parse_resources(option: str, text: str | None) -> dict[str, float]:
    """Parse amounts of Ray resources, such as `CPU=4,GPU=1`."""
    if not text:
        return {}

    resources = {}
    for name, value in _parse_mapping(option, text).items():
        try:
            amount = float(value)
        except (TypeError, ValueError):
            raise ConfigError(f"{option}={text}: {name} must be a number, not {value!r}") from None
        if not math.isfinite(amount) or amount < 0:
            raise ConfigError(f"{option}={text}: {name} must be a number, at least 0")
        resources[name] = amount
    return resources


def parse_labels(option: str, text: str | None) -> dict[str, str] | None:
    """Parse a label selector such as `zone=a,rack=7`. Return None if the selector is empty."""
    selector = _parse_mapping(option, text) if text else {}
    for name, value in selector.items():
        if not isinstance(value, str):
            raise ConfigError(f"{option}={text}: {name} must be a string, not {value!r}")
    return selector or None


def parse_runtime_env(text: str | None) -> dict[str, Any] | None:
    """Parse the value of --runtime-env, which is a JSON object or the path of a JSON or YAML file."""
    if not text:
        return None
    option = "--runtime-env"
    if text.lstrip().startswith("{"):
        return _parse_json_object(option, text)
    path = Path(local_path(text))
    if not os.path.isfile(path):
        raise ConfigError(f"{option}: must be JSON, which begins with a brace, or the path of an existing file")
    try:
        environment = _parse_json_or_yaml(path.read_bytes())
    except (OSError, ValueError) as error:
        raise ConfigError(f"{option}={text}: {error}") from None
    if not isinstance(environment, dict):
        raise ConfigError(f"{option}={text}: must contain a mapping")
    return environment


def _parse_json_or_yaml(data: bytes) -> Any:
    """Parse a file's contents, or raise `ValueError`. PyYAML alone would refuse JSON that is indented with tabs."""
    import yaml  # PyYAML is a dependency of Ray.

    try:
        return json.loads(data)
    except ValueError as error:
        json_problem = str(error)
    try:
        return yaml.safe_load(data)
    except yaml.YAMLError as error:
        # Omit PyYAML's message, because it quotes the file, which may contain secrets.
        mark = getattr(error, "problem_mark", None)
        location = f", from line {mark.line + 1} on" if mark else ""
        advice = ". YAML needs spaces instead of tabs" if b"\t" in data else ""
        raise ValueError(f"is neither JSON ({json_problem}) nor YAML{location}{advice}") from None


def _parse_json_object(option: str, text: str) -> dict[str, Any]:
    try:
        value = json.loads(text)
    except ValueError as error:
        # The message omits the text, which may contain secrets.
        raise ConfigError(f"{option}: is not valid JSON: {error}") from None
    assert isinstance(value, dict), "callers pass only text that begins with a brace"
    return value


def parse_streams(option: str, text: str) -> PerLocalRank:
    """Parse the value of --redirects or --tee, in which 1 means stdout, 2 means stderr, and 3 means both.

    A single number applies to all ranks. A list such as `0:1,10:3` selects the streams for each local rank. Unlike
    torch 2.13, this function accepts local ranks above 9.
    """
    if re.fullmatch(r"[0-3]", text):
        return Streams(int(text))
    if not re.fullmatch(r"\d+:[0-3](,\d+:[0-3])*", text):
        raise ConfigError(f"{option}={text}: must be one of 0, 1, 2, 3, or LOCAL_RANK:STREAM,... as in 0:1,1:3")

    streams_by_rank = {}
    for part in text.split(","):
        local_rank, value = part.split(":")
        streams_by_rank[int(local_rank)] = Streams(int(value))
    return streams_by_rank


def parse_ranks(option: str, text: str) -> frozenset[int] | None:
    """Parse a list of ranks such as `0,1,2`. Empty text results in None, which stands for all ranks."""
    if not text:
        return None
    if not re.fullmatch(r"\s*\d+\s*(,\s*\d+\s*)*", text):
        raise ConfigError(f"{option}={text}: must be a comma-separated list of integers, as in {option}=0,1,2")
    return frozenset(int(part) for part in text.split(","))
