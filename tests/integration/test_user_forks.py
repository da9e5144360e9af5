"""A fork of a rank or of the driver has the program's own signal handlers, and leaves Ray's objects alone."""

from __future__ import annotations

import os
import subprocess
import sys

import pytest

from tests.helpers.harness import LONGEST
from tests.integration.programs import forking


@pytest.mark.parametrize(
    "launcher", ["function", pytest.param("trainer", marks=[pytest.mark.frameworks, pytest.mark.nightly])]
)
def test_forks_behave_as_without_raylaunch(one_node, tmp_path, launcher):
    environ = {**os.environ, "HOME": str(tmp_path)}  # Ray Train stores its results there.
    subprocess.run([sys.executable, forking.__file__, launcher], env=environ, check=True, timeout=LONGEST)
