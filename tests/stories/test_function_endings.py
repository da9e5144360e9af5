"""The values, errors and endings of functions. All runs share a launcher of forks or a launcher of one actor."""

from __future__ import annotations

import atexit
import contextlib
import os
import pickle
import re
import signal
import socket
import time
from pathlib import Path

import pytest
import torch
import torch.distributed as dist
from endings import ENDINGS, DataError, is_last_rank, total
from harness import nothing_is_left

import raylaunch
from raylaunch import EndKind, RunFailedError

NOBODY = 65534


@pytest.fixture(scope="module")
def logs(one_node, tmp_path_factory):
    """The folder of the launchers' logs. Nothing may be left when both launchers have ended."""
    folder = tmp_path_factory.mktemp("runs")
    yield folder
    nothing_is_left(folder)


@pytest.fixture(scope="module")
def forks(logs):
    """A launcher of two forked ranks."""
    with raylaunch.Launcher(num_workers=2, log_dir=str(logs), isolation="process") as launcher:
        yield launcher


@pytest.fixture(scope="module")
def actor(logs):
    """A launcher of a single actor, because each actor of each run has to import torch."""
    with raylaunch.Launcher(num_workers=1, log_dir=str(logs)) as launcher:
        yield launcher


@pytest.fixture(params=["forks", "actor"])
def launcher(request):
    """Each of the two launchers."""
    return request.getfixturevalue(request.param)


def error_of(launcher, train_fn, *, max_restarts=0, **options):
    """Run a function that must fail, and return the run's error."""
    with pytest.raises(RunFailedError) as failed:
        launcher.run(train_fn, max_restarts=max_restarts, **options)
    return failed.value


def test_values_and_context_belong_to_each_rank(forks):
    def train(greeting, *, name):
        context = raylaunch.get_context()
        assert context.is_current()
        return greeting + name, total(), context, os.getpid(), torch.ones(3)

    result = forks.run(train, args=("hello ",), kwargs={"name": "you"})
    for rank, (text, ranks, context, pid, tensor) in enumerate(result):
        assert (text, ranks, tensor.tolist()) == ("hello you", len(result), [1.0] * 3)
        assert (context.rank, context.world_size) == (rank, len(result))
        assert (context.run_id, context.generation) == (result.run_id, result.generation)
        assert (context.device, context.max_restarts) == ("cpu", 3)
        assert pid != os.getpid()


@pytest.mark.skipif(os.getuid() != 0, reason="becomes another user")
def test_other_users_cannot_interfere(forks):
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

    assert list(forks.run(train)) == [b"tried"] * 2


def test_a_generator_is_refused_as_a_value(actor):
    """Ray would treat a generator as a stream of values."""
    error = error_of(actor, lambda: (number for number in range(3)), max_restarts=3)
    assert error.root_cause.ending.kind is EndKind.CANNOT_WORK
    assert "return value" in str(error)


#: Ray has its own handlers for these endings, and doesn't report how an actor has died.
ENDINGS_OF_ACTORS = ("sys.exit", "SIGTERM", "watchdog")


@pytest.mark.parametrize(
    ("launcher", "name"),
    [("forks", name) for name in ENDINGS] + [("actor", name) for name in ENDINGS_OF_ACTORS],
    indirect=["launcher"],
)
def test_endings_are_reported_exactly(launcher, name):
    end, description = ENDINGS[name]

    def train():
        total()
        if is_last_rank():
            end()
        total()

    assert error_of(launcher, train).root_cause.ending.describe().startswith(description)


def test_an_exit_handler_can_fail_the_run(launcher):
    def train():
        if is_last_rank():
            atexit.register(os._exit, 5)

    assert error_of(launcher, train).root_cause.ending.exit_code == 5


def test_a_failed_runs_error_is_the_users_own(forks, one_node, logs):
    def read_prices():
        total()
        if is_last_rank():
            raise DataError("prices", column="euros")
        total()

    error = error_of(forks, read_prices, max_restarts=5, no_retry=(ValueError,))
    cause = error.root_cause
    assert isinstance(error.__cause__, DataError)
    assert error.column == error.__cause__.column == "euros"
    assert cause.ending.message == "no euros in prices"
    assert cause.node == one_node.nodes[0].node_id
    assert "no_retry" in str(error)
    assert "in read_prices" in str(error)
    assert "raylaunch/core/rank" not in str(error)  # The traceback begins with the user's code.
    assert pickle.loads(pickle.dumps(error)).root_cause == cause
    stderr = Path(logs, error.run_id, f"generation_{cause.generation}", str(cause.rank), "stderr.log")
    assert "DataError: no euros in prices" in stderr.read_text()


def test_a_peers_consequence_is_never_fatal(forks):
    """Rank 0 gets a RuntimeError from its all-reduce."""

    def train():
        total()
        if is_last_rank() and raylaunch.get_context().restart_count == 0:
            os.kill(os.getpid(), signal.SIGKILL)
        total()

    (recovery,) = forks.run(train, no_retry=(RuntimeError,)).recoveries
    assert re.search("rank 1.*SIGKILL", recovery.cause)


def test_an_early_return_is_named_as_the_cause(forks):
    def train():
        if is_last_rank():
            dist.barrier()

    error = error_of(forks, train)
    assert re.search("rank 0.*returned", str(error))
    assert error.root_cause.rank == 1


@pytest.mark.parametrize(("raises", "kind"), [(True, EndKind.RAISED), (False, EndKind.LEFT)])
def test_a_rank_that_left_is_the_cause(forks, raises, kind):
    """Rank 1 destroys the group as scripts do at their end, and then takes some time, as for an upload of logs."""

    def train():
        total()
        if is_last_rank():
            try:
                if raises:
                    raise ValueError("no such column")
            finally:
                dist.destroy_process_group()
                time.sleep(600)
        total()

    cause = error_of(forks, train).root_cause
    assert (cause.rank, cause.ending.kind) == (1, kind)
