"""On macOS and Windows, raylaunch can be imported, and each way to start a run is refused with one sentence."""

from __future__ import annotations

import subprocess
import sys

import pytest

#: Removes what Windows lacks. The standard library's modules are imported first, because they would look for Windows.
IMITATION = """
import asyncio, ctypes, multiprocessing.connection, os, runpy, shutil, signal, subprocess, sys, tempfile, uuid

sys.platform = "win32"
sys.modules.update(dict.fromkeys(["fcntl", "grp", "pty", "pwd", "resource", "termios", "tty"]))
for name in set(signal.Signals.__members__) - {"SIGABRT", "SIGFPE", "SIGILL", "SIGINT", "SIGSEGV", "SIGTERM"}:
    delattr(signal, name)
for name in ("fork", "register_at_fork", "sched_getaffinity", "getuid", "geteuid", "killpg", "O_NOFOLLOW", "sysconf"):
    delattr(os, name)
"""


def error_lines(program: str, *, before: str = "") -> list[str]:
    command = [sys.executable, "-c", before + IMITATION + program]
    done = subprocess.run(command, capture_output=True, text=True, check=False)
    assert done.returncode == 1, done.stderr
    return done.stderr.splitlines()


@pytest.mark.parametrize(
    "program",
    [
        "import raylaunch; raylaunch.run(print, num_workers=1)",
        "import raylaunch; raylaunch.ElasticLauncher('cpu').freeze()(print)",
        "from raylaunch.testing import LocalCluster; LocalCluster()",
        "from raylaunch.testing import check_resume; check_resume(print)",
    ],
)
def test_a_function_is_refused(program):
    assert "ConfigError: raylaunch runs only on Linux" in error_lines(program)[-1]


def test_elastic_launch_is_refused():
    program = "from raylaunch.torchrun import *; elastic_launch(LaunchConfig(1, 1, 1), print)()"
    lines = error_lines(program, before="import psutil, torch.distributed.launcher.api")
    assert "ConfigError: raylaunch runs only on Linux" in lines[-1]


@pytest.mark.parametrize("module", ["raylaunch", "raylaunch.launch"])
def test_a_command_is_refused(module):
    (line,) = error_lines(f"sys.argv += ['run', 'train.py']; runpy.run_module({module!r}, run_name='__main__')")
    assert "only on Linux" in line
