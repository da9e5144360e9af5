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


def test_rays_files_are_below_a_private_directory(monkeypatch, tmp_path):
    monkeypatch.setenv("RAY_TMPDIR", str(tmp_path))
    tmp_path.chmod(0o700)
    assert own_ray.make_temp_dir() == f"{tmp_path}/ray"

    tmp_path.chmod(0o1777)
    own_directory = tmp_path / f"ray-{os.geteuid()}"
    assert own_ray.make_temp_dir() == f"{own_directory}/ray"
    assert own_directory.stat().st_mode & 0o777 == 0o700

    own_directory.chmod(0o755)
    with pytest.raises(PermissionError, match="only user"):
        own_ray.make_temp_dir()


def test_a_tmpdir_without_room_for_the_users_directory_is_ignored(monkeypatch):
    monkeypatch.delenv("RAY_TMPDIR", raising=False)
    monkeypatch.setenv("TMPDIR", "/scratch")
    assert own_ray.user_root() == f"/scratch/ray-{os.geteuid()}"
    monkeypatch.setenv("TMPDIR", "/".ljust(own_ray.MAX_TEMP_ROOT_LENGTH, "x"))
    assert own_ray.user_root() == f"/tmp/ray-{os.geteuid()}"
