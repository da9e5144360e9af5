"""Which survivors of a failure are killed early. A peer that never joins a collective makes gloo block like NCCL."""

from __future__ import annotations

import asyncio
import signal
import subprocess
import sys

import pytest

from raylaunch._internal.core.protocol.commands import Process
from raylaunch._internal.core.system.procfs import start_time
from raylaunch._internal.plugins.hangs.agent_survivors import kill_if_blocked

#: Each survivor is a fork, so that torch is imported only once. The program prints the pids, and then the exit codes.
PROGRAM = """
import os, pathlib, signal, sys, time
import torch, torch.distributed as dist
from raylaunch._internal.core.rank.hooks import load_rank_hooks
from raylaunch._internal.core.rank.rank_setup import publish_progress

def start_collective():
    return dist.all_reduce(torch.ones(1), async_op=True)

def upload(*_):
    time.sleep(4)
    os._exit(0)

def write():
    os.system("for part in $(seq 20); do head -c 1000000 /dev/zero >/dev/null; sleep 0.2; done")

def on_sigterm(handler):
    signal.signal(signal.SIGTERM, handler)
    signal.raise_signal(signal.SIGTERM)

folder = pathlib.Path(sys.argv[1])
programs = sys.argv[2:]
pids = []
for rank, program in enumerate(programs, start=1):
    pids.append(os.fork())
    if not pids[-1]:
        publish_progress(folder / f"{os.getpid()}.txt", load_rank_hooks(("hangs",)))
        dist.init_process_group("gloo", init_method=f"file://{folder}/store{rank}", rank=1, world_size=2)
        exec(program)
        os._exit(0)
groups = []
for rank in range(1, len(programs) + 1):
    dist.init_process_group("gloo", init_method=f"file://{folder}/store{rank}", rank=0, world_size=2)
    groups.append(dist.group.WORLD)
    dist.destroy_process_group()
print(*pids, flush=True)
print(*[os.waitstatus_to_exitcode(os.waitpid(pid, 0)[1]) for pid in pids], flush=True)
"""
EXIT_CODES = {
    "start_collective().wait()": -signal.SIGKILL,
    "on_sigterm(lambda *_: None); start_collective().wait()": -signal.SIGKILL,
    "on_sigterm(lambda *_: dist.barrier())": -signal.SIGKILL,
    "on_sigterm(lambda *_: None); upload()": 0,
    "start_collective(); on_sigterm(upload)": 0,
    "start_collective(); write()": 0,
}


@pytest.mark.slow
def test_blocked_survivors_are_killed_and_saving_survivors_keep_their_time(tmp_path):
    async def watch(pids):
        watches = [kill_if_blocked(Process(pid, start_time(pid)), tmp_path / f"{pid}.txt") for pid in pids]
        await asyncio.wait_for(asyncio.gather(*watches), timeout=60)

    with subprocess.Popen([sys.executable, "-c", PROGRAM, tmp_path, *EXIT_CODES], stdout=subprocess.PIPE) as parent:
        try:
            asyncio.run(watch(map(int, parent.stdout.readline().split())))
            exit_codes = map(int, parent.stdout.readline().split())
        finally:
            parent.kill()
    assert dict(zip(EXIT_CODES, exit_codes, strict=True)) == EXIT_CODES
