"""Progress: generations that hang, others that are only slow, and restarts that are renewed."""

from __future__ import annotations

import json
import os
import re
import subprocess
import sys
import time
from pathlib import Path

import pytest
import troubles

import raylaunch
from raylaunch import Timeouts
from raylaunch.errors import EndKind

#: What the log says about each trouble besides "rank 1".
TROUBLES = {
    "sleep": "load_batch (troubles.py:",
    "spin": "load_batch (troubles.py:",
    "stop": "SIGSTOP",
    "lock": "load_batch (troubles.py:",
    "skip": "barrier (troubles.py:",
    "steps": "load_batch (troubles.py:",
    "files": "file system",
}
PROGRAM = str(Path(troubles.__file__))


@pytest.mark.parametrize(
    ("hangs", "isolation"),
    [(["sleep", "spin"], "process"), pytest.param(list(TROUBLES), "actor", marks=pytest.mark.slow)],
    ids=["some", "all"],
)
def test_hanging_ranks_are_found_and_named(one_node, start, tmp_path, hangs, isolation):
    options = {"timeouts": Timeouts(hang=3), "max_restarts": 1, "isolation": isolation}
    run = start(troubles.train, args=(str(tmp_path), hangs), num_workers=3, **options)
    result = run.result(60 + 60 * len(hangs))  # torch imports much at the first step
    assert list(result) == [len(hangs) + 1] * 3
    for generation, (hang, recovery) in enumerate(zip(hangs, result.recoveries, strict=True), 1):
        assert TROUBLES[hang] in recovery.cause
        assert hang == "files" or "rank 1 " in recovery.cause
        assert hang == "files" or "waiting in all_reduce (troubles.py:" in recovery.cause
        stacks = run.journal.with_name(f"generation_{generation}") / "stacks.txt"
        assert "all_reduce" in stacks.read_text() or hang in ("spin", "files")


@pytest.mark.slow
def test_hanging_scripts_are_found_and_named(one_node, command, tmp_path):
    line = f"LOGS --num-workers=4 --max-restarts=1 --hang-timeout=3 {PROGRAM} HERE {' '.join(TROUBLES)}"
    run = command(line)
    run.process.wait(60 + 60 * len(TROUBLES))
    assert run.exit_code() == 0, run.stderr
    causes = [line for line in run.stderr.splitlines() if "nothing has moved" in line]
    assert len(causes) == len(TROUBLES), run.stderr
    assert all(words in cause for words, cause in zip(TROUBLES.values(), causes, strict=True)), run.stderr


def test_after_torchs_timeout_the_cause_is_the_rank_that_was_waited_for(one_node, start):
    run = start(troubles.time_out, kwargs={"computes": True}, num_workers=3, max_restarts=0, isolation="process")
    with pytest.raises(raylaunch.RunFailedError) as failed:
        run.result()
    cause = failed.value.root_cause
    assert (cause.rank, cause.ending.kind) == (2, EndKind.HUNG)
    assert "spin (troubles.py:" in cause.ending.message


@pytest.mark.parametrize("option", ["", pytest.param("--no-preload", marks=pytest.mark.slow)])
def test_a_script_names_the_rank_that_was_waited_for(one_node, command, option):
    run = command(f"LOGS {option} --num-workers=3 --max-restarts=0 --tee=3 {PROGRAM} timeout")
    assert run.exit_code() != 0
    pid = re.search(r"absent: (\d+)", run.stdout)[1]
    assert re.search(rf"rank 2 .*pid {pid}.* hung .*time_out \(troubles.py:", run.stderr), run.stderr


@pytest.mark.slow
def test_by_default_a_hang_is_reported_and_ended_only_with_proof(one_node, start, gate):
    def train(path: Path) -> int:
        import torch
        import torch.distributed as dist

        context = raylaunch.get_context()
        for step in range(25):
            dist.all_reduce(torch.ones(1))
            context.progress(step)
        if context.generation == 1:
            while context.rank == 1 and not path.exists():
                time.sleep(1)
            dist.all_reduce(torch.ones(1))
            dist.barrier() if context.rank == 1 else dist.all_reduce(torch.ones(1))
        return context.generation

    run = start(train, args=(gate("go"),), num_workers=2, max_restarts=1, isolation="process")
    run.running()
    stacks = run.journal.with_name("generation_1") / "stacks.txt"
    run.wait_until(stacks.exists, "the hang is reported", seconds=180)
    gate("go").touch()
    (recovery,) = run.result(900).recoveries
    assert "barrier on rank 1" in recovery.cause


@pytest.mark.slow
def test_busy_ranks_are_left_alone(one_node, start, tmp_path):
    run = start(troubles.work, args=(str(tmp_path),), num_workers=4, timeouts=Timeouts(hang=3))
    assert list(run.result()) == [1] * 4


@pytest.mark.slow
def test_busy_scripts_are_left_alone(one_node, command):
    run = command(f"LOGS --num-workers=4 --max-restarts=0 --hang-timeout=3 {PROGRAM} HERE")
    assert run.exit_code() == 0, run.stderr


@pytest.mark.slow
def test_progress_renews_the_restarts(one_node, start):
    def advance() -> int:
        context = raylaunch.get_context()
        context.progress(100 * context.generation)
        if context.generation < 4:
            raise ValueError("once more")
        return context.generation

    result = start(advance, max_restarts=1).result()
    assert (list(result), result.restarts) == ([4], 3)


@pytest.mark.slow
def test_stacks_show_who_waits_for_whom(one_node, start):
    """Equal stacks are merged, also of ranks that hang."""
    run = start(troubles.train, args=("", ["sleep"]), num_workers=3, timeouts=Timeouts(hang=None))
    run.running()

    def groups() -> dict[tuple[int, ...], tuple[str, bool]] | None:
        found = subprocess.run(
            [sys.executable, "-m", "raylaunch", "stacks", run.id, "--json"],
            env={**os.environ, "RAY_ADDRESS": one_node.address},
            stdout=subprocess.PIPE,
            check=True,
        )
        merged = {tuple(group["ranks"]): group for group in json.loads(found.stdout)["groups"]}
        return merged if merged.keys() == {(0, 2), (1,)} else None

    merged = run.wait_until(groups, "ranks 0 and 2 wait for rank 1")
    assert "all_reduce" in merged[0, 2]["place"]
    assert merged[0, 2]["waits"]
    assert "load_batch" in merged[1,]["place"]
    one_node.kill_worker(run, 1)
    assert list(run.result()) == [2] * 3
