"""Makes a rank behave like a part of the pytest test that has started it.

The test's process wraps the function of each run in a `RankCall` (see `_pytest_runs.py`). The rank imports the test's
modules itself, as a child of `torch.multiprocessing.spawn` would, so their global variables needn't be picklable.
Before those imports, a `RankSetup` installs pytest's rewriting of assertions, and starts to measure coverage.
"""

from __future__ import annotations

import ast
import importlib.machinery
import sys
from collections.abc import Callable
from dataclasses import dataclass
from types import CodeType
from typing import Any

import pytest

from raylaunch._internal.private_apis.pytest_private import rewrite_asserts
from raylaunch._internal.ranks_marker.rank_coverage import RankCoverage


# pytest's own exceptions can't leave a rank, because they claim to be defined in `builtins` (pytest 9.2).
class Failed(AssertionError):  # noqa: N818 - pytest's name
    """A rank has called `pytest.fail`."""


class Skipped(BaseException):
    """A rank has called `pytest.skip`."""


class XFailed(Skipped):
    """A rank has called `pytest.xfail`."""


class _RewritingLoader(importlib.machinery.SourceFileLoader):
    def get_code(self, fullname: str) -> CodeType:  # noqa: ARG002
        """Compile the module without Python's cache of bytecode, which is for code that isn't rewritten."""
        source = self.get_data(self.path)
        tree = ast.parse(source, filename=self.path)
        rewrite_asserts(tree, source, self.path)
        return compile(tree, self.path, "exec", dont_inherit=True)


@dataclass
class RankSetup:
    """The settings of a test that its ranks need. Unpickling this object applies the settings to the process."""

    #: The file and the `__path__` of the test's modules, by name. With `--import-mode=importlib`, they aren't on
    #: `sys.path`. A namespace package has no file.
    modules: dict[str, tuple[str | None, list[str] | None]]
    coverage: RankCoverage

    def __setstate__(self, state: dict[str, Any]) -> None:
        vars(self).update(state)
        sys.meta_path.insert(0, self)
        self.coverage.start()

    def find_spec(self, name: str, *_: Any, **__: Any) -> importlib.machinery.ModuleSpec | None:
        """Find one of the test's modules, as an entry of `sys.meta_path`."""
        if name not in self.modules:
            return None
        file, search_path = self.modules[name]
        loader = None if file is None else _RewritingLoader(name, file)
        spec = importlib.machinery.ModuleSpec(name, loader, origin=file)
        spec.has_location = file is not None
        spec.submodule_search_locations = search_path
        return spec


class RankCall:
    """Calls a function in a rank, and translates pytest's outcomes."""

    def __init__(self, setup: RankSetup, function: Callable[..., Any], name: str) -> None:
        self._setup = setup  # This attribute comes first, so that it is unpickled before the function is imported.
        self._function = function
        self.__name__ = name

    def __call__(self, /, *args: Any, **kwargs: Any) -> Any:
        """Call the function."""
        try:
            return self._function(*args, **kwargs)
        except (pytest.skip.Exception, pytest.xfail.Exception) as outcome:
            skip = Skipped(outcome.msg) if isinstance(outcome, pytest.skip.Exception) else XFailed(outcome.msg)
            raise skip.with_traceback(outcome.__traceback__) from None
        except pytest.fail.Exception as outcome:
            raise Failed(outcome.msg).with_traceback(outcome.__traceback__) from None
        finally:
            # Save now, because the rank is killed without running its exit handlers if the run fails.
            self._setup.coverage.save()
