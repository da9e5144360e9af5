"""The pins of constraints.txt can be installed with the oldest and the newest Python that the project supports.

uv resolves for a Python that isn't installed, whereas pip evaluates markers only for its own interpreter.
"""

from __future__ import annotations

import subprocess
import sys

import pytest

from tests.matrix import PYTHONS, ROOT

#: The extras of `make demo` and `make test`.
FIRST_COMMANDS = ("examples", "report", "test", "dev")
#: The extras of `make test-frameworks` and `make bench`. Resolving them takes minutes, because uv builds DeepSpeed.
LIBRARIES = ("test-frameworks", "bench")


@pytest.mark.parametrize("python", [PYTHONS[0], PYTHONS[-1]])
@pytest.mark.parametrize(
    "extras",
    [
        pytest.param(FIRST_COMMANDS, id="first commands"),
        pytest.param(FIRST_COMMANDS + LIBRARIES, id="libraries", marks=pytest.mark.nightly),
    ],
)
def test_the_pins_resolve(python, extras):
    command = [sys.executable, "-m", "uv", "pip", "compile", "pyproject.toml", "--constraints=constraints.txt"]
    command += [f"--python-version={python}", *(f"--extra={extra}" for extra in extras)]
    process = subprocess.run(command, cwd=ROOT, capture_output=True, text=True, check=False)
    assert process.returncode == 0, process.stderr
