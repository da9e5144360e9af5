"""The pseudo-terminals of a rank: one for its output, and one for its stdin (ADR 29)."""

from __future__ import annotations

import contextlib
import fcntl
import os
import select
import struct
import tempfile
import termios
import threading
import time
from collections.abc import Sequence
from dataclasses import dataclass, replace
from pathlib import Path
from typing import IO

from raylaunch.core.node.rank_output import BATCH, CHUNK, Source
from raylaunch.core.system import shared_folders
from raylaunch.plugins.scripts.messages import ForkRequest
from raylaunch.plugins.terminals.agent_transcript import Transcript
from raylaunch.plugins.terminals.messages import Resize

#: How often the log file gets the state of a progress bar, or an incomplete line, in seconds.
SNAPSHOT_SECONDS = 10.0


class PseudoTerminal:
    """The agent holds both ends, and the rank opens `path`. The constructor raises OSError."""

    def __init__(self) -> None:
        self.master, self._slave = os.openpty()
        self.path = os.ttyname(self._slave)
        os.set_blocking(self.master, False)
        os.set_blocking(self._slave, False)

    def resize(self, size: Resize) -> None:
        """Set the size that the rank reads."""
        fcntl.ioctl(self._slave, termios.TIOCSWINSZ, struct.pack("4H", size.lines, size.columns, 0, 0))


class TerminalOutput(PseudoTerminal):
    """Receives a rank's output in a thread, writes it to the log file as plain text, and keeps it for the console.

    The rank never waits for the console: what that hasn't taken is in memory, and beyond a batch in `directory`.
    `logs`: the files of the streams that go to this terminal. The first gets the text; a second becomes a link to it.
    """

    def __init__(self, logs: Sequence[str], directory: str) -> None:
        super().__init__()
        settings = termios.tcgetattr(self._slave)
        settings[1] &= ~termios.OPOST  # the launcher's terminal turns "\n" into "\r\n"
        termios.tcsetattr(self._slave, termios.TCSANOW, settings)
        self._logs, self._directory = logs, directory
        self._transcript = Transcript()
        #: Guards the master, the transcript and the log file.
        self._receiving = threading.Lock()
        self._log: IO[bytes] | None = None
        self._begun = self._ended = False
        #: Guards the output that the console hasn't taken: the spool from the offset on.
        self._spooling = threading.Lock()
        self._spool: IO[bytes] | None = None
        self._offset = 0
        threading.Thread(target=self._work, name="raylaunch-terminal", daemon=True).start()

    def flush(self) -> None:
        """Write all output so far to the log file. Blocks."""
        with self._receiving:
            self._receive()
            self._write_log(self._transcript.rest())

    def release(self) -> None:
        """Close the terminal as soon as no process writes to it."""
        os.close(self._slave)

    def read(self, *, ended: bool) -> bytes:
        """Return new output for the console, like `FileTailer.read`."""
        if ended:
            self.flush()
        with self._spooling:
            data = b""
            if self._spool is not None:
                with contextlib.suppress(OSError):  # the disk is full
                    self._spool.seek(self._offset)
                    data = self._spool.read(CHUNK)
            if len(data) < CHUNK:
                self._drop_spool()
            else:  # end with a line, so that another source can follow
                data = data[: data.rfind(b"\n") + 1] or data
                self._offset += len(data)
            return data

    def close(self) -> None:
        """Discard the output that the console hasn't taken."""
        with self._spooling:
            self._drop_spool()

    def _drop_spool(self) -> None:
        spool, self._spool, self._offset = self._spool, None, 0
        if spool is not None:
            with contextlib.suppress(OSError):
                spool.close()

    def _work(self) -> None:
        readable = select.poll()
        readable.register(self.master, select.POLLIN)
        due = time.monotonic() + SNAPSHOT_SECONDS
        while not self._ended:
            with self._receiving:
                self._receive()
            readable.poll(1000 * max(0.0, due - time.monotonic()))
            if time.monotonic() >= due:
                self.flush()
                due = time.monotonic() + SNAPSHOT_SECONDS
        self.flush()
        with self._receiving, contextlib.suppress(OSError):
            os.close(self.master)
            log, self._log = self._log, None
            if log is not None:
                log.close()

    def _receive(self) -> None:
        """Take what the terminal holds. That is less than a chunk, so a rank that writes on can't keep the lock."""
        if not self._begun:
            self._begun = True
            self._open_log()
        data = b""
        try:
            while len(data) < CHUNK and not self._ended:
                more = os.read(self.master, CHUNK)
                data, self._ended = data + more, not more
        except BlockingIOError:
            pass
        except OSError:  # EIO: no process has the other end any more
            self._ended = True
        self._take(data)

    def _open_log(self) -> None:
        first, *others = map(Path, self._logs)
        with contextlib.suppress(OSError):  # the rank can run without a log
            notes = b"".join(map(shared_folders.read_bytes, self._logs))  # of raylaunch, about the rank's start
            self._log = open(first, "wb", buffering=0, opener=shared_folders.opener)  # noqa: SIM115 - stays open
            self._take(notes)
            with shared_folders.own_folder(first.parent) as folder:
                for path in others:
                    link = folder / f"{path.stem}.link"
                    link.symlink_to(first.name)
                    link.replace(folder / path.name)

    def _take(self, data: bytes) -> None:
        if not data:
            return
        with self._spooling, contextlib.suppress(OSError):
            if self._spool is None:
                self._spool = tempfile.SpooledTemporaryFile(BATCH, dir=self._directory)  # noqa: SIM115 - see `read`
            self._spool.seek(0, os.SEEK_END)
            self._spool.write(data)
        self._write_log(self._transcript.add(data))

    def _write_log(self, text: bytes) -> None:
        if text and self._log is not None:
            with contextlib.suppress(OSError):  # the disk is full
                self._log.write(text)


class TerminalInput(PseudoTerminal):
    """A rank's stdin. Its echo is discarded, because the launcher's terminal has echoed the keys."""

    def mode(self) -> int | None:
        """Return the flags ICANON and ECHO if a process waits for input, and otherwise None."""
        with contextlib.suppress(BlockingIOError):
            os.read(self.master, CHUNK)
        mode: int = termios.tcgetattr(self._slave)[3] & (termios.ICANON | termios.ECHO)
        if not mode & termios.ICANON:  # readline and the like wait in `select`, and turn this off meanwhile
            return mode
        try:
            os.read(self._slave, 0)
        except BlockingIOError:  # Linux's n_tty_read lets one reader in at a time, and another one is in it
            return mode
        return None

    def has_unread_keys(self) -> bool:
        """Return whether the rank has yet to read what was written."""
        return any(fcntl.ioctl(self._slave, termios.FIONREAD, bytes(4)))

    def write(self, keys: bytes) -> None:
        """Pass on what the user has typed."""
        with contextlib.suppress(BlockingIOError):  # discard keys when the input buffer is full
            os.write(self.master, keys)

    def release(self) -> None:
        """Close the terminal."""
        os.close(self._slave)
        os.close(self.master)


@dataclass(eq=False)
class RankTerminal:
    """The pseudo-terminals of one rank."""

    stdin: TerminalInput | None = None
    output: TerminalOutput | None = None
    #: The streams that are written to `output`.
    sources: Sequence[Source] = ()
    #: The mode in the last `Prompt`, and whether the rank has got a line since.
    mode: int | None = None
    answered: bool = False
    released: bool = False

    @property
    def parts(self) -> list[TerminalInput | TerminalOutput]:
        """The pseudo-terminals that are open."""
        return [] if self.released else [part for part in (self.stdin, self.output) if part is not None]

    def attach(self, request: ForkRequest) -> ForkRequest:
        """Return a request whose streams are these terminals."""
        if self.stdin is not None:
            request = replace(request, stdin=self.stdin.path)
        for source in self.sources:
            assert self.output is not None, "it has sources"
            path = self.output.path
            request = replace(request, stdout=path) if source.stream == "stdout" else replace(request, stderr=path)
        return request

    def at_prompt(self) -> bool:
        """Return whether the rank waits for the user."""
        return self.mode is not None

    def release(self) -> None:
        """Close the terminals: the rank's processes have ended."""
        for part in self.parts:
            part.release()
        self.released = True
