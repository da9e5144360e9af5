"""Training functions whose ranks hang, or only seem to."""

from __future__ import annotations

import datetime as dt
import hashlib
import os
import pdb  # noqa: T100 - a rank in a debugger is one of the tests
import signal
import subprocess
import sys
import threading
import time
from collections.abc import Sequence
from pathlib import Path

import torch
import torch.distributed as dist

import raylaunch

#: How long a rank is busy that only seems to hang, in seconds: twice the tests' limit.
BUSY_SECONDS = 6.0


def train(folder: str, kinds: Sequence[str]) -> int:
    """Make steps. Each generation meets the next kind of hang. Return the first generation without a hang."""
    context = raylaunch.get_context()
    kind = dict(enumerate(kinds, 1)).get(context.generation, "")
    for step in range(4):
        if step == (0 if kind == "sleep" else 2):  # also before the first step
            load_batch(kind, context, Path(folder))
        dist.all_reduce(torch.ones(1))
        context.progress(10 * context.generation + step)
    return context.generation


def load_batch(kind: str, context: raylaunch.Context, folder: Path) -> None:
    """Hang, as ranks do."""
    if kind == "files":  # on all ranks
        wait_in_the_kernel(folder / f"fifo-{context.rank}")
    elif kind == "steps" and context.rank != 1:
        context.between_steps(1)
    elif kind == "spin" and context.rank != 1:
        dist.all_reduce(torch.ones(1), async_op=True)
        spin()
    elif context.rank != 1:
        return
    elif kind in ("sleep", "spin"):
        time.sleep(1000)
    elif kind == "stop":
        os.kill(os.getpid(), signal.SIGSTOP)


def spin() -> None:
    """Use a core in one C function for ever, without the GIL, like a rank that waits for its GPU."""
    while True:
        hashlib.pbkdf2_hmac("sha256", b"", b"", 2**31 - 1)


def time_out() -> None:
    """Let the other ranks wait for the last rank, until torch's timeout."""
    context = raylaunch.get_context()
    group = dist.new_group(timeout=dt.timedelta(seconds=3))
    if context.rank == context.world_size - 1:
        spin()
    dist.all_reduce(torch.ones(1), group=group)


def hang_and_then_time_out() -> None:
    """Let rank 1 hang in the first generation. In later generations, the last rank computes until torch's timeout."""
    if raylaunch.get_context().generation == 1:
        train("", ["sleep"])
    else:
        time_out()


def wait_in_the_kernel(fifo: Path) -> None:
    """Wait as for a file system that doesn't answer: no signal but SIGKILL interrupts it.

    A process waits in this way until its new child executes its program. This child opens a pipe first, for ever.
    """
    os.mkfifo(fifo)
    os.posix_spawn("/bin/true", ["true"], {}, file_actions=[(os.POSIX_SPAWN_OPEN, 0, str(fifo), os.O_RDONLY, 0)])


def work(folder: str) -> int:
    """Be busy on each of five ranks in another way, for longer than a rank may hang. Return the generation."""
    context = raylaunch.get_context()
    activities = (compile_in_a_child, evaluate, save, read, debug)
    activities[context.rank](Path(folder, f"data-{context.rank}"))
    dist.barrier()
    return context.generation


def compile_in_a_child(_: Path) -> None:
    program = f"import time\nuntil = time.monotonic() + {BUSY_SECONDS}\nwhile time.monotonic() < until: pass"
    subprocess.run([sys.executable, "-c", program], check=True)


def evaluate(_: Path) -> None:
    until = time.monotonic() + BUSY_SECONDS
    while time.monotonic() < until:
        torch.ones(100, 100).sum()


def save(file: Path) -> None:
    until = time.monotonic() + BUSY_SECONDS
    while time.monotonic() < until:
        file.write_bytes(bytes(300_000))
        time.sleep(0.2)


def read(file: Path) -> None:
    file.write_bytes(bytes(300_000))
    until = time.monotonic() + BUSY_SECONDS
    while time.monotonic() < until:
        file.read_bytes()
        time.sleep(0.2)


def debug(_: Path) -> None:
    reader, writer = os.pipe()
    threading.Timer(BUSY_SECONDS, os.write, (writer, b"continue\n")).start()
    with os.fdopen(reader) as typed, open(os.devnull, "w") as shown:
        pdb.Pdb(stdin=typed, stdout=shown, nosigint=True).set_trace()
