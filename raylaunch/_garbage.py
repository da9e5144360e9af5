"""Pauses Python's garbage collector, whose finalizers may run any code, and may let another thread run."""

from __future__ import annotations

import ast
import contextlib
import gc
from collections.abc import Iterator


@contextlib.contextmanager
def garbage_collector_paused() -> Iterator[None]:
    """Make no automatic collection. The many objects of a capture, for example, would trigger slow full ones."""
    was_enabled = gc.isenabled()
    gc.disable()
    try:
        yield
    finally:
        if was_enabled:
            gc.enable()


@garbage_collector_paused()
def parse_source(source: str) -> ast.Module:
    """Call `ast.parse`. In Python 3.11.7, it raises SystemError if a collection lets another call interrupt it."""
    return ast.parse(source)
