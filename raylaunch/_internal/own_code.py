"""Defines the user's own code: every file outside the standard library, raylaunch and the installed packages.

Editable installs, `working_dir` and `py_modules` are therefore the user's own code. Only the path is examined, because
the path may come from the traceback of another machine.
"""

from __future__ import annotations

import os
import re
import sysconfig

#: The result of `library_of` for the standard library.
PYTHON = "<python>"
#: The result of `library_of` for code without a file, such as `<string>`. A notebook's cell is the user's own code.
UNKNOWN = "<unknown>"

_INSTALLED_PACKAGE = re.compile(r".*/(?:site|dist)-packages/(\w*)")
_STANDARD_LIBRARY = re.compile(rf"^{re.escape(sysconfig.get_path('stdlib'))}/|/lib(64)?/python3\.\d+t?/|^<frozen ")
_RAYLAUNCH_PREFIX = os.path.dirname(os.path.dirname(__file__)) + os.sep


def library_of(path: str) -> str | None:
    """Return the top-level package that a file or a directory belongs to, `PYTHON`, `UNKNOWN`, or None for own code."""
    path += os.sep
    if installed := _INSTALLED_PACKAGE.match(path):
        return installed[1]
    if path.startswith(_RAYLAUNCH_PREFIX):
        return "raylaunch"
    if _STANDARD_LIBRARY.search(path):
        return PYTHON
    return UNKNOWN if path.startswith("<") and not path.startswith("<ipython-") else None


def is_own_code(path: str) -> bool:
    return library_of(path) is None
