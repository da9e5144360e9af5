"""The placeholder `{latest:GLOB}` in a command's arguments: its syntax, its matches, and its replacement.

The coordinator chooses among the matches (`plugins/latest_checkpoint/coordinator.py`).
"""

from __future__ import annotations

import contextlib
import glob
import os
import re
from collections.abc import Sequence

from raylaunch.errors import ConfigError
from raylaunch.plugins.latest_checkpoint.events import Match

#: `${latest:...}` belongs to OmegaConf, or to a shell.
_BEGINNING = re.compile(r"(?<!\$)\{latest:")
#: A whole argument. It may be dropped, so it must have no other settings, as JSON, a list or a shell command would.
_ARGUMENT = re.compile(r"(?P<before>[^\s{},]*)\{latest:(?P<glob>[^\s{}][^{}]*)\}(?P<after>[^\s{},]*)")
#: An option without its value.
_OPTION = re.compile(r"--?[^\W\d][^=\s]*")
#: How many matches of a pattern the coordinator gets.
MAX_MATCHES = 5


def patterns_in(args: Sequence[str]) -> tuple[str, ...]:
    """Return the patterns of the placeholders, in their order. Raises `ConfigError` if one is malformed."""
    patterns = []
    for arg in filter(_BEGINNING.search, args):
        if (parts := _ARGUMENT.fullmatch(arg)) is None:
            raise ConfigError(
                f"{arg!r}: malformed placeholder. Write it as in '--resume={{latest:out/checkpoint-*}}': with a pattern"
                " that has no braces, and in an argument of its own, since that is dropped if nothing matches"
            )
        patterns.append(parts["glob"])
    return tuple(patterns)


def fill_in(args: Sequence[str], paths: Sequence[str | None]) -> tuple[str, ...]:
    """Replace the placeholders by these paths. None drops the argument, and its option if that is a separate word."""
    filled: list[str] = []
    remaining, previous = iter(paths), ""
    for arg in args:
        if (parts := _ARGUMENT.fullmatch(arg) if _BEGINNING.search(arg) else None) is None:
            filled.append(arg)
        elif (path := next(remaining)) is not None:
            filled.append(parts["before"] + path + parts["after"])
        elif "=" not in parts["before"] and not arg.startswith("-") and _is_option(previous):
            filled.pop()
        previous = arg
    return tuple(filled)


def _is_option(arg: str) -> bool:
    return bool(_OPTION.fullmatch(arg)) and not _BEGINNING.search(arg)


def find_matches(pattern: str, cwd: str) -> tuple[Match, ...]:
    """Return the newest matches, the newest first. Raises OSError, and blocks if the file system does."""
    pattern = os.path.expanduser(pattern)
    # glob ignores errors. A folder that can't be read must not look empty: training would begin at step 0.
    folder = os.path.dirname(re.split(r"[*?\[]", pattern)[0])
    with contextlib.suppress(FileNotFoundError):
        os.listdir(os.path.join(cwd, folder))
    paths = [
        path for path in glob.glob(pattern, root_dir=cwd, recursive=True) if os.path.exists(os.path.join(cwd, path))
    ]
    lowest = min(sorted(map(_numbers, paths))[-MAX_MATCHES:], default=[])
    matches = [Match(path, _changed(os.path.join(cwd, path))) for path in paths if _numbers(path) >= lowest]
    matches.sort(key=lambda match: (_numbers(match.path), match.changed, match.path), reverse=True)
    return tuple(matches[:MAX_MATCHES])


def _numbers(path: str) -> list[list[int]]:
    """Return the numbers in a path's name, and then those in the names of its folders, as in `step-9/model.pt`."""
    names = os.path.normpath(path).split(os.sep)
    return [[int(digits) for digits in re.findall(r"[0-9]+", name)] for name in reversed(names)]


def _changed(path: str) -> int:
    """Return the time of the latest change to a file, or to the files in a folder, in nanoseconds."""
    latest = 0
    for file in [os.path.join(folder, name) for folder, _, names in os.walk(path) for name in names] or [path]:
        with contextlib.suppress(FileNotFoundError):
            latest = max(latest, os.stat(file).st_mtime_ns)
    return latest
