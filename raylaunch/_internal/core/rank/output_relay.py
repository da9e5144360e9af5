"""The relay: a small process that copies one rank's stdout and stderr from pipes to the rank's log files.

If a rank wrote to its log files itself, a full disk would make `print` raise an exception, and would fail the rank's
child processes too. The relay drops such output instead, and warns the user. It also drops output while the file
system hangs, so that `print` doesn't block.

The relay isn't a thread of the rank or of the agent, because it must outlive both. The rank may be killed right after a
write, and a script may still be saving after its agent has died. The relay exits when its pipes have no more writers.

`rank_setup.relay_output` runs this file as a script. Each restart waits for that script, so its imports must be cheap.
"""

import _thread
import contextlib
import fcntl
import functools
import os
import select
import signal
import sys
import termios
import time
from collections.abc import Callable

#: While a relay runs, the agent's directory contains an empty file, whose name is the relay's pid and this suffix.
MARKER_SUFFIX = ".relay"
#: The capacity of a pipe on Linux, in bytes.
_PIPE_BYTES = 1 << 16
#: A write that has taken this many seconds counts as hanging. A healthy disk can need several seconds while it
#: flushes a checkpoint, and that must cost no output.
STALL_SECONDS = 10.0
#: Of the output that arrives while a write hangs, this many bytes at the end are kept. Linux may fill only half of
#: each page of a pipe, so the number must be well below half of the capacity.
KEPT_BYTES = _PIPE_BYTES // 4


def append_to_log(log: int, data: bytes, *, directory: str) -> None:
    """Write to the file descriptor `log`. If that fails, drop the data, and warn through the agent in `directory`."""
    try:
        while data:
            data = data[os.write(log, data) :]
    except OSError as error:
        _warn_once(log, reason=error.strerror, directory=directory)


@functools.cache
def _warn_once(log: int, *, reason: str, directory: str) -> None:
    with contextlib.suppress(ImportError, OSError):  # raylaunch's own files may be on the failing file system.
        from raylaunch._internal.core.protocol.agent_socket import show_message

        path = os.readlink(f"/proc/self/fd/{log}")
        text = (
            f"output of the ranks has been lost, because {path} on {os.uname().nodename} can't be written: {reason}."
            " Training continues, and the logs resume as soon as they can be written again"
        )
        show_message(directory, text, topic="lost output", seconds=1.0)


def _drain_during_stalls(logs_by_pipe: dict[int, int], is_stalled: Callable[[], bool], directory: str) -> None:
    """While a write hangs, drop the oldest output in each pipe, so that the rank always finds room."""
    while True:
        time.sleep(0.01 if is_stalled() else 1.0)
        for pipe, log in list(logs_by_pipe.items()):
            unread_bytes = int.from_bytes(fcntl.ioctl(pipe, termios.FIONREAD, bytes(4)), sys.byteorder)
            if unread_bytes > KEPT_BYTES and is_stalled():
                os.read(pipe, unread_bytes - KEPT_BYTES)
                _warn_once(log, reason="the file system doesn't answer", directory=directory)


def main(*, directory: str, logs_by_pipe: dict[int, int]) -> None:
    """Fork a daemon that copies each pipe to its log, and exit."""
    # Slurm sends its signals to all processes of a job, and the rank may write for a long time afterwards.
    signal.pthread_sigmask(signal.SIG_BLOCK, signal.valid_signals())
    # The relay can't remain the rank's child, because the rank may wait for all of its children, or Ray may kill them.
    if relay_pid := os.fork():
        with contextlib.suppress(OSError):
            open(f"{directory}/{relay_pid}{MARKER_SUFFIX}", "wb").close()
        os._exit(0)

    # This thread both reads and writes, so that `wait_for_relays` can tell from its state whether logs are complete.
    stalls_at = float("inf")
    _thread.start_new_thread(_drain_during_stalls, (logs_by_pipe, lambda: time.monotonic() > stalls_at, directory))
    poller = select.poll()  # `select.select` would reject high file descriptors.
    for pipe in logs_by_pipe:
        poller.register(pipe, select.POLLIN)
    while logs_by_pipe:
        for pipe, _ in poller.poll():
            if data := os.read(pipe, _PIPE_BYTES):
                stalls_at = time.monotonic() + STALL_SECONDS
                append_to_log(logs_by_pipe[pipe], data, directory=directory)
                stalls_at = float("inf")
            else:
                poller.unregister(pipe)
                del logs_by_pipe[pipe]

    with contextlib.suppress(OSError):  # The agent may have removed its directory.
        os.unlink(f"{directory}/{os.getpid()}{MARKER_SUFFIX}")
    os._exit(0)  # If the second thread has imported `threading` for a warning, Python would wait for that thread.


if __name__ == "__main__":
    package_parent, agent_directory, *pairs = sys.argv[1:]
    sys.path.append(package_parent)
    main(
        directory=agent_directory,
        logs_by_pipe={int(pipe): int(log) for pipe, log in (pair.split(":") for pair in pairs)},
    )
