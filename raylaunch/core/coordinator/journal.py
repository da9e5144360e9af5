"""The journal of a run: a header, and then one JSON line per event, and one per decision.

    {"header": {"run": "a1b2", "time": 1766000000.0, "clock": 1.5, "host": "node7", ...}}
    {"seq": 7, "run": "a1b2", "event": "WorkerReady", "at": 3.2, ...}
    {"seq": 7, "before": "rendezvous", "after": "forming", "generation": 1, "reason": "...", "commands": [...]}

The coordinator is pure, so its events reproduce all of its decisions: `raylaunch replay JOURNAL` does that on any
machine. Values are encoded by their dataclass fields and decoded by their annotations.
"""

from __future__ import annotations

import contextlib
import dataclasses
import enum
import functools
import getpass
import itertools
import json
import logging
import os
import queue
import socket
import sys
import threading
import time
import types
import typing
from collections.abc import Callable, Iterator, Sequence
from typing import Any, BinaryIO

from raylaunch.core.coordinator.hooks import load_hooks
from raylaunch.core.coordinator.machine import HANDLERS, Coordinator, Decision
from raylaunch.core.protocol.events import Event, HoldRequested, RunRequested
from raylaunch.core.system.shared_folders import make_log_folder, opener
from raylaunch.errors import InternalError

logger = logging.getLogger("raylaunch")

#: The maximum number of batches in the write queue: enough for several minutes of failures in a large run.
MAX_QUEUE_SIZE = 20_000
#: The timeout for flushing the queue at the end of a run.
CLOSE_TIMEOUT = 5.0


@dataclasses.dataclass(frozen=True)
class Header:
    """The first line of a journal: when and where the run or launcher began."""

    run: str
    #: The start time in seconds since the epoch, and on the clock of `Event.at`.
    time: float
    clock: float
    host: str
    user: str
    #: The program that the ranks run, or else the driver's, without its arguments: they may contain secrets.
    program: str

    @classmethod
    def here(cls, run_id: str, program: str) -> Header:
        """Return the header of a run that starts now. `program`: what its ranks run; "": functions of this process."""
        return cls(run_id, time.time(), time.monotonic(), socket.gethostname(), user_name(), program or sys.argv[0])


def user_name() -> str:
    """Return the name of this process's user."""
    try:
        return getpass.getuser()
    except (KeyError, OSError):  # a container's user may have no name
        return str(os.geteuid())


Items = list[tuple[int, Event | Decision | Header | str]]


class Journal:
    """Writes a journal in a separate thread, so that a slow file system doesn't delay decisions.

    If the file can't be written, one warning is logged and the run continues.
    """

    def __init__(self, folder: str, run_id: str, program: str = "") -> None:
        self.path = os.path.join(folder, "journal.jsonl")
        self._run_id = run_id
        self._file: BinaryIO | None = None
        self._disabled = False
        #: Items to write, with their sequence numbers. None stops the thread.
        self._queue: queue.Queue[Items | None] = queue.Queue(MAX_QUEUE_SIZE)
        try:
            make_log_folder(folder)
            self._open(folder)
        except OSError as error:
            self._disable(error)
        self.header = Header.here(run_id, program)
        self._put([(0, self.header)])
        self._thread = threading.Thread(target=self._write_all, name="raylaunch-journal", daemon=True)
        self._thread.start()

    def _open(self, folder: str) -> None:
        """Open a new file. Journals of earlier runs with the same id are not overwritten."""
        for number in itertools.count(1):
            self.path = os.path.join(folder, f"journal-{number}.jsonl" if number > 1 else "journal.jsonl")
            with contextlib.suppress(FileExistsError):
                self._file = open(self.path, "xb", buffering=0, opener=opener)  # noqa: SIM115 - closed by close()
                return

    def record(self, first: int, items: Sequence[Event | Decision | None]) -> None:
        """Record events, or the decisions about them, which are numbered from `first`. None: an empty decision."""
        self._put([(seq, item) for seq, item in enumerate(items, first) if item is not None])

    def note(self, text: str) -> None:
        """Record a free-form note. `read` skips it."""
        self._put([(0, text)])

    def close(self) -> None:
        """Write the remaining lines and close the file. Waits at most `CLOSE_TIMEOUT`."""
        self._put(None)
        self._thread.join(CLOSE_TIMEOUT)

    def _put(self, items: Items | None) -> None:
        try:
            self._queue.put_nowait(items)
        except queue.Full:
            self._disable(TimeoutError("the file system is too slow"))

    def _write_all(self) -> None:
        while (items := self._queue.get()) is not None:
            self._write("".join([f"{self._line(seq, item)}\n" for seq, item in items]).encode())
        if self._file is not None:
            self._file.close()

    def _line(self, seq: int, item: Event | Decision | Header | str) -> str:
        if isinstance(item, str):
            return encode({"note": item})
        if isinstance(item, Header):
            return encode({"header": item})
        if isinstance(item, Decision):
            return encode({"seq": seq, **encoded_decision(item)})
        return encode({"seq": seq, "run": self._run_id, "event": type(item).__name__, **vars(item)})

    def _write(self, data: bytes) -> None:
        if self._file is None or self._disabled:
            return
        try:
            while data:
                data = data[self._file.write(data) :]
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
    """Return a decision for `encode`, with the names of its commands."""
    return {
        "before": decision.before,
        "after": decision.after,
        "generation": decision.generation,
        "reason": decision.reason,
        "commands": [{"command": type(command).__name__, **vars(command)} for command in decision.commands],
    }


#: Shared, because `json.dumps` would create an encoder for each value.
_ENCODER = json.JSONEncoder(separators=(",", ":"), default=vars, check_circular=False)


def decode(hint: Any, data: Any) -> Any:
    """Decode the parsed output of `encode` as a value of type `hint`."""
    return _decoder(hint)(data)


@functools.cache
def _decoder(hint: Any) -> Callable[[Any], Any]:
    """Return the decoder for a type. Cached, because a journal may have millions of values."""
    origin, arguments = typing.get_origin(hint), typing.get_args(hint)
    if origin in (typing.Union, types.UnionType):
        inner = _decoder(next(argument for argument in arguments if argument is not type(None)))
        return lambda data: None if data is None else inner(data)
    if origin in (tuple, Sequence):
        inner = _decoder(arguments[0])
        return lambda data: tuple([inner(item) for item in data])
    if origin is dict:
        inner = _decoder(arguments[1])
        return lambda data: {key: inner(item) for key, item in data.items()}
    if dataclasses.is_dataclass(hint) and isinstance(hint, type):
        return _dataclass_decoder(hint)
    if isinstance(hint, type) and issubclass(hint, enum.Enum):
        return hint
    return _identity


def _dataclass_decoder(cls: type) -> Callable[[Any], Any]:
    hints = typing.get_type_hints(cls)
    decoders = {item.name: _decoder(hints[item.name]) for item in dataclasses.fields(cls)}
    plain = [name for name, decoder in decoders.items() if decoder is _identity]
    others = [(name, decoder) for name, decoder in decoders.items() if decoder is not _identity]

    def decoded(data: dict[str, Any]) -> Any:
        values = {name: data[name] for name in plain if name in data}
        values.update({name: decoder(data[name]) for name, decoder in others if name in data})
        return cls(**values)

    return decoded


def _identity(data: Any) -> Any:
    return data


@dataclasses.dataclass(frozen=True)
class JournalEntry:
    """One line of a journal: an event (with `decision` None), or the decision recorded for it."""

    seq: int
    event: Event | None
    decision: dict[str, Any] | None


def sessions() -> str:
    """Return the path prefix of Ray's session directories on this machine."""
    folder = os.environ.get("RAY_TMPDIR", os.environ.get("TMPDIR", "/tmp"))  # noqa: S108 - as Ray 2.60 chooses it
    return os.path.join(folder, "ray", "session_")


def short_name(path: str) -> str:
    """Return the argument by which `raylaunch report` finds a journal without a cluster: the run's id, or the path."""
    folder, run = os.path.split(os.path.dirname(path))
    return run if folder.startswith(sessions()) and folder.endswith("/logs/raylaunch") else path


def read_header(path: str) -> Header | None:
    """Return a journal's header, or None if it isn't written yet. Raises OSError, ValueError."""
    with open(path, "rb") as file:
        line = file.readline()
    if not line.endswith(b"\n"):
        return None
    try:
        return Header(**json.loads(line)["header"])
    except (KeyError, TypeError, ValueError) as error:
        raise ValueError(f"{path}: not a journal of this version of raylaunch: {error}") from error


def _event_types(plugins: Sequence[str]) -> dict[str, type[Event]]:
    """Return the types of the events of the core and of these plugins, by name."""
    event_types = list(HANDLERS)
    for hooks in load_hooks(plugins):
        event_types.extend(hooks.handlers)
    return {event_type.__name__: event_type for event_type in event_types}


def read(path: str) -> Iterator[JournalEntry]:
    """Iterate over a journal's entries, without an incomplete last line. Raises ValueError for invalid lines."""
    event_types = _event_types(plugins=())
    with open(path, "rb") as file:
        for number, line in enumerate(file, 1):
            if not line.endswith(b"\n"):
                return
            try:
                data = json.loads(line)
                if "note" in data or "header" in data:
                    continue
                seq = data.pop("seq")
                if "event" in data:
                    event = decode(event_types[data.pop("event")], data)
                    if isinstance(event, (HoldRequested, RunRequested)):
                        event_types = _event_types(plugins=event.spec.plugins)
                    yield JournalEntry(seq, event, None)
                else:
                    yield JournalEntry(seq, None, data)
            except (KeyError, TypeError, ValueError, AttributeError, ImportError) as error:
                raise ValueError(
                    f"{path}, line {number}: not a journal of this version of raylaunch: {error}"
                ) from error


@dataclasses.dataclass(frozen=True)
class Step:
    """One replayed event. `same` is whether its decision matches the journal, or None if none was recorded."""

    seq: int
    event: Event
    decision: Decision
    same: bool | None


def replay(path: str) -> Iterator[Step]:
    """Replay a journal's events with a new coordinator, and compare its decisions with the recorded ones."""
    recorded = {entry.seq: entry.decision for entry in read(path) if entry.decision is not None}
    coordinator = Coordinator()
    for entry in read(path):
        if entry.event is not None:
            try:
                decision = coordinator.handle(entry.event)
            except InternalError as error:
                decision = coordinator.refuse(error)
            if entry.seq in recorded:
                same = recorded[entry.seq] == json.loads(encode(encoded_decision(decision)))
            else:  # empty decisions aren't recorded
                same = True if decision.is_empty() else None
            yield Step(entry.seq, entry.event, decision, same)
