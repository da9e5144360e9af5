"""Writes, reads and replays the journal, the file that records the coordinator's events and decisions.

The driver writes the journal, and subcommands such as `raylaunch report` read it. Each line is a JSON object. The first
line is a header. The other lines contain an event, a decision, a fact or a note. A decision has the same sequence
number as its event, and empty decisions are omitted:

    {"header": {"run": "a1b2", "time": 1766000000.0, "clock": 1.5, "host": "node7", ...}}
    {"seq": 7, "run": "a1b2", "event": "WorkerReady", "at": 3.2, ...}
    {"seq": 7, "before": "rendezvous", "after": "forming", "generation": 1, "reason": "...", "commands": [...]}
    {"fact": "StageBegan", "at": 3.2, "generation": 1, "stage": "forming the group", "world_size": 4}

The coordinator is a pure state machine, so the events are enough to reproduce all of its decisions. `raylaunch replay`
does that on any machine. A dataclass is written as a JSON object of its fields, and is read back with the help of its
type annotations. Later releases read only the header and the facts, with `protocol/record.py`.
"""

from __future__ import annotations

import dataclasses
import getpass
import json
import logging
import os
import queue
import shlex
import socket
import sys
import threading
import time
from collections.abc import Iterator, Sequence
from typing import Any, BinaryIO

from raylaunch._internal.core.coordinator.hooks import load_hooks
from raylaunch._internal.core.coordinator.machine import HANDLERS, Coordinator, Decision
from raylaunch._internal.core.protocol.events import Event, RunRequested, WorkerFailed, WorkerLost
from raylaunch._internal.core.protocol.facts import Fact
from raylaunch._internal.core.protocol.record import FORMAT, Header
from raylaunch._internal.core.protocol.record import decode as decode  # noqa: PLC0414 - the inverse of `encode`
from raylaunch._internal.core.system import own_ray
from raylaunch._internal.core.system.env import JOB_DIRECTORY
from raylaunch._internal.core.system.masking import Secrets, fingerprints, without_secrets
from raylaunch._internal.core.system.run_folders import JOURNAL_FILE, run_folder_of
from raylaunch._internal.core.system.shared_folders import make_log_folder, opener
from raylaunch._internal.failures.errors import InternalError
from raylaunch._version import __version__

logger = logging.getLogger("raylaunch")

#: The maximum number of batches in the write queue. This is enough for several minutes of failures in a large run.
MAX_QUEUE_SIZE = 20_000
#: How many seconds `Journal.close` waits for the queue to be written.
CLOSE_TIMEOUT = 5.0


def _new_header(run_id: str, program: str, secrets: Secrets) -> Header:
    """Return the header of a run that starts now. If `program` is empty, this process's script is recorded."""
    return Header(
        run=run_id,
        time=time.time(),
        clock=time.monotonic(),
        host=socket.gethostname(),
        user=user_name(),
        program=program or sys.argv[0],
        secrets=fingerprints(secrets),
        format=FORMAT,
        version=__version__,
    )


def user_name() -> str:
    try:
        return getpass.getuser()
    except (KeyError, OSError):  # In a container, the user may have no name.
        return str(os.geteuid())


#: Items to write to the journal, one per line, with their sequence numbers. Headers, facts and notes have no number.
_Batch = list[tuple[int | None, Event | Decision | Fact | Header | str]]


class Journal:
    """Writes a journal in a separate thread, so that a slow file system doesn't delay decisions.

    If the file can't be written, one warning is logged and the run continues.
    """

    def __init__(self, directory: str, run_id: str, program: str = "", *, secrets: Secrets = frozenset()) -> None:
        self.path = os.path.join(directory, JOURNAL_FILE)
        self._run_id = run_id
        self.secrets = secrets
        self._file: BinaryIO | None = None
        self._disabled = False
        #: The batches that the writer thread has yet to write. None tells the thread to exit.
        self._queue: queue.Queue[_Batch | None] = queue.Queue(MAX_QUEUE_SIZE)
        try:
            make_log_folder(directory)
            self._file = open(self.path, "xb", buffering=0, opener=opener)  # noqa: SIM115 - closed by close()
        except OSError as error:
            self._disable(error)
        self.header = _new_header(run_id, program, secrets)
        self._put([(None, self.header)])
        self._thread = threading.Thread(target=self._write_all, name="raylaunch-journal", daemon=True)
        self._thread.start()

    def mask(self, event: Event) -> None:
        """Remove the run's secrets from a worker's error. Call this method before the coordinator sees the event."""
        if isinstance(event, (WorkerFailed, WorkerLost)):
            # Thousands of ranks may end at once, and most of their texts are empty or have no secret.
            ending = event.ending
            message = ending.message and without_secrets(ending.message, self.secrets)
            traceback = ending.traceback and without_secrets(ending.traceback, self.secrets)
            if (message, traceback) != (ending.message, ending.traceback):
                event.ending = dataclasses.replace(ending, message=message, traceback=traceback)

    def record(self, first: int, items: Sequence[Event | Decision | None]) -> None:
        """Record events or decisions, numbered consecutively from `first`. None stands for an empty decision."""
        batch: _Batch = []
        for seq, item in enumerate(items, first):
            if isinstance(item, Event) or (item is not None and not item.is_empty()):
                batch.append((seq, item))
            if isinstance(item, Decision):
                batch.extend((None, fact) for fact in item.facts)
        if batch:
            self._put(batch)

    def state(self, fact: Fact) -> None:
        """Record a fact that the coordinator doesn't know."""
        self._put([(None, fact)])

    def note(self, text: str) -> None:
        """Record a free-form note. `read` skips it."""
        self._put([(None, text)])

    def close(self) -> None:
        """Write the remaining lines and close the file, waiting at most `CLOSE_TIMEOUT` seconds."""
        self._put(None)
        self._thread.join(CLOSE_TIMEOUT)

    def _put(self, items: _Batch | None) -> None:
        try:
            self._queue.put_nowait(items)
        except queue.Full:
            self._disable(TimeoutError("the file system is too slow"))

    def _write_all(self) -> None:
        while (items := self._queue.get()) is not None:
            lines = [f"{self._format_line(seq, item)}\n" for seq, item in items]
            self._write("".join(lines).encode())
        if self._file is not None:
            self._file.close()

    def _format_line(self, seq: int | None, item: Event | Decision | Fact | Header | str) -> str:
        if isinstance(item, str):
            return encode({"note": item})
        if isinstance(item, Header):
            return encode({"header": item})
        if isinstance(item, Fact):
            return encode({"fact": type(item).__name__, **vars(item)})
        if isinstance(item, Decision):
            return encode({"seq": seq, **encoded_decision(item)})
        return encode({"seq": seq, "run": self._run_id, "event": type(item).__name__, **vars(item)})

    def _write(self, data: bytes) -> None:
        if self._file is None or self._disabled:
            return
        try:
            while data:
                bytes_written = self._file.write(data)
                data = data[bytes_written:]
        except OSError as error:
            self._disable(error)

    def _disable(self, error: OSError) -> None:
        if not self._disabled:
            self._disabled = True
            logger.warning("the journal %s can't be written: %s; the run continues without it", self.path, error)


def encode(value: Any) -> str:
    """Return a value as JSON. It may contain dataclasses without slots, enumerations and plain values."""
    return _ENCODER.encode(value)


def encoded_decision(decision: Decision) -> dict[str, Any]:
    """Return a decision as a dictionary for `encode`, in which each command is tagged with the name of its class."""
    return {
        "before": decision.before,
        "after": decision.after,
        "generation": decision.generation,
        "reason": decision.reason,
        "commands": [{"command": type(command).__name__, **vars(command)} for command in decision.commands],
    }


#: The encoder is shared, because `json.dumps` would create a new encoder for each value.
_ENCODER = json.JSONEncoder(separators=(",", ":"), default=vars, check_circular=False)


@dataclasses.dataclass(frozen=True)
class JournalEntry:
    """One line of a journal. Exactly one of `event` and `decision` is set."""

    seq: int
    event: Event | None
    decision: dict[str, Any] | None


def ray_session_prefixes() -> tuple[str, ...]:
    """Return the path prefixes of Ray's session directories on this machine. Jobs have other prefixes."""
    return tuple(os.path.join(root, "ray", "session_") for root in (own_ray.temp_root(), own_ray.user_root()))


def short_name(path: str) -> str:
    """Return the shortest argument with which `raylaunch report` finds the journal at `path` without a cluster.

    This is the run's id if the journal is in its default location in Ray's session directory, and otherwise the path.
    The argument is quoted for the shell.
    """
    directory, run_id = os.path.split(run_folder_of(path))
    is_in_job_cluster = JOB_DIRECTORY in os.environ
    is_searched = is_in_job_cluster or directory.startswith(ray_session_prefixes())
    is_default_location = is_searched and directory.endswith("/logs/raylaunch")
    return shlex.quote(run_id if is_default_location else path)


def _event_types(plugins: Sequence[str]) -> dict[str, type[Event]]:
    event_types = list(HANDLERS)
    for hooks in load_hooks(plugins):
        event_types.extend(hooks.handlers)
    return {event_type.__name__: event_type for event_type in event_types}


def read(path: str) -> Iterator[JournalEntry]:
    """Iterate over the events and decisions in a journal. An incomplete last line is skipped.

    Raises:
        OSError: The file can't be read.
        ValueError: A line is invalid.
    """
    event_types = _event_types(plugins=())
    with open(path, "rb") as file:
        for number, line in enumerate(file, 1):
            if not line.endswith(b"\n"):
                return
            try:
                data = json.loads(line)
                if "note" in data or "header" in data or "fact" in data:
                    continue
                seq = data.pop("seq")
                if "event" in data:
                    event = decode(event_types[data.pop("event")], data)
                    if isinstance(event, RunRequested):
                        event_types = _event_types(plugins=event.spec.plugins)
                    yield JournalEntry(seq=seq, event=event, decision=None)
                else:
                    yield JournalEntry(seq=seq, event=None, decision=data)
            except (KeyError, TypeError, ValueError, AttributeError, ImportError) as error:
                raise ValueError(
                    f"{path}, line {number}: not a journal of this version of raylaunch: {error}"
                ) from error


@dataclasses.dataclass(frozen=True)
class ReplayedEvent:
    """An event from a journal, with the decision that the replay has produced for it."""

    seq: int
    event: Event
    decision: Decision
    #: Whether the decision equals the recorded decision, or None if the journal lacks a decision to compare with.
    same: bool | None


def replay(path: str) -> Iterator[ReplayedEvent]:
    """Replay a journal's events with a new coordinator, and compare its decisions with the recorded decisions."""
    recorded_decisions = {entry.seq: entry.decision for entry in read(path) if entry.decision is not None}
    coordinator = Coordinator()
    for entry in read(path):
        if entry.event is None:
            continue
        try:
            decision = coordinator.handle(entry.event)
        except InternalError as error:
            decision = coordinator.refuse(error)

        matches: bool | None = None
        if entry.seq in recorded_decisions:
            decision_as_json = json.loads(encode(encoded_decision(decision)))
            matches = decision_as_json == recorded_decisions[entry.seq]
        elif decision.is_empty():  # Empty decisions aren't recorded.
            matches = True
        yield ReplayedEvent(seq=entry.seq, event=entry.event, decision=decision, same=matches)
