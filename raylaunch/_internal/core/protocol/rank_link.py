"""Every path and message between a node and one of its ranks.

A rank runs the user's code, so it may be hung, stopped or dead whenever its node needs something from it. Each channel
is therefore chosen by the state in which it must still work.

**While the rank's main thread is ours,** the agent calls it: through Ray for an actor, and through the forkserver's
connection for a fork (`worker_calls.py`). These calls take a worker from its start to its result, one at a time.
`forks/messages.py` frames a fork's messages, and a fork returns its pickled result in a memfd.

**While the program runs,** the main thread is the user's, and each side has one server for the other's requests:

- The agent's socket receives heartbeats, messages for the user, and State's requests (`agent_socket.py`).
- The rank's socket receives the `Request`s below, from the agent or from a command such as `raylaunch stacks`. A hidden
  thread serves it (`rank/server.py`), and that thread needs the GIL.

**While the rank hangs or is stopped,** its server can't answer, so these channels are files:

- The control page has the rank's steps and the agent's notices (`control_page.py`).
- The node's file of reports has the metrics of its ranks (`report_file.py`).
- The rank's log files receive its output through the relay (`rank/output_relay.py`), or through a terminal.

Signals are the last resort: SIGTERM and SIGKILL end a rank, and one more signal makes it dump its stacks.

**After the rank has died,** its exit record says why (`exit_record.py`). A script also leaves torch's error file
beside its logs, for other tools.

Paths
-----

The agent's directory is private to the user, and RAYLAUNCH_AGENT names it. A worker's files are named after its
process, and are removed when that process and its descendants are gone. A script's rank uses the files of its store
process. The code passes the path of the exit record around, and derives the other paths from it.

    PID-START.txt      the exit record
    PID-START.steps    the control page
    PID-START.sock     the rank's socket
    PID-START.trace    a trace, until `raylaunch profile` has read it

The rest of the directory belongs to the whole node: the agent's and the forkservers' sockets, the file of reports, the
links to snapshots, the relays' markers, the kept sources and the records of imports. These files serve later workers:

    call.pickle                the function and its arguments, from which each fork loads them
    needs-rank-MODULE          a module in `preload` has read a variable like RANK, so it isn't imported early
    initializes-cuda.MODULE    an early import has initialized CUDA
    RECORD.MODULE              a spare hasn't finished this import from a record of imports

Messages to the rank
--------------------

A request is one datagram with the JSON array `[name, arguments]`. The server thus never waits for a client, and the
request to exit needs no free file descriptor. Every other request carries one end of a socket pair, the `Channel`, on
which the rank answers with lines of JSON. Either side ends the request by closing its end, which its death does too.
"""

from __future__ import annotations

import contextlib
import enum
import json
import select
import socket
from collections.abc import Iterator
from pathlib import Path
from typing import Any

from raylaunch._internal.core.protocol.commands import Process
from raylaunch._internal.core.system.descriptors import short_path

CONTROL_PAGE_SUFFIX = ".steps"
MAX_REQUEST_BYTES = 8192


class Request(str, enum.Enum):
    """The requests that a node can send to a live rank."""

    #: Record the error that the function hasn't reported yet, and exit. There is no answer.
    EXIT = "exit"
    #: Answer with an `Inspection` (`plugins/hangs/messages.py`). The argument says whether a peer has failed.
    INSPECT = "inspect"
    #: Answer with the contents of torch's flight recorder.
    FLIGHT_RECORDER = "flight_recorder"
    #: Trace the steps of a `TraceRequest`, and answer with a `Reply` after each (`plugins/profile/messages.py`).
    PROFILE = "profile"


def exit_record_path(directory: str, process: Process) -> Path:
    return Path(directory) / f"{process.pid}-{process.started}.txt"


def control_page_path(exit_record: Path) -> Path:
    return exit_record.with_suffix(CONTROL_PAGE_SUFFIX)


def socket_path(exit_record: Path) -> Path:
    return exit_record.with_suffix(".sock")


def trace_path(exit_record: Path) -> Path:
    return exit_record.with_suffix(".trace")


def remove_worker_files(directory: str, worker: Process) -> None:
    """Remove the files of a dead worker. The exit record is the last, because its forks are recognized by it."""
    exit_record = exit_record_path(directory, worker)
    for path in (socket_path(exit_record), control_page_path(exit_record), exit_record):
        path.unlink(missing_ok=True)


class Channel:
    """One end of the connection on which a rank answers a request. `send` and `receive` raise OSError."""

    def __init__(self, connection: socket.socket) -> None:
        self.socket = connection
        self._received = bytearray()

    def send(self, message: Any) -> None:
        # The program may have restored the default action of SIGPIPE.
        self.socket.sendall(f"{json.dumps(message)}\n".encode(), socket.MSG_NOSIGNAL)

    def receive(self) -> Any:
        """Return the next message. Raise `ConnectionError` if the other side has closed its end instead."""
        while b"\n" not in self._received:
            data = self.socket.recv(2**20)
            if not data:
                raise ConnectionResetError("the rank has ended the request")
            self._received += data
        line, _, self._received = self._received.partition(b"\n")
        return json.loads(line)

    def is_closed(self, *, wait: bool = False) -> bool:
        """Return whether either side has ended the request. With `wait`, block until that has happened."""
        if (descriptor := self.socket.fileno()) < 0:
            return True
        poll = select.poll()
        poll.register(descriptor, select.POLLHUP)
        return bool(poll.poll(None if wait else 0))


class RankClient:
    """Sends requests to one rank. The client keeps working after the worker's files have been removed."""

    def __init__(self, connection: socket.socket) -> None:
        self._socket = connection

    def request_exit(self) -> None:
        """Send `Request.EXIT` without waiting. A stopped or busy rank may not react. Raises OSError."""
        self._socket.send(json.dumps([Request.EXIT, None]).encode(), socket.MSG_DONTWAIT)

    @contextlib.contextmanager
    def ask(self, request: Request, arguments: Any = None, *, timeout: float) -> Iterator[Channel]:
        """Send a request, and yield its channel. `timeout` limits each wait, in seconds. Raises OSError."""
        near_end, far_end = socket.socketpair()
        with near_end:
            with far_end:
                self._socket.settimeout(timeout)
                socket.send_fds(self._socket, [json.dumps([request, arguments]).encode()], [far_end.fileno()])
            near_end.settimeout(timeout)
            yield Channel(near_end)


@contextlib.contextmanager
def connect_to_rank(exit_record: Path) -> Iterator[RankClient]:
    """Yield a client of a rank's server. Raise OSError if the rank is exiting, or isn't a Python program."""
    with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as connection:
        with short_path(socket_path(exit_record)) as address:
            connection.connect(address)
        yield RankClient(connection)
