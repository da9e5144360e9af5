"""The refusal of a program that calls `raylaunch.run`, but was started with `raylaunch run`."""

from __future__ import annotations

import os

import pytest
import ray

import raylaunch
from raylaunch._internal.core.driver import runner
from raylaunch._internal.core.protocol.rank_command import Entry
from raylaunch._internal.private_apis import ray_private
from tests.helpers.forkservers import config_for


@pytest.mark.slow
@pytest.mark.parametrize(
    ("entry", "rank", "world_size", "is_task", "is_refused"),
    [
        pytest.param(Entry.SCRIPT, 1, 2, False, True, id="a script"),
        pytest.param(Entry.MODULE, 0, 1, False, False, id="the only rank of a module"),
        pytest.param(Entry.PROGRAM, 1, 2, False, True, id="a program"),
        pytest.param(Entry.SCRIPT, 0, 2, False, False, id="rank 0 of several"),
        pytest.param(Entry.SCRIPT, 1, 2, True, False, id="a task below a rank"),
        pytest.param(Entry.FUNCTION, 1, 2, False, False, id="a function"),
        pytest.param(None, 1, 2, False, False, id="a marked test"),
    ],
)
def test_only_a_rank_of_the_command_is_refused(monkeypatch, tmp_path, *, entry, rank, world_size, is_task, is_refused):
    def connect(_options):
        raise ConnectionError

    environ = {} if entry is None else config_for(tmp_path, os.getpid(), entry=entry).worker_env()
    for name in environ.keys() - os.environ.keys():
        monkeypatch.setenv(name, environ[name])
    monkeypatch.setenv("TORCHELASTIC_RUN_ID", "pytest" if entry is None else "job")
    if entry is not None:
        monkeypatch.setenv("RAYLAUNCH_AGENT", str(tmp_path))
    monkeypatch.setenv("RANK", str(rank))
    monkeypatch.setenv("WORLD_SIZE", str(world_size))
    monkeypatch.setattr(ray, "is_initialized", lambda: is_task)
    monkeypatch.setattr(ray_private, "in_worker", lambda: is_task or pytest.fail("this call would start Ray"))
    monkeypatch.setattr(runner, "connect", connect)

    with pytest.raises(raylaunch.ConfigError if is_refused else ConnectionError):
        raylaunch.run(print)
