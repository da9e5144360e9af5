"""A driver's later runs are refused only for certain mistakes. test_changed_objects.py has the rule's cases."""

from __future__ import annotations

import os
import subprocess
import sys

import pytest

from tests.helpers.harness import LONGEST

SETTINGS = """
record = {"rate": 0.5}

def train(fails):
    assert not fails
    return record["rate"]
"""
DRIVER = """
import raylaunch, settings

def outcome(fails=False):
    options = {"num_workers": 1, "spares": 0, "max_restarts": 0, "backend": None, "preload": None}
    try:
        return raylaunch.run(settings.train, args=(fails,), **options)[0]
    except raylaunch.RunFailedError as error:
        return "refused" if "is refused" in str(error) else "failed"

settings.record["runs"] = 0
assert [outcome(), outcome()] == ["refused", "refused"]
del settings.record["runs"]
assert outcome(fails=True) == "failed"
settings.record["runs"] = 1
assert outcome() == 0.5
settings.record["rate"] = 0.25
assert outcome() == "refused"
"""


@pytest.mark.nightly
def test_a_failed_run_counts_as_the_first_run_but_a_refused_run_does_not(tmp_path):
    (tmp_path / "settings.py").write_text(SETTINGS)
    (tmp_path / "driver.py").write_text(DRIVER)
    environment = {**os.environ, "RAY_ADDRESS": "local"}
    subprocess.run([sys.executable, "driver.py"], cwd=tmp_path, env=environment, check=True, timeout=3 * LONGEST)
