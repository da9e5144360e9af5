"""Parses, matches and replaces the placeholders `{latest:GLOB}` and `{latest_number:GLOB}` in a script's arguments.

The first becomes the path of a match. The second becomes the number in that path, such as 40 for `model_000040.pt`.
The coordinator sees only patterns and paths, so it treats both alike.

The driver calls `parse_placeholders`, and rank 0's store process calls `find_matches`. When the coordinator has
chosen among the matches (`core/coordinator/decisions/latest_checkpoint.py`), each node agent calls `fill_in`.
"""

from __future__ import annotations

import contextlib
import glob
import os
import re
from collections.abc import Sequence
from typing import NamedTuple

from raylaunch._internal.core.protocol.events import Match
from raylaunch._internal.failures.errors import ConfigError
from raylaunch._user_paths import local_path

#: Matches the start of a placeholder, but not `${latest:`, which is the syntax of OmegaConf and of shells.
_PLACEHOLDER_START = re.compile(r"(?<!\$)\{latest(_number)?:")
#: Matches a whole argument with one placeholder. The argument is dropped if there is no checkpoint, so it must not
#: contain other settings. Spaces, commas and braces around the placeholder suggest a shell command, a list or JSON, and
#: are rejected.
_ARGUMENT = re.compile(
    r"(?P<before>[^\s{},]*)\{latest(?P<number>_number)?:(?P<glob>[^\s{}][^{}]*)\}(?P<after>[^\s{},]*)"
)
#: Matches each wildcard of a glob pattern.
_WILDCARD = re.compile(r"[*?\[]")
#: Matches an option that has no attached value, such as `--resume`.
_OPTION = re.compile(r"--?[^\W\d][^=\s]*")
#: Matches a number such as a loss or a rate: `0.41` or `2.5e-4`.
_FRACTION = re.compile(r"[0-9]+\.[0-9]+(e[-+]?[0-9]+)?")
#: The maximum number of matches per pattern that are reported to the coordinator.
MAX_MATCHES = 5


class Placeholder(NamedTuple):
    pattern: str
    #: Whether the number in the path replaces the placeholder, instead of the whole path.
    is_number: bool = False


def parse_placeholders(args: Sequence[str]) -> tuple[Placeholder, ...]:
    """Return the placeholders, in their order. Raises `ConfigError` if one is malformed."""
    placeholders = []
    for arg in filter(_PLACEHOLDER_START.search, args):
        parts = _ARGUMENT.fullmatch(arg)
        if parts is None:
            raise ConfigError(
                f"{arg!r}: malformed placeholder. Write it as in '--resume={{latest:out/checkpoint-*}}': with a pattern"
                " that has no braces, and in an argument of its own, because the argument is dropped if nothing matches"
            )
        if "://" in local_path(parts["glob"]):
            raise ConfigError(
                f"{arg!r}: a placeholder can't search a URL, so each restart would begin at step 0. Use the path of a"
                " mounted folder, or let the script find its latest checkpoint"
            )
        if parts["number"] and _WILDCARD.findall(parts["glob"]) != ["*"]:
            raise ConfigError(
                f"{arg!r}: this placeholder needs exactly one * in the place of the number, and no other wildcard."
                " Write it as in '--resume-from-step={latest_number:out/model_*.pt}'"
            )
        placeholders.append(Placeholder(pattern=parts["glob"], is_number=bool(parts["number"])))
    return tuple(placeholders)


def fill_in(args: Sequence[str], paths: Sequence[str | None]) -> tuple[str, ...]:
    """Return the arguments with each placeholder replaced by the corresponding path, or by that path's number.

    If a path is None, its argument is dropped. In the form `--resume {latest:...}`, the option is dropped too.
    """
    filled_args: list[str] = []
    remaining_paths = iter(paths)
    for index, arg in enumerate(args):
        parts = _ARGUMENT.fullmatch(arg) if _PLACEHOLDER_START.search(arg) else None
        if parts is None:
            filled_args.append(arg)
            continue

        path = next(remaining_paths)
        if path is not None:
            value = _number_at_star(path, pattern=parts["glob"]) if parts["number"] else path
            filled_args.append(f"{parts['before']}{value}{parts['after']}")
            continue

        is_bare_value = "=" not in parts["before"] and not arg.startswith("-")
        follows_option = index > 0 and _is_option(args[index - 1])
        if is_bare_value and follows_option:
            filled_args.pop()
    return tuple(filled_args)


def _is_option(arg: str) -> bool:
    """Return whether an argument is an option that contains neither a value nor a placeholder."""
    return bool(_OPTION.fullmatch(arg)) and not _PLACEHOLDER_START.search(arg)


def find_matches(placeholder: Placeholder, cwd: str) -> tuple[Match, ...]:
    """Return up to `MAX_MATCHES` matches of a placeholder relative to `cwd`, with the newest first.

    The newest match is the path with the highest numbers, such as step counts. Modification times only break ties.
    One further match follows if it was modified after that path, so that the coordinator can name it.
    Raises OSError if the directory can't be read, and blocks for as long as the file system does.
    """
    pattern = local_path(placeholder.pattern)
    # `glob` ignores errors, so an unreadable directory would look empty, and training would restart from step 0.
    # `os.listdir` does raise errors, so first call it on the directory before the pattern's first wildcard, such as
    # `out` for `out/checkpoint-*`.
    directory = os.path.dirname(_WILDCARD.split(pattern)[0])
    with contextlib.suppress(FileNotFoundError):
        os.listdir(os.path.join(cwd, directory))

    paths = glob.glob(pattern, root_dir=cwd, recursive=True)
    paths = [path for path in paths if os.path.exists(os.path.join(cwd, path))]  # omit broken links
    if placeholder.is_number:
        # Keep one path for each number, so that falling back to the previous match reaches an earlier checkpoint.
        paths_by_number = {_number_at_star(path, pattern=pattern): path for path in sorted(paths)}
        paths = [path for number, path in paths_by_number.items() if number is not None]

    # Finding a modification time may walk a whole directory, so do that only for the highest-numbered paths.
    highest_numbers = sorted(map(_numbers_in, paths))[-MAX_MATCHES:]
    threshold = min(highest_numbers, default=[])
    candidates = [path for path in paths if _numbers_in(path) >= threshold]
    matches = [Match(path=path, changed=_modification_time(os.path.join(cwd, path))) for path in candidates]
    matches.sort(key=lambda match: (_numbers_in(match.path), match.changed, match.path), reverse=True)
    highest = matches[:MAX_MATCHES]
    other_paths = set(paths) - {match.path for match in highest}
    if other_paths:
        path = max(other_paths, key=lambda path: _own_modification_time(os.path.join(cwd, path)))
        last_written = Match(path=path, changed=_modification_time(os.path.join(cwd, path)))
        if last_written.changed > highest[0].changed:
            highest.append(last_written)
    return tuple(highest)


def _number_at_star(path: str, *, pattern: str) -> int | None:
    """Return the first number in the part of a path that the pattern's only `*` has matched, or None.

    Digits next to the `*` belong to the number, so `model_*000.pt` gives 4000 for `model_004000.pt`.
    """
    before, _, after = pattern.partition("*")
    # Count the components from the end, because the pattern's start may be `~`, which each node expands differently.
    index = -len(os.path.normpath(f"*{after}").split(os.sep))
    name = os.path.normpath(path).split(os.sep)[index]
    star_start = len(os.path.basename(before))
    star_end = len(name) - len(after.partition(os.sep)[0])
    for digits in re.finditer(r"[0-9]+", name):
        if digits.end() > star_start and digits.start() < star_end:
            return int(digits[0])
    return None


def _numbers_in(path: str) -> list[list[int]]:
    """Return the numbers in each component of a path, beginning with the last component, for use as a sort key.

    For example, `run-2/step-9/model.pt` gives `[[], [9], [2]]`. A fraction counts no steps, so it is left out.
    """
    names = os.path.normpath(path).split(os.sep)
    return [[int(digits) for digits in re.findall(r"[0-9]+", _FRACTION.sub(" ", name))] for name in reversed(names)]


def _modification_time(path: str) -> int:
    """Return the modification time of a file, or of the newest file under a directory, in nanoseconds."""
    files = []
    for directory, _, names in os.walk(path):
        files += [os.path.join(directory, name) for name in names]

    return max(map(_own_modification_time, files or [path]))


def _own_modification_time(path: str) -> int:
    """Return 0 for a file that has just been deleted."""
    with contextlib.suppress(FileNotFoundError):
        return os.stat(path).st_mtime_ns
    return 0
