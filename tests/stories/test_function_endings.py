"""The values, errors and endings of functions, in actors and in forks. Each kind has one launcher for all runs."""

from __future__ import annotations

import atexit
import contextlib
import os
import signal
import socket
import sys
from pathlib import Path

import pytest
import torch
import torch.distributed as dist
from harness import nothing_is_left

import raylaunch
from raylaunch import RunFailedError

NOBODY = 65534


@pytest.fixture(scope="module")
def logs(tmp_path_factory):
    """The folder of the launcher's logs."""
    return tmp_path_factory.mktemp("runs")


@pytest.fixture(scope="module", params=["actor", "process"])
def launcher(request, one_node, logs):
    """A launcher of two ranks."""
    with raylaunch.Launcher(num_workers=2, log_dir=str(logs), isolation=request.param) as launcher:
        yield launcher
    nothing_is_left(logs)


def total() -> int:
    """Return the number of ranks, by an all-reduce."""
    ones = torch.ones(1)
    dist.all_reduce(ones)
    return int(ones.item())


def test_values_and_context_belong_to_each_rank(launcher):
    def train(greeting, *, name):
        context = raylaunch.get_context()
        assert context.is_current()
        return greeting + name, total(), context, os.getpid(), torch.ones(3)

    result = launcher.run(train, args=("hello ",), kwargs={"name": "you"})
    for rank, (text, ranks, context, pid, tensor) in enumerate(result):
        assert (text, ranks, tensor.tolist()) == ("hello you", 2, [1.0] * 3)
        assert (context.rank, context.world_size) == (rank, 2)
        assert (context.run_id, context.generation) == (result.run_id, result.generation)
        assert (context.device, context.max_restarts) == ("cpu", 3)
        assert pid != os.getpid()


@pytest.mark.skipif(os.getuid() != 0, reason="becomes another user")
def test_other_users_cannot_interfere(launcher):
    def train():
        folder = os.environ["RAYLAUNCH_AGENT"]
        attempts = {
            "look": lambda: os.listdir(folder),
            "write": lambda: open(f"{folder}/call.pickle", "w"),
            "rename": lambda: os.rename(folder, f"{folder}-mine"),
            "ask": lambda: socket.socket(socket.AF_UNIX).connect(f"{folder}/agent.sock"),
            "fork": lambda: socket.socket(socket.AF_UNIX).connect(f"{folder}/forkserver.sock"),
        }
        reader, writer = os.pipe()
        if not os.fork():
            os.setgroups([])
            os.setresgid(NOBODY, NOBODY, NOBODY)
            os.setresuid(NOBODY, NOBODY, NOBODY)
            for name, attempt in attempts.items():
                with contextlib.suppress(PermissionError):
                    attempt()
                    os.write(writer, f"{name} ".encode())
            os.write(writer, b"tried")
            os._exit(0)
        os.wait()
        return os.read(reader, 1000)

    assert list(launcher.run(train)) == [b"tried"] * 2


@pytest.mark.parametrize(
    ("end", "code", "number"),
    [
        (lambda: sys.exit(7), 7, None),
        pytest.param(lambda: os._exit(9), 9, None, marks=pytest.mark.slow),
        pytest.param(lambda: os._exit(0), 0, None, marks=pytest.mark.slow),
        pytest.param(lambda: os.kill(os.getpid(), signal.SIGTERM), None, signal.SIGTERM, marks=pytest.mark.slow),
        pytest.param(lambda: os.abort(), None, signal.SIGABRT, marks=pytest.mark.slow),
        pytest.param(lambda: atexit.register(os._exit, 5), 5, None, marks=pytest.mark.slow),
    ],
    ids=["exit", "os._exit", "os._exit 0", "SIGTERM", "abort", "at exit"],
)
def test_endings_are_reported_exactly(launcher, end, code, number):
    def train():
        if dist.get_rank() == 1:
            end()
            return
        if code != 5:  # exit handlers run after a rank has left the group, so its peer could fail first
            total()

    with pytest.raises(RunFailedError) as failed:
        launcher.run(train, max_restarts=0)
    cause = failed.value.root_cause
    assert (cause.rank, cause.ending.exit_code, cause.ending.signal) == (1, code, number)


def test_an_exception_begins_with_the_users_code(launcher, logs):
    class DataError(Exception):
        def __init__(self, table, column):
            super().__init__(f"no {column} in {table}")
            self.column = column

    def train():
        total()
        if dist.get_rank() == 1:
            raise DataError("prices", "euros")
        total()

    with pytest.raises(RunFailedError) as failed:
        launcher.run(train, no_retry=(DataError,))
    error = failed.value
    assert error.root_cause.rank == 1
    assert error.root_cause.ending.message == "no euros in prices"
    assert error.__cause__.column == "euros"
    assert "function_rank" not in error.root_cause.ending.traceback
    stderr = Path(logs, error.run_id, f"generation_{error.root_cause.generation}", "1", "stderr.log").read_text()
    assert "DataError: no euros in prices" in stderr
