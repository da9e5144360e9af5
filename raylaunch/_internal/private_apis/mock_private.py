"""Finds the patches that a test has applied. Neither `unittest.mock` (Python 3.14) nor pytest 9.2 lists them."""

from __future__ import annotations

import gc
import sys
from collections.abc import Iterator
from typing import Any


def active_patches() -> Iterator[tuple[Any, str]]:
    """Under pytest, yield each patched object with the name of the attribute, or with "" for a dict."""
    if "pytest" not in sys.modules:
        return
    from unittest import mock

    classes = (sys.modules["pytest"].MonkeyPatch, mock._patch, mock._patch_dict)  # noqa: SLF001
    for patch in gc.get_referrers(*classes):
        attributes = vars(patch) if type(patch) in classes else {}
        yield from ((target, name) for target, name, _ in attributes.get("_setattr", ()))
        yield from ((target, "") for target, _, _ in attributes.get("_setitem", ()))
        if "temp_original" in attributes:
            yield attributes["target"], attributes["attribute"]
        if attributes.get("_original") is not None:
            yield attributes["in_dict"], ""
