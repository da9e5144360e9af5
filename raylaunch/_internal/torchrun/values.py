"""Converts the text of command-line options to values, which `options/` then checks.

Text that isn't a number is passed on unchanged, so that the option's check refuses it, and says what is allowed. The
other functions raise a `ConfigError` for a wrong syntax. Their argument `typed` is the option as the user has written
it, such as `--tee=4` or `PET_TEE=4`. Their `text` is None if the option wasn't given.
"""

from __future__ import annotations

import json
import os
import re
import shlex
from pathlib import Path
from typing import Any

from raylaunch._internal.core.protocol.rank_command import PerLocalRank, Streams
from raylaunch._internal.failures.errors import ConfigError
from raylaunch._internal.options.spellings import name_in
from raylaunch._user_paths import local_path


def as_number(text: Any) -> Any:
    try:
        return float(text)
    except (TypeError, ValueError):
        return text


def as_count(text: str) -> int | str:
    return int(text) if re.fullmatch(r"[0-9]{1,18}", text) else text


def as_integer(text: str) -> int | str:
    """Like `as_count`, but accept a sign and spaces, as torchrun does."""
    return int(text) if re.fullmatch(r"\s*[+-]?\d+\s*", text) else text


def split_command_line(typed: str, text: str | None) -> tuple[str, ...] | None:
    try:
        return None if text is None else tuple(shlex.split(text))
    except ValueError as error:
        raise ConfigError(f"{typed}: must be a command: {error}") from None


def parse_mapping(typed: str, text: str | None) -> dict[str, Any]:
    """Parse a mapping that is written either as `A=1,B=2` or as a JSON object."""
    if not text:
        return {}
    if text.lstrip().startswith("{"):
        return _parse_json_object(typed, text)
    entries: dict[str, Any] = {}
    for part in text.split(","):
        key, equals, value = (piece.strip() for piece in part.partition("="))
        if not key or not equals or not value:
            raise ConfigError(f"{typed}: must be NAME=VALUE,... or JSON")
        entries[key] = value
    return entries


def parse_runtime_env(typed: str, text: str | None) -> dict[str, Any] | None:
    """Parse the value of --runtime-env, which is a JSON object or the path of a JSON or YAML file."""
    if not text:
        return None
    if text.lstrip().startswith("{"):
        return _parse_json_object(typed, text)
    path = Path(local_path(text))
    if not os.path.isfile(path):
        raise ConfigError(f"{name_in(typed)}: must be JSON, which begins with a brace, or the path of an existing file")
    try:
        environment = _parse_json_or_yaml(path.read_bytes())
    except (OSError, ValueError) as error:
        raise ConfigError(f"{typed}: {error}") from None
    if not isinstance(environment, dict):
        raise ConfigError(f"{typed}: must contain a mapping")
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


def _parse_json_object(typed: str, text: str) -> dict[str, Any]:
    try:
        value = json.loads(text)
    except ValueError as error:
        # The message omits the text, which may contain secrets.
        raise ConfigError(f"{name_in(typed)}: is not valid JSON: {error}") from None
    assert isinstance(value, dict), "callers pass only text that begins with a brace"
    return value


def parse_streams(typed: str, text: str) -> PerLocalRank:
    """Parse the value of --redirects or --tee, in which 1 means stdout, 2 means stderr, and 3 means both.

    A single number applies to all ranks. A list such as `0:1,10:3` selects the streams for each local rank. Unlike
    torch 2.13, this function accepts local ranks above 9.
    """
    if re.fullmatch(r"[0-3]", text):
        return Streams(int(text))
    if not re.fullmatch(r"\d+:[0-3](,\d+:[0-3])*", text):
        raise ConfigError(f"{typed}: must be one of 0, 1, 2, 3, or LOCAL_RANK:STREAM,... as in 0:1,1:3")

    streams_by_rank = {}
    for part in text.split(","):
        local_rank, value = part.split(":")
        streams_by_rank[int(local_rank)] = Streams(int(value))
    return streams_by_rank


def parse_ranks(typed: str, text: str) -> frozenset[int] | None:
    """Parse a list of ranks such as `0,1,2`. Empty text results in None, which stands for all ranks."""
    if not text:
        return None
    if not re.fullmatch(r"\s*\d+\s*(,\s*\d+\s*)*", text):
        raise ConfigError(f"{typed}: must be a comma-separated list of integers, as in --local-ranks-filter=0,1,2")
    return frozenset(int(part) for part in text.split(","))
