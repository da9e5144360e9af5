"""The core alone fulfills the specification: it runs without the plugins, State and the integrations."""

from __future__ import annotations

import os
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

import raylaunch

pytestmark = pytest.mark.nightly

DRIVER = Path(__file__).parent.joinpath("programs", "without_plugins.py")


def test_the_core_trains_survives_a_killed_rank_and_a_lost_node_and_grows(tmp_path):
    package = tmp_path / "raylaunch"
    shutil.copytree(Path(raylaunch.__file__).parent, package)
    shutil.rmtree(package / "_internal" / "plugins")
    (package / "_internal" / "plugins.py").write_text("PLUGINS = ()\n")
    for name in ("state", "integrations"):
        shutil.rmtree(package / name)
        # Without this file, an editable installation could still find the original package.
        (package / f"{name}.py").write_text("raise ImportError('the launcher must not import this package')\n")

    # All processes of the cluster inherit this path, so an import of a removed package would fail in any of them.
    environment = {**os.environ, "PYTHONPATH": str(tmp_path)}
    driver = subprocess.run(
        [sys.executable, DRIVER], cwd=tmp_path, env=environment, capture_output=True, text=True, check=False
    )

    assert driver.returncode == 0, driver.stdout + driver.stderr
