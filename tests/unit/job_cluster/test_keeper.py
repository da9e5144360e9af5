"""The keeper without Ray. Whole jobs and pytest's sessions test the keeper on real clusters."""

from __future__ import annotations

import os
import signal
import subprocess
import sys

import pytest

from raylaunch._internal.job_cluster.keeper import KILL_TIMEOUT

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
