"""Health checks of nodes: functions and commands, what counts as bad, and checks that hang. No cluster."""

from __future__ import annotations

import asyncio
import importlib
import os
import sys
from functools import partial
from types import SimpleNamespace
from typing import Any
from unittest.mock import AsyncMock

import pytest
import ray.cloudpickle

from raylaunch._internal.core.protocol.commands import Process
from raylaunch._internal.failures.errors import ConfigError
from raylaunch._internal.plugins.health_check.agent import HealthCheckFailedError, check_node, run_check
from raylaunch._internal.plugins.health_check.driver import pack_check
from tests.helpers.specs import make_spec


def checked(check: object, seconds: float = 60.0) -> str:
    packed = pack_check(check, ray.cloudpickle.dumps)
    assert packed is not None
    try:
        run_check(packed, os.environ, sys.path, seconds=seconds)
    except HealthCheckFailedError as error:
        return str(error)
    return ""


# Most checks are functions of the standard library, because a process needs a second to load a function of this file.
@pytest.mark.parametrize(
    ("check", "why"),
    [
        (lambda: None, ""),
        (partial(bool, 1), ""),
        (partial(bool, 0), "False"),
        (partial(os.stat, "/dev/no-such-device"), "no-such-device"),
        (["sh", "-c", "exit 0"], ""),
        (["sh", "-c", "echo GPU 3 is hot; exit 3"], "exit code 3: GPU 3 is hot"),
        (["sh", "-c", "kill -SEGV $$"], "SIGSEGV"),
        (["sh", "-c", "sleep 1000 & exit 3"], "exit code 3"),
        (["sh", "-c", "head -c 30000000 /dev/zero | tr '\\0' x; exit 3"], "exit code 3: xxx"),
    ],
)
def test_a_bad_node_is_explained(check, why):
    found = checked(check)
    assert bool(found) == bool(why)
    assert why in found
    assert len(found) < 2000


def test_a_check_that_hangs_has_failed():
    assert "timed out" in checked(["sh", "-c", "sleep 1000 & sleep 1000"], seconds=0.5)


def test_slow_imports_give_no_answer():
    with pytest.raises(TimeoutError):
        checked(lambda: True, seconds=0.001)


class Unloadable:
    """It can be pickled, but not unpickled."""

    def __reduce__(self) -> tuple[Any, ...]:
        return getattr, (int, "of_another_version")

    def __call__(self) -> bool:
        return True


@pytest.mark.parametrize(
    "check",
    [
        ["no-such-command"],
        ["sh", "-c", "no-such-command"],
        partial(importlib.import_module, "no_such_module"),
        Unloadable(),
    ],
    ids=["command", "in a shell", "module", "pickle"],
)
def test_a_check_that_cannot_run_gives_no_answer(check):
    with pytest.raises(OSError, match=r"no-such-command|can't run"):
        checked(check)


def test_a_node_is_used_without_an_answer():
    said: list[Any] = []
    config = SimpleNamespace(spec=make_spec(), token="", import_path=lambda: sys.path, host="gpu-12")
    config.process_env, config.command = dict, SimpleNamespace(cwd="")
    agent: Any = SimpleNamespace(
        config=config, node="a", wait_for_gpu_release=AsyncMock(return_value=None), emit=said.append
    )
    order: Any = SimpleNamespace(check=True, predecessors=())
    assert asyncio.run(check_node(agent, ("no-such-command",), order, Process(1, 1), ())) is None
    assert "no-such-command" in said[0].text


def test_a_broken_python_gives_no_answer(monkeypatch):
    monkeypatch.setenv("PYTHONHOME", "/nowhere")
    with pytest.raises(OSError, match="can't run"):
        checked(lambda: True)


def test_a_check_that_cannot_be_sent_is_refused():
    lock = __import__("threading").Lock()
    with pytest.raises(ConfigError, match="health_check"):
        pack_check(lambda: lock, ray.cloudpickle.dumps)
