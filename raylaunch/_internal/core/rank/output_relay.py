"""The relay: a small process that copies one rank's stdout and stderr from pipes to the rank's log files.

If a rank wrote to its log files itself, a full disk would make `print` raise an exception, and would fail the rank's
child processes too. The relay drops such output instead, and warns the user.

The relay isn't a thread of the rank or of the agent, because it must outlive both. The rank may be killed right after a
write, and a script may still be saving after its agent has died. The relay exits when its pipes have no more writers.

`rank_setup.relay_output` runs this file as a script. Each restart waits for that script, so its imports must be cheap.
"""

import contextlib
import functools
import os
import select
import signal
import sys

#: While a relay runs, the agent's directory contains an empty file, whose name is the relay's pid and this suffix.
MARKER_SUFFIX = ".relay"
#: The capacity of a pipe on Linux, in bytes.
_PIPE_BYTES = 1 << 16


def append_to_log(log: int, data: bytes, *, directory: str) -> None:
    """Write to the file descriptor `log`. If that fails, drop the data, and warn through the agent in `directory`."""
    try:
        while data:
            data = data[os.write(log, data) :]
    except OSError as error:
        with contextlib.suppress(ImportError, OSError):  # raylaunch's own files may be on the failing file system.
            _warn_once(os.readlink(f"/proc/self/fd/{log}"), reason=error.strerror, directory=directory)


@functools.cache
def _warn_once(path: str, *, reason: str, directory: str) -> None:
    from raylaunch._internal.core.protocol.agent_socket import show_message

    text = (
        f"output of the ranks has been lost, because {path} on {os.uname().nodename} can't be written: {reason}."
        " Training continues, and the logs resume as soon as they can be written again"
    )
    show_message(directory, text, topic="lost output", seconds=1.0)


def main(*, directory: str, logs_by_pipe: dict[int, int]) -> None:
    """Fork a daemon that copies each pipe to its log, and exit."""
    # Slurm sends its signals to all processes of a job, and the rank may write for a long time afterwards.
    signal.pthread_sigmask(signal.SIG_BLOCK, signal.valid_signals())
    # The relay can't remain the rank's child, because the rank may wait for all of its children, or Ray may kill them.
    if relay_pid := os.fork():
        with contextlib.suppress(OSError):
            open(f"{directory}/{relay_pid}{MARKER_SUFFIX}", "wb").close()
        os._exit(0)

    poller = select.poll()  # `select.select` would reject high file descriptors.
    for pipe in logs_by_pipe:
        poller.register(pipe, select.POLLIN)
    while logs_by_pipe:
        for pipe, _ in poller.poll():
            if data := os.read(pipe, _PIPE_BYTES):
                append_to_log(logs_by_pipe[pipe], data, directory=directory)
            else:
                poller.unregister(pipe)
                del logs_by_pipe[pipe]

    with contextlib.suppress(OSError):  # The agent may have removed its directory.
        os.unlink(f"{directory}/{os.getpid()}{MARKER_SUFFIX}")


if __name__ == "__main__":
    package_parent, agent_directory, stdout_pipe, stderr_pipe = sys.argv[1:]
    sys.path.append(package_parent)
    main(directory=agent_directory, logs_by_pipe={int(stdout_pipe): 1, int(stderr_pipe): 2})
