"""A pytest plugin that fails the session if it has imported torch or Ray. test_imports.py loads it."""

from __future__ import annotations

import sys

import pytest


def pytest_sessionfinish() -> None:
    imported = [name for name in ("torch", "ray") if name in sys.modules]
    if imported:
        pytest.exit(
            f"these tests have imported {' and '.join(imported)}, which takes seconds. "
            "Set PYTHONPROFILEIMPORTTIME=1 and pass -s to see which module is responsible.",
            returncode=pytest.ExitCode.TESTS_FAILED,
        )
