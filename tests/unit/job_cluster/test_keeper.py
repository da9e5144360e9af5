"""The keeper without Ray. Whole jobs and pytest's sessions test the keeper on real clusters."""

from __future__ import annotations

import os
import signal
import subprocess
import sys

import pytest

from raylaunch._internal.core.protocol.rank_command import NODE_COMMAND_FILE
from raylaunch._internal.job_cluster.keeper import KILL_TIMEOUT
from tests.helpers.harness import eventually

OWNER = """
import os, sys
from raylaunch._internal.core.system.procfs import own_process
from raylaunch._internal.job_cluster.keeper import Keeper, KeeperSettings

settings = KeeperSettings(owner=own_process(), marker=("MARK", sys.argv[1]))
keeper = Keeper(settings, log_directory=sys.argv[1], environ=os.environ)
if os.fork() == 0:
    sys.stdin.read()
    os._exit(0)
"""


@pytest.mark.slow
@pytest.mark.parametrize("ending", ["keeper.close()", "os.kill(os.getpid(), 9)"])
def test_a_fork_of_the_owner_does_not_keep_the_processes_alive(tmp_path, ending):
    with (
        subprocess.Popen(["cat"], stdin=subprocess.PIPE, env={**os.environ, "MARK": str(tmp_path)}) as marked,
        subprocess.Popen([sys.executable, "-c", OWNER + ending, tmp_path], stdin=subprocess.PIPE),
    ):
        assert marked.wait(KILL_TIMEOUT) == -signal.SIGKILL


LAUNCHER = """
import os, signal, sys, types
from raylaunch._internal.job_cluster import ray_node

ray_node._make_directory = lambda head_directory: sys.argv[1]
ray_node._RAY_COMMAND = ("sh", "-c", "exec sleep 600")
job = types.SimpleNamespace(rank_command=["--api-key", "hunter22"], min_cpus=1, node_rank=None, forkserver_config=None)
with ray_node.ray_node(job, [], print) as node:
    sys.stdin.read()
    exec(sys.argv[2])
"""
ENDINGS = {
    "success": ("pass", 0),
    "failure": ("raise ConnectionError", 1),
    "SIGTERM": ("os.kill(os.getpid(), signal.SIGTERM)", -signal.SIGTERM),
    "SIGKILL": ("os.kill(os.getpid(), signal.SIGKILL)", -signal.SIGKILL),
    "killed keeper": ("signal.pidfd_send_signal(node._keeper.fileno(), signal.SIGKILL)", 0),
}


@pytest.mark.slow
@pytest.mark.parametrize(("ending", "exit_code"), ENDINGS.values(), ids=ENDINGS)
def test_the_ranks_command_does_not_outlast_its_launcher(tmp_path, ending, exit_code):
    command_file = tmp_path / NODE_COMMAND_FILE
    with subprocess.Popen([sys.executable, "-c", LAUNCHER, tmp_path, ending], stdin=subprocess.PIPE) as launcher:
        eventually(lambda: command_file.exists() and b"hunter22" in command_file.read_bytes(), "the file is written")
    assert launcher.returncode == exit_code
    eventually(lambda: not command_file.exists(), "the file is removed")
    assert [file.name for file in tmp_path.iterdir()] == ["keeper.log"]
