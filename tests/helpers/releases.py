"""Imitates another release of a library. `tests/upgraded_training.py` uses real ones."""

from __future__ import annotations

import inspect
import sys


def imitate_release(patch, cls: type, **defaults: object) -> None:
    """Give the library of a class another version, and the class's constructor other defaults."""
    patch.setattr(sys.modules[cls.__module__.partition(".")[0]], "__version__", "2.9.99")
    constructor = cls.__init__
    parameters = inspect.signature(constructor).parameters.values()
    optional = [
        each for each in parameters if each.kind is each.POSITIONAL_OR_KEYWORD and each.default is not each.empty
    ]
    patch.setattr(constructor, "__defaults__", tuple(defaults.get(each.name, each.default) for each in optional))
