"""Runs a data set's code in a fork, so that loading extra samples can't change, hang or crash the training.

The fork's own memory is a copy. What it would share with the rank is cut off: positions in open files, connections,
shared memory with its locks, and the files that Python would write, such as a cache. Code that needs these fails in the
fork alone. A library that creates a file from C, as `torch.save` does, still succeeds, so a slow fork is left some time
to finish its sample.
"""

from __future__ import annotations

import contextlib
import ctypes
import gc
import mmap
import multiprocessing
import os
import signal
import stat
import sys
import threading
import warnings
from collections.abc import Callable, Iterable, Iterator
from multiprocessing.connection import Connection
from pathlib import Path
from typing import Any

import psutil
import torch

from raylaunch._deadlines import Deadline

#: A fork is killed after this many seconds.
_LIFETIME = 5
#: The flags of a private mapping that replaces an existing one. Python 3.10 lacks the name MAP_FIXED.
_PRIVATE_IN_PLACE = mmap.MAP_PRIVATE | mmap.MAP_ANONYMOUS | 0x10


def start_fork(produce: Callable[[], Iterable[Any]]) -> Connection:
    """Return a connection that receives the items of `produce()`. It ends early if the fork fails."""
    reader, writer = multiprocessing.Pipe(duplex=False)
    with writer, contextlib.suppress(OSError), warnings.catch_warnings():  # The node may lack the memory for a fork.
        warnings.simplefilter("ignore", DeprecationWarning)  # Python 3.12 warns of a fork's deadlocks, which end here.
        pid = os.fork()
        if pid == 0:
            try:
                _cut_off(kept_descriptor=writer.fileno())
                for item in produce():
                    writer.send(item)
            finally:
                os._exit(0)
        threading.Thread(target=_reap, args=[pid], name="raylaunch-samples", daemon=True).start()
    return reader


def receive(connection: Connection, deadline: Deadline) -> Iterator[Any]:
    """Yield the items that a fork has sent by the deadline, and close the connection."""
    with connection, contextlib.suppress(EOFError, OSError):
        while connection.poll(deadline.remaining):
            yield connection.recv()


def _reap(pid: int) -> None:
    """Wait for a fork, and kill it when its time is over.

    The fork's own alarm doesn't suffice. The fork may hang inside `os.fork`, on a lock that another thread was holding,
    and would then keep the rank's connections and memory.
    """
    with contextlib.suppress(psutil.NoSuchProcess):  # The program may reap all of its children itself.
        _, survivors = psutil.wait_procs([psutil.Process(pid)], timeout=_LIFETIME)
        for survivor in survivors:
            survivor.kill()
            survivor.wait()


def _cut_off(*, kept_descriptor: int) -> None:
    gc.freeze()  # A full collection would take seconds, and a process group in the garbage would wait for its threads.
    signal.signal(signal.SIGALRM, signal.SIG_DFL)
    signal.alarm(_LIFETIME)  # The rank may be killed before it has reaped this fork.
    torch.set_num_threads(1)  # OpenMP's threads don't survive a fork.

    null = os.open(os.devnull, os.O_RDWR)
    for descriptor in {*map(int, os.listdir("/proc/self/fd"))} - {kept_descriptor, null}:
        try:
            is_reopened = descriptor not in (1, 2) and _reopen_file(descriptor)
        except OSError:  # The file may be unreadable, or a thread may be reading /proc for a process that has ended.
            is_reopened = False
        if not is_reopened:
            os.dup2(null, descriptor)

    libc = ctypes.CDLL(None)
    libc.signal(signal.SIGSEGV, libc._exit)  # noqa: SLF001 - a write to shared memory must leave no core dump
    for line in Path("/proc/self/maps").read_bytes().splitlines():
        addresses, permissions = line.split()[:2]
        start, end = (int(address, 16) for address in addresses.split(b"-"))
        region = (ctypes.c_void_p(start), ctypes.c_size_t(end - start))
        if permissions == b"rw-s" and b"/dev/shm/sem." in line:  # A private lock still works, such as that of tqdm.
            contents = ctypes.string_at(start, end - start)
            libc.mmap(*region, mmap.PROT_READ | mmap.PROT_WRITE, _PRIVATE_IN_PLACE, -1, ctypes.c_long(0))
            ctypes.memmove(start, contents, len(contents))
        elif permissions == b"rw-s":
            libc.mprotect(*region, mmap.PROT_READ)
    sys.addaudithook(_refuse_writes)


def _reopen_file(descriptor: int) -> bool:
    """Open a file or a directory again, for reading and with a position of its own. Return False for anything else."""
    mode = os.fstat(descriptor).st_mode
    if not (stat.S_ISREG(mode) or stat.S_ISDIR(mode)):
        return False
    replacement = os.open(f"/proc/self/fd/{descriptor}", os.O_RDONLY)
    if stat.S_ISREG(mode):
        os.lseek(replacement, os.lseek(descriptor, 0, os.SEEK_CUR), os.SEEK_SET)
    os.dup2(replacement, descriptor)
    os.close(replacement)
    return True


def _refuse_writes(event: str, arguments: tuple[Any, ...]) -> None:
    if event == "open" and arguments[2] & (os.O_WRONLY | os.O_RDWR) and arguments[0] != os.devnull:
        raise PermissionError(f"this fork only compares samples, and may not write {arguments[0]}")
