"""Tells a library's choices from the program's, because an upgrade isn't another experiment.

`settings.py` and `rates.py` use this module. Each release may print other texts, and may have other defaults.
"""

from __future__ import annotations

import inspect
import sys
from typing import Any

#: The packages that build a program's modules, optimizers and trainers.
_LIBRARIES = ("torch", "transformers", "peft", "lightning", "pytorch_lightning", "trl", "sentence_transformers", "timm")


def read_releases() -> dict[str, str]:
    """Return the release of each imported library, without the name of its build, such as "+cpu"."""
    versions = {name: getattr(sys.modules.get(name), "__version__", None) for name in _LIBRARIES}
    return {name: str(version).partition("+")[0] for name, version in versions.items() if version is not None}


def read_defaults(cls: type) -> dict[str, Any]:
    """Return the defaults of the constructors that a class has from the libraries, by the parameter's name."""
    bases = [base for base in reversed(cls.__mro__) if base.__module__.partition(".")[0] in _LIBRARIES]
    constructors = filter(inspect.isfunction, (vars(base).get("__init__") for base in bases))
    parameters = [each for constructor in constructors for each in inspect.signature(constructor).parameters.values()]
    return {each.name: each.default for each in parameters if each.default is not each.empty}
