"""The errors and endings of functions. For their values, see test_isolation.py."""

from __future__ import annotations

import atexit
import functools
import os
import pickle
import re
import socket
import threading
import time
from pathlib import Path

import pytest

import raylaunch
from raylaunch import EndKind, RunFailedError
from tests.helpers.harness import light_forks, nothing_is_left
from tests.integration.programs.endings import ENDINGS, DataError, is_last_rank, total


@pytest.fixture
def logs(one_node, tmp_path):
    """The folder of the runs' logs. Nothing of the runs may be left after the test."""
    yield tmp_path / "runs"
    nothing_is_left(tmp_path / "runs")


@pytest.fixture
def forks(logs):
    """Run a function on two forked ranks."""
    return functools.partial(raylaunch.run, num_workers=2, spares=0, log_dir=logs, **light_forks())


@pytest.fixture
def actors(logs):
    """Run a function on two ranks, with the default options."""
    return functools.partial(raylaunch.run, num_workers=2, log_dir=logs)


def error_of(run, train_fn, *, max_restarts=0, **options):
    """Run a function that must fail, and return the run's error."""
    with pytest.raises(RunFailedError) as failed:
        run(train_fn, max_restarts=max_restarts, **options)
    return failed.value


@pytest.mark.nightly
def test_a_generator_is_refused_as_a_value(actors):
    """Ray would treat a generator as a stream of values."""
    error = error_of(actors, lambda: (number for number in range(3)), max_restarts=3, backend=None, preload=None)
    assert error.root_cause.ending.kind is EndKind.CANNOT_WORK
    assert "return value" in str(error)


#: These endings affect Ray's handlers and threads in an actor, and Ray doesn't report how an actor has died.
ENDINGS_OF_ACTORS = ("SIGTERM", "watchdog", "left", "exit handler")


@pytest.mark.parametrize(
    ("workers", "names"),
    [("actors", ENDINGS_OF_ACTORS), pytest.param("forks", tuple(ENDINGS), marks=pytest.mark.nightly)],
)
def test_endings_are_reported_exactly(one_node, request, workers, names):
    """Each generation ends in another way. A peer's RuntimeError is a consequence, so `no_restart_on` ignores it."""
    endings = [ENDINGS[name] for name in names]

    def train():
        context = raylaunch.get_context()
        context.progress(context.generation)
        total()
        if is_last_rank() and context.restart_count < len(endings):
            end, _ = endings[context.restart_count]
            end()
        total()
        del os.environ["CUDA_VISIBLE_DEVICES"]  # The context must not depend on this variable.
        return raylaunch.get_context().world_size

    run = request.getfixturevalue(workers)
    result = run(train, max_restarts=-1, no_restart_on=(RuntimeError,))
    assert list(result) == [result.world_size] * result.world_size
    for recovery, (_, description) in zip(result.recoveries, endings, strict=True):
        assert re.match(f"rank {result.world_size - 1}.*{re.escape(description)}", recovery.cause)


@pytest.mark.nightly
def test_a_failed_runs_error_is_the_users_own(forks, one_node, logs):
    def read_prices():
        total()
        if is_last_rank():
            raise DataError("prices", column="euros")
        total()

    error = error_of(forks, read_prices, max_restarts=5, no_restart_on=(ValueError,))
    cause = error.root_cause
    assert isinstance(error.__cause__, DataError)
    assert error.column == error.__cause__.column == "euros"
    assert cause.ending.message == "no euros in prices"
    assert cause.node_id == one_node.nodes[0].node_id
    assert cause.hostname == socket.gethostname()
    assert "no_restart_on" in str(error)
    assert "in read_prices" in str(error)
    assert f"{Path(raylaunch.__file__).parent}/" not in str(error)  # The traceback begins with the user's code.
    assert pickle.loads(pickle.dumps(error)).root_cause == cause
    stderr = Path(logs, error.run_id, "latest", f"generation_{cause.generation}", str(cause.rank), "stderr.log")
    assert "DataError: no euros in prices" in stderr.read_text()


#: The script calls `run` in an event loop, as a notebook does.
UNCAUGHT = """
import asyncio, sys
import raylaunch

def read_prices():
    try:
        {}["euros"]
    except KeyError as error:
        raise ValueError("no such " + "column") from error

options = dict(backend=None, isolation="process", preload=["torch.distributed"], spares=0, log_dir=sys.argv[1])

async def cell():
    raylaunch.run(read_prices, num_workers=2, max_restarts=1, **options)

asyncio.run(cell())
"""


@pytest.mark.nightly
def test_an_uncaught_error_shows_the_ranks_traceback_once(one_node, python, logs):
    _, errors = python(UNCAUGHT, str(logs), RAY_ADDRESS=one_node.address).communicate()
    assert errors.count("KeyError: 'euros'") == 1, errors
    assert errors.count("is used up") == 1, errors
    lines = errors.splitlines()
    assert "no such column" in "".join(lines[-10:])
    assert "line 9, in read_prices" in "".join(lines[-10:])
    assert sum("no such column" in line and "re-forming" not in line for line in lines) == 2, errors


@pytest.mark.nightly
@pytest.mark.parametrize("isolation", ["actor", "process"])
def test_a_debugger_without_a_terminal_is_explained(actors, forks, isolation):
    run = actors if isolation == "actor" else forks
    error = error_of(run, lambda: breakpoint() or time.sleep(0), max_restarts=5)  # noqa: T100
    assert "terminal" in error.message
    assert error.root_cause.generation == 1


@pytest.mark.nightly
def test_by_default_a_bug_ends_the_run_at_once(forks):
    with pytest.raises(ZeroDivisionError) as failed:
        forks(lambda: 1 / 0, backend=None)
    assert failed.value.root_cause.generation == 1


@pytest.mark.parametrize("workers", ["actors", pytest.param("forks", marks=pytest.mark.nightly)])
def test_a_function_can_join_all_threads(one_node, request, workers):
    def train():
        total()
        for thread in set(threading.enumerate()) - {threading.current_thread()}:
            thread.join(20)
        return [thread.name for thread in threading.enumerate()]

    assert list(request.getfixturevalue(workers)(train)) == [["MainThread"]] * 2


@pytest.mark.nightly
@pytest.mark.parametrize("workers", ["actors", "forks"])
def test_a_thread_or_an_exit_handler_that_never_ends_is_killed_with_a_warning(one_node, request, workers, caplog):
    def train():
        total()
        if is_last_rank():
            atexit.register(time.sleep, 1000)
        else:
            threading.Timer(1000, print).start()
        return "trained"

    result = request.getfixturevalue(workers)(train, timeouts=raylaunch.Timeouts(exit=1))

    assert list(result) == ["trained"] * 2
    for rank in range(2):
        assert re.search(f"rank {rank}.*killed.*timeouts.exit", caplog.text)


@pytest.mark.nightly
def test_mismatched_collectives_show_their_line_and_are_tried_once_by_default(actors):
    def train():
        import torch

        torch.distributed.all_reduce(torch.zeros(1 if is_last_rank() else 100))

    error = error_of(actors, train, max_restarts="auto", spares=0)
    assert "op.nbytes" in error.message
    assert __file__ in error.message
    assert "all_reduce(torch.zeros(" in str(error)
    assert error.root_cause.generation == 1


@pytest.mark.parametrize(
    ("max_restarts", "reports_steps", "attempts"),
    [("auto", False, 1), (2, False, 3), pytest.param("auto", True, 4, marks=pytest.mark.nightly)],
)
def test_an_exception_restarts_only_a_function_that_can_resume(forks, max_restarts, reports_steps, attempts):
    def train():
        if reports_steps:
            raylaunch.get_context().progress(0)
        raise FileNotFoundError("the test set is missing")

    error = error_of(forks, train, max_restarts=max_restarts, backend=None, preload=None)
    assert isinstance(error, FileNotFoundError), error
    assert error.root_cause.generation == attempts


def test_a_run_whose_rank_raises_a_config_error_is_a_failed_run(forks):
    error = error_of(forks, lambda: raylaunch.get_context().progress(-1), max_restarts=0)
    assert isinstance(error.__cause__, raylaunch.ConfigError)
    assert not isinstance(error, raylaunch.ConfigError)
