"""Takes the advice out of a message, so that a test follows what a user reads."""

from __future__ import annotations

import ast
import re
import shlex
from typing import Any

#: `name=VALUE`, where the value is a Python literal.
_KEYWORD = re.compile(r"(?<![\w.-])(\w+)=(True|False|'\w+'|\{[^{}]*\}|\[[^][]*\]|\(\d+, \d+\)|\d+)")


def keyword_in(message: object, name: str, placeholder: object = None) -> dict[str, Any]:
    """Return the message's last value for this argument, as keywords. `placeholder` replaces `...`."""
    *_, last = (value for found, value in _KEYWORD.findall(str(message)) if found == name)
    return {name: ast.literal_eval(last.replace("...", repr(placeholder)))}


def command_in(message: object, beginning: str) -> list[str]:
    """Return the words of the first command in backquotes that has this beginning."""
    return shlex.split(re.findall(rf"`({re.escape(beginning)}[^`]*)`", str(message))[0])
