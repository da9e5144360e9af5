"""The processes of functions: whether they have Ray, how they recover, and what happens when their agent is killed.

For values, errors and endings, see test_function_endings.
"""

from __future__ import annotations

import os
import re
import signal
import subprocess
import sys
import time
from pathlib import Path

import pytest
import torch
import torch.distributed as dist
from harness import actor_pids, eventually, run_folders

import raylaunch
from raylaunch import ConfigError, EndKind


def total() -> int:
    """Return the number of ranks, by an all-reduce."""
    ones = torch.ones(1)
    dist.all_reduce(ones)
    return int(ones.item())


def step_until(path: str, up: str) -> None:
    """Step together until a file exists."""
    total()
    Path(f"{up}-{raylaunch.get_context().generation}-{dist.get_rank()}-{os.getpid()}").touch()
    while True:
        enough = torch.tensor([float(os.path.exists(path))])
        dist.all_reduce(enough)
        if enough.item():
            return
        time.sleep(0.01)


def pids(folder: Path, generation: int, ranks: int = 2) -> list[int]:
    """Wait until this many ranks of a generation step; return their pids by rank."""

    def found():
        return sorted(path.name.split("-")[2:] for path in folder.glob(f"up-{generation}-*"))

    eventually(lambda: len(found()) == ranks, f"{ranks} ranks of generation {generation} are up")
    return [int(pid) for _, pid in found()]


def test_a_replaced_rank_is_not_current(one_node, start):
    """Child processes ask too: some programs save in one."""
    ask = "import raylaunch; c = raylaunch.get_context(); print(c.rank, c.world_size, c.is_current())"

    def train():
        def say(**env):
            line = [sys.executable, "-c", ask]
            return subprocess.run(line, env={**os.environ, **env}, capture_output=True, text=True, check=True).stdout

        return say(), say(RAYLAUNCH_GENERATION="0"), say(RAYLAUNCH_AGENT="/nowhere")

    result = start(train, num_workers=2).result()
    for rank, said in enumerate(result):
        assert said == (f"{rank} 2 True\n", f"{rank} 2 False\n", f"{rank} 2 False\n")


@pytest.mark.slow
def test_ray_is_not_available_inside(one_node, start):
    def look():
        import sys

        return "ray" in sys.modules

    def use():
        import ray.cloudpickle

        return ray.cloudpickle.loads(ray.cloudpickle.dumps(lambda: "works"))()

    assert list(start(look, num_workers=1, isolation="process").result()) == [False]
    assert list(start(use, num_workers=1, isolation="process").result()) == ["works"]


@pytest.mark.slow
@pytest.mark.matrix
@pytest.mark.parametrize("isolation", ["actor", "process"])
def test_a_killed_rank_recovers_without_spares(one_node, start, tmp_path, isolation):
    go = str(tmp_path / "go")
    run = start(step_until, args=(go, str(tmp_path / "up")), num_workers=2, spares=0, isolation=isolation)
    first = pids(tmp_path, 1)
    one_node.kill_worker(run, 1)
    second = pids(tmp_path, 2)
    assert not set(first) & set(second)
    Path(go).touch()
    result = run.result()
    assert (result.restarts, result.generation) == (1, 2)
    assert f"pid {first[1]}) killed by SIGKILL" in result.recoveries[0].cause


@pytest.mark.slow
def test_an_unpicklable_value_is_reported(one_node, start):
    error = start(lambda: (x for x in ()), num_workers=1).error()
    assert re.search("return value.*sent", str(error))
    assert error.root_cause.ending.kind is EndKind.CANNOT_WORK
    import ray

    with pytest.raises(ConfigError, match="ObjectRef"):
        raylaunch.run(print, args=(ray.put(1),), isolation="process")
    with pytest.raises(ConfigError, match=r"isolation='thread'.*actor.*process"):
        raylaunch.run(print, isolation="thread")


@pytest.mark.slow
def test_a_needed_rank_that_returns_is_the_cause(one_node, start):
    def train():
        if dist.get_rank():
            total()

    error = start(train, num_workers=2, max_restarts=0).error()
    assert re.search("rank 0.*returned", str(error))


@pytest.mark.slow
def test_a_launcher_holds_forked_ranks_too(one_node, tmp_path):
    with raylaunch.Launcher(num_workers=2, log_dir=str(tmp_path), isolation="process") as launcher:
        first = launcher.run(lambda: (total(), os.getpid()))
        second = launcher.run(lambda: (total() + 1, os.getpid()))
        (directory,) = run_folders(launcher.name)
        assert len(list(directory.glob("call-*"))) == 1  # the first run's call is gone
    assert [value for value, _ in first] == [2, 2]
    assert [value for value, _ in second] == [3, 3]
    assert not {pid for _, pid in first} & {pid for _, pid in second}


@pytest.mark.slow
@pytest.mark.parametrize("isolation", ["actor", "process"])
def test_a_killed_agent_is_a_failure(one_node, start, tmp_path, isolation):
    """The slots are in the agent: its ranks end with it, and the next ones need a new agent."""
    go = str(tmp_path / "go")
    run = start(step_until, args=(go, str(tmp_path / "up")), num_workers=2, isolation=isolation)
    first = pids(tmp_path, 1)
    (node,) = one_node.nodes
    eventually(lambda: len(actor_pids(node, "NodeAgent")) == 1, "an earlier run's agent is gone")
    (agent,) = actor_pids(node, "NodeAgent")
    os.kill(agent, signal.SIGKILL)
    second = pids(tmp_path, 2)
    assert not set(first) & set(second)
    Path(go).touch()
    result = run.result()
    assert result.restarts == 1
    assert "agent" in result.recoveries[0].cause
