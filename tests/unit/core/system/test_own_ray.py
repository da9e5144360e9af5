"""The settings of a Ray that raylaunch starts, as Ray reads them."""

from __future__ import annotations

import os
import subprocess
import sys

import pytest

from raylaunch._internal.core.system import own_ray

RETRIES = """
import ray
print(ray._config.raylet_client_connect_timeout_milliseconds(), ray._config.raylet_client_num_connect_attempts())
"""


@pytest.mark.matrix
def test_a_raylet_that_connects_too_early_tries_again_soon_and_for_as_long_as_by_default():
    output = subprocess.check_output([sys.executable, "-c", RETRIES], env={**os.environ, **own_ray.VARIABLES})
    pause_milliseconds, attempts = map(int, output.split())
    assert pause_milliseconds <= 100
    assert pause_milliseconds * attempts >= 10_000
