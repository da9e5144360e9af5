"""Helpers that format the messages for users. Every process may import this module, including the coordinator."""

from __future__ import annotations

import functools
import json
import re
from collections.abc import Sequence
from typing import Any

_MINUTE = 60
_HOUR = 60 * _MINUTE
_DAY = 24 * _HOUR

#: The escape sequences for colors and fonts, which many libraries put into their exceptions.
_COLOUR_SEQUENCE = re.compile(r"\x1b\[[0-9;:]*m")
#: Control characters except tab and newline, and the characters that reverse the direction of text. Lone surrogates
#: are included, because Python writes them as raw bytes in the C locale.
_CONTROL_CHARACTER = re.compile(r"[\x00-\x08\x0b-\x1f\x7f-\x9f\u202a-\u202e\u2066-\u2069\ud800-\udfff]")


def plural(count: int, singular_noun: str, plural_noun: str | None = None) -> str:
    """Return a count with the matching form of a noun, such as "1 node" or "3 nodes".

    The plural form defaults to the singular form followed by "s".
    """
    if count == 1:
        return f"1 {singular_noun}"
    if plural_noun is None:
        plural_noun = f"{singular_noun}s"
    return f"{count} {plural_noun}"


def spelling_hint(name: object, valid_names: Sequence[str], *, plural_noun: str, cutoff: float = 0.5) -> str:
    """Suggest a valid name whose similarity to an unknown name is at least `cutoff`, or else list the valid names."""
    import difflib  # The late import keeps `import raylaunch` fast.

    matches = difflib.get_close_matches(str(name), valid_names, n=1, cutoff=cutoff)
    return f"did you mean {matches[0]!r}?" if matches else f"the {plural_noun} are {', '.join(valid_names)}"


def function_name(fn: Any) -> str:
    """Return a function's name for display. For a `functools.partial`, return the name of the wrapped function."""
    fn = fn.func if isinstance(fn, functools.partial) else fn
    return str(getattr(fn, "__name__", None) or type(fn).__name__)


def list_first(names: Sequence[str], limit: int, *, more: str = "more") -> str:
    """Return the first `limit` names and a count of the others, as in "a, b and 3 more"."""
    text = ", ".join(names[:limit])
    return text if len(names) <= limit else f"{text} and {len(names) - limit} {more}"


def shorten(text: str, limit: int) -> str:
    """Return at most `limit` characters of a text. A shortened text ends with an ellipsis."""
    return text if len(text) <= limit else f"{text[: limit - 3]}..."


def shorten_for_json(text: str, max_bytes: int) -> str:
    """Shorten a text until it takes at most `max_bytes` as JSON, in which one character takes up to 12 bytes."""
    text = shorten(text, max_bytes)
    while len(json.dumps(text)) > max_bytes:
        text = shorten(text, len(text) * 9 // 10)
    return text


def short_id(node: str) -> str:
    """Return the first 8 characters of a node id, for messages."""
    return node[:8]


def printable(text: str) -> str:
    """Make text safe to print on a terminal, by removing colors and escaping control characters.

    Messages can contain untrusted text. An exception may quote a dataset, and a journal may come from another user.
    """
    text = _COLOUR_SEQUENCE.sub("", text)
    text = text.replace("\r\n", "\n")
    return _CONTROL_CHARACTER.sub(lambda match: ascii(match[0]).strip("'"), text)


def align_columns(rows: Sequence[Sequence[str]]) -> list[str]:
    """Return the lines of a table whose columns are aligned on the left."""
    widths = [max(map(len, column)) for column in zip(*rows, strict=True)]
    return ["  ".join(cell.ljust(width) for cell, width in zip(row, widths, strict=True)).rstrip() for row in rows]


def duration(seconds: float) -> str:
    """Return a duration as text, such as `6 h 12 min` or `0.3 s`."""
    if seconds < 59.5:
        decimals = 1 if seconds < 9.95 else 0
        return f"{round(seconds, decimals):g} s"

    # Use the largest unit that applies, together with the next smaller unit.
    symbols = {_DAY: "d", _HOUR: "h", _MINUTE: "min", 1: "s"}
    for major_unit, minor_unit in ((_DAY, _HOUR), (_HOUR, _MINUTE), (_MINUTE, 1)):
        total_minor_units = round(seconds / minor_unit)
        major_count, minor_count = divmod(total_minor_units, major_unit // minor_unit)
        if major_count:
            text = f"{major_count} {symbols[major_unit]}"
            if minor_count:
                text += f" {minor_count} {symbols[minor_unit]}"
            return text
    raise AssertionError(seconds)


def describe_recovery_parts(reforming: float, setup: float | None) -> str:
    """Format the two parts of a recovery's duration, for example as `re-forming 1 s, set-up 8 s`."""
    setup_text = "unknown" if setup is None else duration(setup)
    return f"re-forming {duration(reforming)}, set-up {setup_text}"
