"""Only a test and its subprocesses can use the test's `LocalCluster`."""

from __future__ import annotations

import os
import subprocess
import sys

import psutil
import pytest

import raylaunch
from raylaunch._internal.core.node.processes import find_marked
from tests.helpers.harness import LONGEST, NO_GROUP

LISTS_NODES = "import sys, ray; ray._raylet.GcsClient(address=sys.argv[1]).get_all_node_info(timeout=10)"
RUNS_A_TASK = "import ray; ray.init(); assert ray.get(ray.remote(lambda: 7).remote()) == 7; print(len(ray.nodes()))"


def python(*arguments, environment):
    return subprocess.run(
        [sys.executable, *arguments], env=environment, capture_output=True, text=True, timeout=LONGEST
    )


def without_rays_variables():
    return {name: value for name, value in os.environ.items() if not name.startswith(("RAY_AUTH", "RAY_ENABLE"))}


def listening_addresses(marker):
    processes = [psutil.Process(process.pid) for process in find_marked(marker) if process.pid != os.getpid()]
    connections = [item for item in psutil.net_connections("tcp") if item.pid in {one.pid for one in processes}]
    return {item.laddr.ip.removeprefix("::ffff:") for item in connections if item.status == psutil.CONN_LISTEN}


def test_the_cluster_is_on_loopback_and_refuses_a_stranger(two_nodes):
    run = raylaunch.run(listening_addresses, args=(two_nodes._marker,), spares=0, **NO_GROUP)
    assert run[0] == {"127.0.0.1"}

    environment = without_rays_variables() | {"RAY_py_gcs_connect_timeout_s": "3"}
    stranger = python("-c", LISTS_NODES, two_nodes.address, environment=environment)
    assert stranger.returncode != 0
    assert "token" in stranger.stderr.lower()


def test_a_subprocess_connects_even_with_another_home(two_nodes, tmp_path):
    child = python("-c", RUNS_A_TASK, environment={**os.environ, "HOME": str(tmp_path)})
    assert child.stdout.split() == ["2"], child.stderr


@pytest.mark.nightly
def test_a_command_in_another_terminal_finds_the_token(two_nodes, start, gate):
    from tests.integration.programs.steps import wait_for_file

    run = start(wait_for_file, args=(gate("enough"),), **NO_GROUP)
    run.running()
    command = python("-m", "raylaunch", "status", run.id, environment=without_rays_variables())
    gate("enough").touch()
    assert run.id in command.stdout, command.stderr


@pytest.mark.nightly
def test_disconnecting_restores_the_users_own_settings():
    program = """
import os
from raylaunch.testing import LocalCluster

def rays_variables():
    return {name: value for name, value in os.environ.items() if name.startswith(("RAY_AUTH", "RAY_ENABLE", "RAY_ADD"))}

before = rays_variables()
with LocalCluster():
    assert os.environ["RAY_AUTH_TOKEN"] != before["RAY_AUTH_TOKEN"]
assert rays_variables() == before
"""
    child = python("-c", program, environment=without_rays_variables() | {"RAY_AUTH_TOKEN": "of another cluster"})
    assert child.returncode == 0, child.stderr
