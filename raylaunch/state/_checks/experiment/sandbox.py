"""Runs a data set's code in a fork, so that loading extra samples can't change, hang or crash the training.

A fork ends before its first effect outside its own memory, and before the data set can see an error that we have
caused, because a data set may catch an error and act on it. A fork that has ended proves nothing.

The kernel enforces this. It stops a write to shared memory with SIGSEGV, and any system call that `system_calls.py`
doesn't list with SIGSYS. Open files get positions of their own, and the locks of `multiprocessing` become copies.
"""

from __future__ import annotations

import contextlib
import ctypes
import errno
import fcntl
import gc
import mmap
import multiprocessing
import os
import platform
import signal
import stat
import struct
import sys
import threading
import warnings
from collections.abc import Callable, Iterable
from multiprocessing.connection import Connection
from pathlib import Path
from typing import Any

import psutil
import torch

from raylaunch._deadlines import Deadline
from raylaunch.state._checks.experiment.system_calls import PROCESSORS, build_filter

#: A fork is killed after this many seconds.
_LIFETIME = 5
#: The flags of a private mapping that replaces an existing one. Python 3.10 lacks the name MAP_FIXED.
_PRIVATE_IN_PLACE = mmap.MAP_PRIVATE | mmap.MAP_ANONYMOUS | 0x10
#: The options of `prctl`, and the mode of seccomp that takes a filter.
_SET_DUMPABLE = 4
_SET_NO_NEW_PRIVS = 38
_SET_SECCOMP = 22
_MODE_FILTER = 2


def start_fork(produce: Callable[[], Iterable[Any]]) -> Connection:
    """Return a connection that receives the items of `produce()` and then None, unless the fork ends earlier."""
    reader, writer = multiprocessing.Pipe(duplex=False)
    if platform.machine() not in PROCESSORS:
        writer.close()
        return reader
    with writer, contextlib.suppress(OSError), warnings.catch_warnings():  # The node may lack the memory for a fork.
        warnings.simplefilter("ignore", DeprecationWarning)  # Python 3.12 warns of a fork's deadlocks, which end here.
        pid = os.fork()
        if pid == 0:
            try:
                _cut_off(kept_descriptor=writer.fileno())
                for item in produce():
                    writer.send(item)
                writer.send(None)
            finally:
                os._exit(0)
        threading.Thread(target=_reap, args=[pid], name="raylaunch-samples", daemon=True).start()
    return reader


def receive(connection: Connection, deadline: Deadline) -> list[Any]:
    """Return the items that a fork has sent by the deadline, or none if it has ended early. Close the connection."""
    items = []
    with connection, contextlib.suppress(EOFError, OSError):
        while connection.poll(deadline.remaining) and (item := connection.recv()) is not None:
            items.append(item)
        return items
    return []


def end_if_caused_by_fork(error: BaseException) -> None:
    """End this fork if it has caused an error that no signal announces. Call this before anyone can catch the error.

    A fork can't use the rank's CUDA, write through a copy of a reopened descriptor, or `read` into shared memory.
    """
    is_from_cuda = isinstance(error, RuntimeError) and "CUDA" in str(error)
    if is_from_cuda or (isinstance(error, OSError) and error.errno in (errno.EBADF, errno.EFAULT)):
        os._exit(0)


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
    """Apply the rule to this process, or raise an exception if the system doesn't permit that."""
    gc.freeze()  # A full collection would take seconds, and a process group in the garbage would wait for its threads.
    signal.signal(signal.SIGALRM, signal.SIG_DFL)
    signal.alarm(_LIFETIME)  # The rank may be killed before it has reaped this fork.
    torch.set_num_threads(1)  # OpenMP's threads don't survive a fork.
    sys.dont_write_bytecode = True
    sys.addaudithook(_report_existing_folder)

    null = os.open(os.devnull, os.O_RDWR)
    # The listing includes its own descriptor, which is closed by now.
    inherited = {int(name) for name in os.listdir("/proc/self/fd") if os.path.lexists(f"/proc/self/fd/{name}")}
    inherited -= {kept_descriptor, null, 1, 2}
    writable = {number for number in inherited if fcntl.fcntl(number, fcntl.F_GETFL) & (os.O_WRONLY | os.O_RDWR)}
    lost = {descriptor for descriptor in inherited if not _reopen_file(descriptor)}
    for descriptor in (1, 2, *lost):
        os.dup2(null, descriptor)

    libc = ctypes.CDLL(None)
    for number in (signal.SIGSEGV, signal.SIGSYS):
        libc.signal(number, libc._exit)  # noqa: SLF001 - Python's handlers would run only after the failed call
    for line in Path("/proc/self/maps").read_bytes().splitlines():
        addresses, permissions = line.split()[:2]
        start, end = (int(address, 16) for address in addresses.split(b"-"))
        if permissions == b"rw-s" and b"/dev/shm/sem." in line:  # A private lock still works, such as that of tqdm.
            contents = ctypes.string_at(start, end - start)
            protection = mmap.PROT_READ | mmap.PROT_WRITE
            descriptor, offset = -1, 0  # The mapping has no file.
            _call(libc.mmap, start, end - start, protection, _PRIVATE_IN_PLACE, descriptor, offset)
            ctypes.memmove(start, contents, len(contents))
        elif permissions == b"rw-s":
            _call(libc.mprotect, start, end - start, mmap.PROT_READ)

    instructions = ctypes.create_string_buffer(code := build_filter(lost=lost, read_only=writable - lost))
    program = ctypes.create_string_buffer(struct.pack("HP", len(code) // 8, ctypes.addressof(instructions)))
    # A thread that blocks signals, as `subprocess` does, bypasses the handler. That death must leave no core dump.
    _set_process_option(_SET_DUMPABLE, 0)
    _set_process_option(_SET_NO_NEW_PRIVS, 1)
    _set_process_option(_SET_SECCOMP, _MODE_FILTER, address=ctypes.addressof(program))


def _set_process_option(option: int, value: int, *, address: int = 0) -> None:
    unused_arguments = (0, 0)  # The kernel refuses other values.
    _call(ctypes.CDLL(None).prctl, option, value, address, *unused_arguments)


def _call(function: Callable[..., int], *arguments: int) -> None:
    if function(*map(ctypes.c_long, arguments)) == -1:
        raise OSError("the fork can't be cut off")


def _reopen_file(descriptor: int) -> bool:
    """Open a file or a directory again, for reading and with a position of its own. Return whether that has worked."""
    # The file may be unreadable, or a thread may be reading /proc for a process that has ended.
    with contextlib.suppress(OSError):
        mode = os.fstat(descriptor).st_mode
        if stat.S_ISREG(mode) or stat.S_ISDIR(mode):
            replacement = os.open(f"/proc/self/fd/{descriptor}", os.O_RDONLY)
            if stat.S_ISREG(mode):
                os.lseek(replacement, os.lseek(descriptor, 0, os.SEEK_CUR), os.SEEK_SET)
            os.dup2(replacement, descriptor)
            os.close(replacement)
            return True
    return False


def _report_existing_folder(event: str, arguments: tuple[Any, ...]) -> None:
    """Give the kernel's answer to `makedirs(exist_ok=True)`. The filter can't read a path, and would end the fork."""
    if event == "os.mkdir" and arguments[2] == -1 and os.path.isdir(arguments[0]):
        raise FileExistsError(errno.EEXIST, os.strerror(errno.EEXIST), arguments[0])
