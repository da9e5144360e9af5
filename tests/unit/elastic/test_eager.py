"""Eager mode: the same script in one process, without Ray."""

from __future__ import annotations

import os
import subprocess
import sys

import pytest

import raylaunch
from raylaunch import ConfigError, get_context
from raylaunch.elastic import ElasticLauncher, get_current_launcher, split_batch


def what_it_sees(launcher, *, number):
    import torch
    import torch.distributed as dist

    assert get_current_launcher() is launcher
    total = torch.tensor(number)
    dist.all_reduce(total)
    environ = {name: os.environ[name] for name in ("RANK", "WORLD_SIZE", "LOCAL_RANK", "ROLE_NAME", "MASTER_PORT")}
    context = get_context()
    return (
        int(total),
        dist.get_backend(),
        environ,
        context.device.type,
        launcher.rank,
        launcher.world_size,
        launcher.master_port,
    )


def test_the_call_has_everything_a_rank_has():
    import torch.distributed as dist

    before = dict(os.environ)
    launcher = ElasticLauncher("cpu:0-3", eager_mode=True, role="trainer")
    ((total, backend, environ, device, rank, world_size, port),) = launcher(what_it_sees, launcher, number=7)
    assert (total, backend, device, rank, world_size) == (7, "gloo", "cpu", 0, 1)
    assert environ == {
        "RANK": "0",
        "WORLD_SIZE": "1",
        "LOCAL_RANK": "0",
        "ROLE_NAME": "trainer",
        "MASTER_PORT": str(port),
    }
    # Everything is as before.
    assert dict(os.environ) == before
    assert not dist.is_initialized()
    assert get_context().run_id == ""
    assert get_current_launcher() is not launcher
    assert launcher(what_it_sees, launcher, number=8)[0][0] == 8  # and again


def test_the_functions_exception_is_unchanged():
    import torch.distributed as dist

    def fails():
        raise KeyError("column")

    with pytest.raises(KeyError, match="column"):
        ElasticLauncher("cpu", eager_mode=True)(fails)
    assert not dist.is_initialized()
    assert "RANK" not in os.environ


def test_a_launcher_has_one_launch_at_a_time():
    launcher = ElasticLauncher("cpu", eager_mode=True)

    def again():
        with pytest.raises(ConfigError, match=r"running.*clone"):
            launcher(print)
        return launcher.clone()(lambda: "another")

    assert launcher(again) == [["another"]]


def test_without_a_backend_no_group_is_made(tmp_path):
    import torch.distributed as dist

    assert ElasticLauncher("cpu", None, eager_mode=True)(dist.is_initialized) == [False]
    dist.init_process_group("gloo", init_method=f"file://{tmp_path}/store", rank=0, world_size=1)
    try:
        assert ElasticLauncher("cpu", eager_mode=True)(dist.is_initialized) == [True]
        assert dist.is_initialized()
    finally:
        dist.destroy_process_group()


def test_impossible_calls_are_refused_as_on_a_cluster():
    async def coroutine():
        return 1

    launcher = ElasticLauncher("cpu", eager_mode=True)
    with pytest.raises(ConfigError, match="coroutine"):
        launcher(coroutine)
    with pytest.raises(ConfigError, match="don't fit"):
        launcher(lambda x: x)


@pytest.mark.slow
def test_a_breakpoint_is_pdb_on_the_terminal(monkeypatch):
    """Ray isn't imported for it, nor for the launch."""
    monkeypatch.delenv("PYTHONBREAKPOINT", raising=False)  # An earlier test's `ray.init` may have set this variable.
    script = (
        "import sys, raylaunch\n"
        "def trains():\n"
        "    value = 41\n"
        "    breakpoint()\n"
        "    return value\n"
        "print(raylaunch.elastic.ElasticLauncher('cpu', eager_mode=True)(trains), 'ray' in sys.modules)\n"
    )
    done = subprocess.run(
        [sys.executable, "-c", script], input="value = value + 1\nc\n", capture_output=True, text=True, check=True
    )
    assert done.stdout.splitlines()[-1].endswith("[42] False")


def test_the_whole_batch_is_the_only_ranks():
    assert raylaunch.elastic.get_current_launcher().world_size == 1
    assert split_batch([1, 2, 3]) == [1, 2, 3]
