"""The uses of torch's private API. `make matrix` runs these tests for each torch."""

from __future__ import annotations

import copy
import json
import os
import subprocess
import sys
from pathlib import Path

import pytest

from raylaunch._internal.private_apis import torch_private

pytestmark = pytest.mark.matrix

PROGRAM = """
import dataclasses, datetime, json, sys
import torch, torch.distributed as dist
from raylaunch._internal.private_apis import torch_private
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


@pytest.mark.slow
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


COPIES_CACHES = """
import os
from unittest import mock
from torch._inductor.runtime.cache_dir_utils import cache_dir, triton_cache_dir
from raylaunch._internal.core.driver import environment
from raylaunch._internal.options.run_options import Options

environment.raylets = list
environment.ray = mock.Mock(get_runtime_context=lambda: mock.Mock(runtime_env={}))
defaults = {"TORCHINDUCTOR_CACHE_DIR": cache_dir(), "TRITON_CACHE_DIR": triton_cache_dir(0)}
settings = dict.fromkeys(defaults, f"{cache_dir()}-shared")
for variables in (defaults, settings):
    os.environ.update(variables)
    remote, _ = environment.inheritances(environment.DriverEnvironment.capture(), Options(), is_per_node=False)
    print(len(variables.keys() & remote.changes.keys()))
"""


@pytest.mark.slow
def test_other_machines_get_the_users_compiler_caches_but_not_torchs_defaults(tmp_path):
    env = {name: value for name, value in os.environ.items() if not name.endswith("_CACHE_DIR")}
    line = [sys.executable, "-c", COPIES_CACHES]
    assert subprocess.check_output(line, env={**env, "TMPDIR": str(tmp_path)}, text=True).split() == ["0", "2"]


@pytest.mark.parametrize("register", ["register_state_dict_post_hook", "register_load_state_dict_pre_hook"])
def test_a_hook_may_change_an_optimizers_state_dict(register):
    import torch

    optimizer = torch.optim.Adam([torch.zeros(1)])
    assert torch_private.has_standard_state_dict(optimizer)
    getattr(optimizer, register)(lambda _optimizer, state: state)
    assert not torch_private.has_standard_state_dict(optimizer)
