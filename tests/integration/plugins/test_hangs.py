"""Progress: generations that hang, and others that are only slow."""

from __future__ import annotations

import json
import os
import subprocess
import sys
import time
from pathlib import Path

import pytest

import raylaunch
from raylaunch import Timeouts
from raylaunch._internal.core.protocol.rank_command import Entry, RankCommand
from raylaunch._internal.failures.endings import EndKind
from tests.helpers.harness import LONGEST, light_forks
from tests.integration.programs import hangs

#: What the log says about each hang besides "rank 1".
HANGS = {
    "sleep": "load_batch (hangs.py:",
    "spin": "load_batch (hangs.py:",
    "stop": "SIGSTOP",
    "steps": "load_batch (hangs.py:",
    "files": "file system",
}


@pytest.mark.nightly
def test_hanging_ranks_are_found_and_named(one_node, start, tmp_path):
    """Each generation hangs in another way. One restart is enough for all of them, because progress renews it."""
    kinds = list(HANGS)
    options = {"timeouts": Timeouts(hang=3), "max_restarts": 1, **light_forks()}
    run = start(hangs.train, args=(str(tmp_path), kinds), num_workers=2, **options)
    result = run.result(LONGEST + 30 * len(kinds))
    assert list(result) == [len(kinds) + 1] * 2
    for generation, (hang, recovery) in enumerate(zip(kinds, result.recoveries, strict=True), 1):
        assert HANGS[hang] in recovery.cause
        assert hang == "files" or "rank 1 " in recovery.cause
        assert hang == "files" or "waiting in all_reduce (hangs.py:" in recovery.cause
        stacks = run.journal.with_name(f"generation_{generation}") / "stacks.txt"
        assert "all_reduce" in stacks.read_text() or hang in ("spin", "files")


#: A sitecustomize.py that shortens the limits of `hang="auto"` in the agent, from minutes to seconds.
SHORT_LIMITS = """
import sys
if any("default_worker" in word for word in sys.orig_argv):
    from raylaunch._internal.core.node import steps
    from raylaunch._internal.plugins.hangs import agent as hang_watch
    hang_watch.MIN_AUTO_TIMEOUT = 3.0
    steps.POLL_INTERVAL = hang_watch.POLL_INTERVAL = 0.4
"""


def test_by_default_a_hang_is_reported_and_ended_only_with_proof(one_node, start, gate, tmp_path):
    """Rank 1 first only keeps rank 0 waiting. Later, the two ranks call different collectives."""

    def train(go_on: Path) -> None:
        import torch
        import torch.distributed as dist

        context = raylaunch.get_context()
        if context.generation > 1:
            return
        while context.rank == 1 and not go_on.exists():
            time.sleep(1)
        dist.all_reduce(torch.ones(1))
        if context.rank == 1:
            dist.barrier()
        else:
            dist.all_reduce(torch.ones(1))

    (tmp_path / "sitecustomize.py").write_text(SHORT_LIMITS)
    (tmp_path / "nvidia-smi").write_text("#!/bin/sh\necho GPU is lost\nexit 15")
    (tmp_path / "nvidia-smi").chmod(0o755)
    env = {
        "PYTHONPATH": f"{tmp_path}:{Path(raylaunch.__file__).parents[1]}",
        "PATH": f"{tmp_path}:{os.environ['PATH']}",
    }
    options = {"runtime_env": {"env_vars": env}, "max_restarts": 1}
    run = start(train, args=(gate("go on"),), num_workers=2, **options)
    stacks = run.journal.with_name("generation_1") / "stacks.txt"
    run.wait_until(stacks.exists, "a report of the hang")
    assert run.running().generation == 1
    gate("go on").touch()
    (recovery,) = run.result().recoveries
    assert "barrier on rank 1" in recovery.cause
    assert "all_reduce" in stacks.read_text()
    assert [file.read_text() for file in stacks.parent.glob("nvidia-smi*")] == ["GPU is lost\n"]
    torchfrtrace = Path(sys.executable).with_name("torchfrtrace")
    command = [torchfrtrace, stacks.with_name("flight_recorder_gloo")]
    analysis = subprocess.check_output(command, stderr=subprocess.STDOUT, text=True)
    assert "COLLECTIVE_TYPE_MISMATCH" in analysis


HANGS_ONCE = """
import os, pathlib, time
pid_file = pathlib.Path(__file__).with_name("pid")
if not pid_file.exists():
    pid_file.write_text(str(os.getpid()))
    time.sleep(600)
"""


@pytest.mark.nightly
def test_the_next_generation_waits_until_the_evidence_of_a_script_is_saved(one_node, start_command, tmp_path):
    script = tmp_path / "train.py"
    script.write_text(HANGS_ONCE)
    # This nvidia-smi is slower than the restart.
    (tmp_path / "nvidia-smi").write_text(f"#!/bin/sh\nsleep 2\nkill -0 $(cat {tmp_path}/pid) && echo alive")
    (tmp_path / "nvidia-smi").chmod(0o755)
    run = start_command(
        RankCommand(Entry.SCRIPT, str(script)),
        num_workers=1,
        max_restarts=1,
        preload=None,
        timeouts=Timeouts(hang=2),
        runtime_env={"env_vars": {"PATH": f"{tmp_path}:{os.environ['PATH']}"}},
    )
    assert run.result().restart_count == 1
    outputs = run.journal.with_name("generation_1").glob("nvidia-smi*")
    assert [file.read_text() for file in outputs] == ["alive\n"]


@pytest.mark.nightly
def test_busy_ranks_are_left_alone(one_node, start, tmp_path):
    options = {"resources_per_worker": {"CPU": 0.5}, "timeouts": Timeouts(hang=3), **light_forks()}
    run = start(hangs.work, args=(str(tmp_path),), num_workers=5, **options)
    assert list(run.result()) == [1] * 5
    # One active rank keeps the generation alive, so the result alone says nothing about the other four.
    idle_places = [event["place"] for event in run.events("RankIdle")]
    assert all("barrier" in place for place in idle_places), idle_places


@pytest.mark.nightly
def test_stacks_and_torchs_timeout_show_who_waits_for_whom(one_node, start):
    """Equal stacks are merged, also of ranks that hang. After a timeout, the cause is the rank that was waited for."""
    options = {"timeouts": Timeouts(hang=None), "max_restarts": 1, **light_forks()}
    run = start(hangs.hang_and_then_time_out, num_workers=3, **options)
    run.running()

    def groups() -> dict[tuple[int, ...], dict] | None:
        found = subprocess.run(
            [sys.executable, "-m", "raylaunch", "stacks", run.id, "--json"],
            env={**os.environ, "RAY_ADDRESS": one_node.address},
            stdout=subprocess.PIPE,
            check=True,
        )
        merged = {tuple(group["ranks"]): group for group in json.loads(found.stdout)["groups"]}
        if merged.keys() != {(0, 2), (1,)}:
            return None
        # Ranks 0 and 2 can also have equal stacks earlier, such as during an import.
        arrived = "all_reduce" in merged[0, 2]["place"] and "load_batch" in merged[1,]["place"]
        return merged if arrived and merged[0, 2]["waits"] else None

    merged = run.wait_until(groups, "ranks 0 and 2 wait in all_reduce, and rank 1 is in load_batch")
    assert not merged[1,]["waits"]
    one_node.kill_worker(run, 1)

    cause = run.error().root_cause
    assert (cause.rank, cause.ending.kind) == (2, EndKind.HUNG)
    assert "spin (hangs.py:" in cause.ending.message
