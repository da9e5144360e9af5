"""Hang detection on GPUs, where ranks wait by spinning, and backward runs in another thread."""

from __future__ import annotations

import subprocess
import sys
import time
from pathlib import Path

import pytest

import raylaunch
from raylaunch import Timeouts
from raylaunch._internal.failures.endings import EndKind
from tests.helpers.harness import light_forks

pytestmark = [pytest.mark.nightly, pytest.mark.usefixtures("asynchronous_gpus")]


def last_rank_sleeps():
    """Rank 0 spins for its GPU, and the other ranks run ahead into `between_steps`."""
    import torch
    import torch.distributed as dist

    context = raylaunch.get_context()
    one = torch.tensor([1.0], device="cuda")
    for step in range(8):
        if step == 3 and context.rank == context.world_size - 1:
            time.sleep(1000)
        context.between_steps(step)
        dist.all_reduce(one)
        if context.rank == 0:
            one.item()


def test_the_rank_that_spinning_ranks_wait_for_is_named(start):
    run = start(last_rank_sleeps, num_workers=4, isolation="process", timeouts=Timeouts(hang=3))
    with pytest.raises(raylaunch.RunFailedError) as failed:
        run.result()
    assert (failed.value.root_cause.rank, failed.value.root_cause.ending.kind) == (3, EndKind.HUNG)


def test_a_script_names_the_rank_and_the_collective(script, tmp_path):
    text = """
import torch, torch.distributed as dist
torch.cuda.set_device(int(os.environ["LOCAL_RANK"]))
dist.init_process_group("nccl")
one = torch.tensor([1.0], device="cuda")
for step in range(3):
    if step == 2 and dist.get_rank() == 0:
        time.sleep(1000)
    dist.all_reduce(one)
    one.item()
"""
    line = script(f"--num-workers=2 --log-dir={tmp_path} --max-restarts=0 --hang-timeout=3 --preload=torch", text)
    assert line.exit_code() != 0
    assert "rank 0 in <module> (train.py:" in line.stderr
    assert "rank 1 waiting in all_reduce (train.py:" in line.stderr
    (traces,) = tmp_path.rglob("flight_recorder_nccl")
    command = [Path(sys.executable).with_name("torchfrtrace"), traces]
    assert "missing ranks: {0}" in subprocess.check_output(command, stderr=subprocess.STDOUT, text=True)


def long_backward():
    """Like torch.compile, this works in autograd's thread for the device, while the main thread waits in C."""
    import sympy
    import torch

    class Slow(torch.autograd.Function):
        @staticmethod
        def forward(_, x):
            return x.view_as(x)

        @staticmethod
        def backward(_, gradient):
            (a, b), until, n = sympy.symbols("a b"), time.monotonic() + 12, 0
            while time.monotonic() < until:
                n += 1
                sympy.simplify((a + n) ** 2 / (a * b + n * b))
            return gradient

    one = torch.tensor([1.0], device="cuda", requires_grad=True)
    Slow.apply(one).backward(one.detach())
    return "finished"


def test_a_long_backward_is_left_alone(start):
    assert list(start(long_backward, isolation="process", timeouts=Timeouts(hang=2)).result()) == ["finished"]


def times_out():
    import datetime as dt

    import torch
    import torch.distributed as dist

    dist.init_process_group("nccl", timeout=dt.timedelta(seconds=20))
    one = torch.tensor([1.0], device="cuda")
    for step in range(2):
        if step == 1 and dist.get_rank() == 1:
            time.sleep(1000)
        dist.all_reduce(one)
        one.item()


def test_after_nccls_timeout_the_cause_is_the_absent_rank(start):
    env = {"TORCH_NCCL_DUMP_ON_TIMEOUT": "0", "TORCH_NCCL_WAIT_TIMEOUT_DUMP_MILSEC": "100"}  # otherwise a minute more
    with pytest.raises(raylaunch.RunFailedError) as failed:
        start(times_out, num_workers=3, backend=None, env=env, **light_forks()).result()
    assert (failed.value.root_cause.rank, failed.value.root_cause.ending.kind) == (1, EndKind.HUNG)
