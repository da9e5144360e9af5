"""What a fork of test_isolation.py finds out. The fork imports this module, so it imports no test tools."""

from __future__ import annotations

import contextlib
import os
import socket
import subprocess
import sys
from pathlib import Path
from types import SimpleNamespace

import raylaunch

NOBODY = 65534


def private_megabytes() -> int:
    lines = Path("/proc/self/smaps_rollup").read_text().splitlines()
    return sum(int(line.split()[1]) for line in lines if line.startswith("Private_")) // 1024


def context_of_a_child(**env: str) -> str:
    program = "import raylaunch; c = raylaunch.get_context(); print(c.rank, c.world_size, c.is_current())"
    return subprocess.check_output([sys.executable, "-c", program], env={**os.environ, **env}, text=True)


def interfere_as_another_user() -> bytes:
    """Return the names of the attempts that have succeeded, followed by "tried"."""
    folder = os.environ["RAYLAUNCH_AGENT"]
    attempts = {
        "look": lambda: os.listdir(folder),
        "write": lambda: open(f"{folder}/call.pickle", "w"),
        "rename": lambda: os.rename(folder, f"{folder}-mine"),
        "ask": lambda: socket.socket(socket.AF_UNIX).connect(f"{folder}/agent.sock"),
        "fork": lambda: socket.socket(socket.AF_UNIX).connect(f"{folder}/forkserver.sock"),
    }
    reader, writer = os.pipe()
    if not os.fork():
        os.setgroups([])
        os.setresgid(NOBODY, NOBODY, NOBODY)
        os.setresuid(NOBODY, NOBODY, NOBODY)
        for name, attempt in attempts.items():
            with contextlib.suppress(PermissionError):
                attempt()
                os.write(writer, f"{name} ".encode())
        os.write(writer, b"tried")
        os._exit(0)
    os.wait()
    return os.read(reader, 1000)


def look_around(greeting: str, *, name: str) -> SimpleNamespace:
    import torch

    total = torch.ones(3)
    torch.distributed.all_reduce(total)
    context = raylaunch.get_context()
    child_environments = ({}, {"RAYLAUNCH_GENERATION": "0"}, {"RAYLAUNCH_AGENT": "/nowhere"})
    return SimpleNamespace(
        text=greeting + name,
        total=total,
        context=context,
        is_current=context.is_current(),
        pid=os.getpid(),
        parent=os.getppid(),
        has_ray="ray" in sys.modules,
        megabytes=private_megabytes(),
        children=[context_of_a_child(**env) for env in child_environments],
        interference=interfere_as_another_user() if os.getuid() == 0 else None,
    )
