"""Real ranks over loopback, which the tests of this folder share."""

from __future__ import annotations

import functools
import json
import os
import subprocess
import sys
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import pytest


@pytest.fixture(scope="session")
def play() -> Iterator[Callable[[str], list[Any]]]:
    """Run a scenario of gang.py once. Return the result of each rank, or None for a rank that was killed."""
    # torch reads TORCH_CPP_LOG_LEVEL when it is loaded.
    environment = {**os.environ, "TORCH_CPP_LOG_LEVEL": "FATAL", "OMP_NUM_THREADS": "1"}
    script = Path(__file__).with_name("gang.py")
    with subprocess.Popen(
        [sys.executable, str(script)], stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True, env=environment
    ) as gang:
        assert gang.stdin is not None
        assert gang.stdout is not None

        @functools.cache
        def scenario(name: str) -> list[Any]:
            gang.stdin.write(name + "\n")
            gang.stdin.flush()
            results = json.loads(gang.stdout.readline())
            for result in results:
                assert result is None or "broken" not in result, result["broken"]
            return results

        yield scenario
        gang.stdin.close()
