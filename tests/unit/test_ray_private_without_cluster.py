"""The uses of Ray's private API that need no cluster. The others are in integration/test_ray_private.py."""

from __future__ import annotations

import io
import subprocess
import sys

import pytest
import ray

from raylaunch._internal.private_apis import ray_private

pytestmark = pytest.mark.matrix


def test_rays_messages_can_be_switched_off():
    notice = {"ip": "10.0.0.1", "pid": "raylet", "lines": ["a worker died"]}
    shown = io.StringIO()
    with ray_private.suppress_worker_death_messages():
        ray._private.worker.print_worker_logs(notice, shown)
    assert shown.getvalue() == ""
    ray._private.worker.print_worker_logs(notice, shown)
    assert "a worker died" in shown.getvalue()


def test_the_token_mode_can_be_changed():
    program = """
import os
from ray._private.authentication.authentication_utils import get_authentication_mode, get_authentication_mode_name
from raylaunch._internal.private_apis import ray_private
for mode in ("token", "disabled"):
    ray_private.set_auth_mode(mode)
    assert get_authentication_mode_name(get_authentication_mode()) == mode
    assert ray_private.token_required() == (mode == "token")
ray_private.set_auth_mode(None)
assert "RAY_AUTH_MODE" not in os.environ
"""
    subprocess.run([sys.executable, "-c", program], check=True)


def test_a_release_that_has_moved_the_class_of_shards_causes_only_a_warning(monkeypatch, caplog):
    monkeypatch.setitem(sys.modules, "ray.data._internal.iterator.stream_split_iterator", None)
    ray_private.stop_reading([])
    assert "can't stop Ray Data gracefully" in caplog.text
