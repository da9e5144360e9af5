"""Tells the disk caches of joblib and numba which text a function really has (ADR 22, ADR 62).

Both libraries store their results under the text of the file that a function's code names. If a run executes the kept
text of an edited module, the next program would therefore get the old results for the edited text.
`plugins/kept_sources/rank_modules.py` calls this module when it meets the first edit.
"""

from __future__ import annotations

import functools
import sys
from collections.abc import Callable
from types import FunctionType
from typing import Any

#: The modules to patch, by name. They may be imported at any time.
JOBLIB_MODULE = "joblib.memory"
NUMBA_MODULE = "numba.core.caching"


def redirect_joblib(path_of_text: Callable[[str], str]) -> None:
    """Make `joblib.Memory` read a function's text from `path_of_text(file)` (joblib 1.6)."""
    module: Any = sys.modules[JOBLIB_MODULE]
    if read_code := getattr(module, "get_func_code", None):
        module.get_func_code = lambda function: read_code(_relocated(function, path_of_text))


def redirect_numba(path_of_text: Callable[[str], str]) -> None:
    """Make numba cache a function as if it came from `path_of_text(file)` (numba 0.68)."""
    if cache_class := getattr(sys.modules[NUMBA_MODULE], "Cache", None):
        initialize = cache_class.__init__

        def initialize_relocated(cache: Any, function: Any, *args: Any, **options: Any) -> None:
            initialize(cache, _relocated(function, path_of_text), *args, **options)

        cache_class.__init__ = initialize_relocated


def _relocated(function: Any, path_of_text: Callable[[str], str]) -> Any:
    """Return a function whose code names the file with its real text. For unedited code, that is the argument."""
    code = getattr(function, "__code__", None)
    if code is None or (path := path_of_text(code.co_filename)) == code.co_filename:
        return function
    twin = FunctionType(code.replace(co_filename=path), function.__globals__, closure=function.__closure__)
    return functools.update_wrapper(twin, function)
