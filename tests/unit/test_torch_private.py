"""The uses of torch's private API. `make matrix` runs these tests for each torch."""

from __future__ import annotations

import copy
import json
import subprocess
import sys
from pathlib import Path

import pytest

from raylaunch._internal import torch_private

pytestmark = pytest.mark.matrix

PROGRAM = """
import dataclasses, datetime, json, sys
import torch, torch.distributed as dist
from raylaunch._internal import torch_private
from raylaunch._internal.plugins.hangs.rank_flight_recorder import FlightRecorder, longest_timeout
from raylaunch._internal.core.rank.step_loop import AGREEMENT_GROUP

def show():
    recorder.read()
    print(json.dumps({**dataclasses.asdict(recorder.read()), "timeout": longest_timeout()}), flush=True)
    input()

rank, recorder, one = int(sys.argv[1]), FlightRecorder(), torch.ones(1)
torch_private.enable_flight_recorder()
dist.init_process_group("gloo", f"file://{sys.argv[2]}", datetime.timedelta(seconds=777), 2, rank)
ours = dist.new_group(timeout=datetime.timedelta(days=1), group_desc=AGREEMENT_GROUP)
unused = dist.new_group(timeout=datetime.timedelta(seconds=888))
dist.all_reduce(one)
dist.all_reduce(one, group=ours)
if rank == 0:
    works = dist.all_reduce(torch.ones(1), group=ours, async_op=True), dist.all_reduce(one, async_op=True)
show()
if rank == 1:
    work = dist.broadcast(one, 0, async_op=True)
show()
"""


def test_the_flight_recorder_says_who_waits_for_what(tmp_path: Path):
    ranks = [
        subprocess.Popen(
            [sys.executable, "-c", PROGRAM, str(rank), str(tmp_path / "store")],
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            text=True,
            bufsize=1,
        )
        for rank in range(2)
    ]

    def record(rank: int) -> dict:
        return json.loads(next(line for line in ranks[rank].stdout if line.startswith("{")))  # torch 2.9 has a banner

    try:
        waits, absent = record(0), record(1)
        ranks[1].stdin.write("\n")
        mismatched = record(1)
    finally:
        for rank in ranks:
            with rank:
                rank.kill()
    assert [one["operation"] for one in waits["collectives"]] == ["all_reduce", "between_steps"]
    assert absent["collectives"] == []
    assert waits["timeout"] == absent["timeout"] == 888
    assert mismatched["collectives"] == [{**waits["collectives"][0], "operation": "broadcast"}]
    assert mismatched["counters"] != absent["counters"]


COMPILES = """
import os, torch
from torch._dynamo.utils import counters
from raylaunch._internal.core.rank.progress import after_each_step

steps = []
if os.fork():
    os.wait()
    after_each_step(lambda: steps.append(None))
weight = torch.nn.Parameter(torch.ones(1))
weight.grad = torch.ones(1)
optimizer = torch.optim.AdamW([weight])

@torch.compile(backend="eager")
def step():
    optimizer.step()

for _ in range(5):
    step()
print(counters["frames"]["total"], sum(counters["graph_break"].values()), len(steps), flush=True)
os._exit(0)
"""


@pytest.mark.nightly
def test_an_optimizer_hook_is_invisible_to_the_compiler_and_still_runs():
    output = subprocess.run([sys.executable, "-c", COMPILES], stdout=subprocess.PIPE, text=True, check=True).stdout
    (*without, _), (*with_hook, steps) = (map(int, line.split()) for line in output.splitlines())
    assert with_hook == without > [0, 0]
    assert steps in (5, 6)  # torch 2.9 also calls it while it compiles


@pytest.mark.filterwarnings("ignore:.*fork:DeprecationWarning")
def test_a_copy_of_a_loader_starts_its_own_persistent_workers():
    from torch.utils.data import DataLoader

    loader = DataLoader(range(4), num_workers=1, persistent_workers=True, multiprocessing_context="fork")
    iterator = iter(loader)
    duplicate = copy.copy(loader)
    assert iter(duplicate) is iterator
    torch_private.forget_persistent_workers(duplicate)
    assert iter(duplicate) is not iterator
