"""The syntax of run ids, and the ids of runs that the user hasn't named."""

from __future__ import annotations

import os
import re

from raylaunch._internal.options.checks import must

#: The syntax of a run id.
RUN_ID = re.compile(r"[A-Za-z0-9][A-Za-z0-9._-]{0,63}")
check_identifier = must(
    "be 1 to 64 letters, digits, '.', '_' or '-', and begin with a letter or digit",
    lambda value: value is None or (isinstance(value, str) and RUN_ID.fullmatch(value)),
)


def random_id() -> str:
    """Return an id for a run that the user hasn't named."""
    return os.urandom(5).hex()
