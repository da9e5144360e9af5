"""On macOS and Windows, raylaunch can be imported, and each way to start a run is refused with one sentence."""

from __future__ import annotations

import subprocess
import sys

import pytest

#: Removes what Windows lacks. The standard library's modules are imported first, because they would look for Windows.
#: `sysconfig` loads its data at the first use, from a module whose name contains `sys.platform` in most builds.
IMITATION = """
import asyncio, ctypes, multiprocessing.connection, os, runpy, shutil, signal, subprocess, sys, sysconfig, tempfile
import uuid

sysconfig.get_config_vars()
sys.platform = "win32"
sys.modules.update(dict.fromkeys(["fcntl", "grp", "pty", "pwd", "resource", "termios", "tty"]))
for name in set(signal.Signals.__members__) - {"SIGABRT", "SIGFPE", "SIGILL", "SIGINT", "SIGSEGV", "SIGTERM"}:
    delattr(signal, name)
for name in ("fork", "register_at_fork", "sched_getaffinity", "getuid", "geteuid", "killpg", "O_NOFOLLOW", "sysconf"):
    delattr(os, name)
"""
#: Removes what macOS lacks. The libraries are imported first, because they would load their extensions for macOS.
MAC = """
import os, runpy, select, signal, socket, sys, sysconfig, time
import psutil, ray, torch.distributed.launcher.api

sysconfig.get_config_vars()
sys.platform = "darwin"
del os.sched_getaffinity, os.sched_setaffinity, os.pipe2, os.O_PATH, os.O_TMPFILE, os.posix_fallocate
del signal.SIGRTMIN, signal.SIGRTMAX, select.epoll, socket.SO_PEERCRED, time.CLOCK_BOOTTIME
# conda-forge's Python lacks these functions on Linux too.
vars(os).pop("memfd_create", None)
vars(signal).pop("pidfd_send_signal", None)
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
        "import raylaunch; raylaunch.elastic.ElasticLauncher('cpu').freeze()(print)",
        "from raylaunch.testing import LocalCluster; LocalCluster()",
        "from raylaunch.testing import check_resume; check_resume(print)",
    ],
)
def test_a_function_is_refused(program):
    assert "ConfigError: raylaunch runs only on Linux" in error_lines(program)[-1]


@pytest.mark.slow
def test_elastic_launch_is_refused():
    program = "from raylaunch.torchrun import *; elastic_launch(LaunchConfig(1, 1, 1), print)()"
    lines = error_lines(program, before="import psutil, torch.distributed.launcher.api")
    assert "ConfigError: raylaunch runs only on Linux" in lines[-1]


@pytest.mark.parametrize("module", ["raylaunch", "raylaunch.launch"])
def test_a_command_is_refused(module):
    (line,) = error_lines(f"sys.argv += ['run', 'train.py']; runpy.run_module({module!r}, run_name='__main__')")
    assert "only on Linux" in line


@pytest.mark.slow
@pytest.mark.parametrize(
    ("command", "expected"),
    [
        ("raylaunch --help", "doctor"),
        ("raylaunch --version", "raylaunch "),
        ("raylaunch status -h", "--json"),
        ("raylaunch run --help", "--nproc-per-node"),
        ("raylaunch run --help-all", "--rdzv-conf"),
        ("raylaunch wrap --help", "accelerate launch"),
        ("raylaunch cluster --help", "--rdzv-endpoint"),
        ("raylaunch.launch --help", "--nproc-per-node"),
    ],
)
def test_the_help_works(command, expected):
    module, *arguments = command.split()
    program = f"sys.argv += {arguments}; runpy.run_module({module!r}, run_name='__main__')"
    assert expected in subprocess.check_output([sys.executable, "-c", IMITATION + program], text=True)


@pytest.mark.parametrize("command", ["run train.py --help", "wrap -- accelerate --help", "cluster python -h", "doctor"])
def test_a_programs_own_help_is_refused(command):
    (line,) = error_lines(f"sys.argv += {command.split()}; runpy.run_module('raylaunch', run_name='__main__')")
    assert "only on Linux" in line


def error_on_a_mac(program: str, *, before: str = "") -> str:
    done = subprocess.run([sys.executable, "-c", before + MAC + program], capture_output=True, text=True, check=False)
    return done.stderr.splitlines()[-1]


@pytest.mark.slow
def test_a_library_is_refused_on_a_mac():
    program = "from raylaunch import State, _client, distutils; _client.connect(num_workers=2)"
    assert "ConfigError: raylaunch runs only on Linux" in error_on_a_mac(program)


@pytest.mark.frameworks
def test_torch_trainer_is_refused_on_a_mac():
    program = "from raylaunch.train import TorchTrainer; TorchTrainer(lambda: None).fit()"
    error = error_on_a_mac(program, before="import ray.data, ray.train.torch")
    assert "ConfigError: raylaunch runs only on Linux" in error
