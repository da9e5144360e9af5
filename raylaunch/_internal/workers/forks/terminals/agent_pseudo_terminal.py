"""The pseudo-terminals that the node agent creates for a rank.

A rank has up to two: `TerminalOutput` for stdout and stderr, and `TerminalInput` for stdin. They are separate so that
the echo of the user's keystrokes doesn't end up in the rank's output. `RankTerminal` combines the two.
"""

from __future__ import annotations

import contextlib
import fcntl
import os
import select
import struct
import tempfile
import termios
import threading
from collections.abc import Sequence
from dataclasses import dataclass, replace
from pathlib import Path
from typing import IO

from raylaunch._deadlines import Deadline
from raylaunch._internal.core.node.rank_output import BATCH, CHUNK, Source
from raylaunch._internal.core.rank.output_relay import append_to_log
from raylaunch._internal.core.rank.rank_setup import relay_output
from raylaunch._internal.core.system import shared_folders
from raylaunch._internal.core.system.background import restart_thread_after_errors
from raylaunch._internal.workers.forks.messages import ForkRequest
from raylaunch._internal.workers.forks.terminals.agent_transcript import Transcript
from raylaunch._internal.workers.forks.terminals.messages import Resize

#: How often to write the current state of a progress bar, or an incomplete line, to the log file, in seconds.
FLUSH_SECONDS = 10.0
# Indices into the list that `termios.tcgetattr` returns.
_OFLAG = 1
_LFLAG = 3


class PseudoTerminal:
    """A pseudo-terminal. The agent keeps both ends open, and the rank opens the slave end through `path`.

    The constructor raises OSError if no pseudo-terminal is available.
    """

    def __init__(self) -> None:
        self.master, self._slave = os.openpty()
        self.path = os.ttyname(self._slave)
        os.set_blocking(self.master, False)
        os.set_blocking(self._slave, False)

    def resize(self, size: Resize) -> None:
        fcntl.ioctl(self._slave, termios.TIOCSWINSZ, struct.pack("4H", size.lines, size.columns, 0, 0))


class TerminalOutput(PseudoTerminal):
    """The pseudo-terminal for a rank's output.

    A background thread reads the output, and writes it to the log file as plain text. The thread also appends the raw
    output to a buffer called the *spool*. `read` takes the output for the console from the spool, so a slow console
    never blocks the rank.

    Args:
        logs: the log files of the streams that go to this terminal. A terminal merges its streams, so the first file
            receives all text, and the second file is replaced by a link to the first.
        directory: where the spool is stored once it is too large for memory.
    """

    def __init__(self, logs: Sequence[str], directory: str) -> None:
        super().__init__()
        settings = termios.tcgetattr(self._slave)
        # Don't translate "\n" to "\r\n" here, because the launcher's terminal will do that.
        settings[_OFLAG] &= ~termios.OPOST
        termios.tcsetattr(self._slave, termios.TCSANOW, settings)
        self._log_paths = logs
        self._directory = directory
        self._transcript = Transcript()
        #: Guards the master, the transcript and the log file.
        self._receive_lock = threading.Lock()
        self._log: IO[bytes] | None = None
        self._log_initialized = False
        self._at_eof = False
        #: Guards the spool and `_offset`, the position up to which the console has read the spool.
        self._spool_lock = threading.Lock()
        self._spool: IO[bytes] | None = None
        self._offset = 0
        threading.Thread(target=self._receive_loop, name="raylaunch-terminal", daemon=True).start()

    def flush(self) -> None:
        """Pass all output so far to the log's relay, including incomplete lines. This may block for some seconds."""
        with self._receive_lock:
            self._receive()
            self._write_log(self._transcript.flush())

    def release(self) -> None:
        """Close the agent's slave end. The background thread exits once the rank's processes have closed theirs."""
        os.close(self._slave)

    def read(self, *, ended: bool) -> bytes:
        """Return the next chunk of output for the console. If the rank has `ended`, flush its output first."""
        if ended:
            self.flush()
        with self._spool_lock:
            data = b""
            if self._spool is not None:
                with contextlib.suppress(OSError):  # the disk is full
                    self._spool.seek(self._offset)
                    data = self._spool.read(CHUNK)
            if len(data) < CHUNK:
                self._drop_spool()
            else:
                # Cut at a line break if possible, because the console may show another rank's output next.
                if b"\n" in data:
                    data = data[: data.rfind(b"\n") + 1]
                self._offset += len(data)
            return data

    def close(self) -> None:
        """Discard the output that the console hasn't read."""
        with self._spool_lock:
            self._drop_spool()

    def _drop_spool(self) -> None:
        spool = self._spool
        self._spool = None
        self._offset = 0
        if spool is not None:
            with contextlib.suppress(OSError):
                spool.close()

    @restart_thread_after_errors
    def _receive_loop(self) -> None:
        """Read the rank's output until the terminal is closed. This is the background thread's main function."""
        poller = select.poll()
        poller.register(self.master, select.POLLIN)
        next_flush = Deadline(FLUSH_SECONDS)
        while not self._at_eof:
            with self._receive_lock:
                self._receive()
            poller.poll(1000 * next_flush.remaining)
            if next_flush.has_passed:
                self.flush()
                next_flush = Deadline(FLUSH_SECONDS)
        self.flush()
        with self._receive_lock, contextlib.suppress(OSError):
            os.close(self.master)
            log = self._log
            self._log = None
            if log is not None:
                log.close()

    def _receive(self) -> None:
        """Read the output that is waiting in the terminal. The caller must hold `_receive_lock`.

        Reading stops after `CHUNK` bytes, which is more than a terminal can buffer. Without this limit, a rank that
        writes continuously would keep the lock from being released.
        """
        if not self._log_initialized:
            self._log_initialized = True
            self._open_log()
        data = b""
        try:
            while len(data) < CHUNK and not self._at_eof:
                chunk = os.read(self.master, CHUNK)
                data += chunk
                self._at_eof = not chunk
        except BlockingIOError:
            pass
        except OSError:  # EIO means that all processes have closed the slave end
            self._at_eof = True
        self._store_output(data)

    def _open_log(self) -> None:
        """Open the first log file, and replace the other log file by a link to it."""
        main_log, *linked_logs = map(Path, self._log_paths)
        with contextlib.suppress(OSError):  # the rank can run without a log
            # Keep the messages that raylaunch has written to the files while it set up the rank.
            notes = b"".join(map(shared_folders.read_bytes, self._log_paths))
            self._log = open(main_log, "wb", buffering=0, opener=shared_folders.opener)  # noqa: SIM115 - stays open
            relay_output(self._directory, logs=[self._log.fileno()])  # A hanging file must not stall the rank.
            self._store_output(notes)
            with shared_folders.own_folder(main_log.parent) as directory:
                for path in linked_logs:
                    link = directory / f"{path.stem}.link"
                    link.symlink_to(main_log.name)
                    link.replace(directory / path.name)

    def _store_output(self, data: bytes) -> None:
        if not data:
            return
        with self._spool_lock, contextlib.suppress(OSError):
            if self._spool is None:
                self._spool = tempfile.SpooledTemporaryFile(BATCH, dir=self._directory)  # noqa: SIM115 - see `read`
            self._spool.seek(0, os.SEEK_END)
            self._spool.write(data)
        self._write_log(self._transcript.add(data))

    def _write_log(self, text: bytes) -> None:
        if text and self._log is not None:
            append_to_log(self._log.fileno(), text, directory=self._directory)


class TerminalInput(PseudoTerminal):
    """A rank's stdin. Its echo is discarded, because the launcher's terminal has echoed the keys."""

    def poll_prompt_mode(self) -> int | None:
        """Return the terminal's ICANON and ECHO flags if a process is waiting for input, and otherwise None.

        This also discards the echo that has accumulated since the last call.
        """
        with contextlib.suppress(BlockingIOError):
            os.read(self.master, CHUNK)
        mode: int = termios.tcgetattr(self._slave)[_LFLAG] & (termios.ICANON | termios.ECHO)
        # Libraries such as readline wait in `select`, which can't be detected. But they turn ICANON off while they
        # wait.
        if not mode & termios.ICANON:
            return mode
        try:
            # Linux admits one reader at a time (n_tty_read), so this empty read fails if the rank is blocked in a read.
            os.read(self._slave, 0)
        except BlockingIOError:
            return mode
        return None

    def has_unread_keys(self) -> bool:
        (unread_bytes,) = struct.unpack("i", fcntl.ioctl(self._slave, termios.FIONREAD, bytes(4)))
        return bool(unread_bytes)

    def write(self, keys: bytes) -> None:
        with contextlib.suppress(BlockingIOError):  # discard keys when the input buffer is full
            os.write(self.master, keys)

    def release(self) -> None:
        os.close(self._slave)
        os.close(self.master)


@dataclass(eq=False)
class RankTerminal:
    """The pseudo-terminals of one rank."""

    stdin: TerminalInput | None = None
    output: TerminalOutput | None = None
    #: The streams that are written to `output`.
    sources: Sequence[Source] = ()
    #: The mode in the last `Prompt` that was sent to the driver.
    prompt_mode: int | None = None
    #: Whether a complete line of input has arrived since that `Prompt`.
    line_received: bool = False
    released: bool = False

    @property
    def open_ptys(self) -> list[TerminalInput | TerminalOutput]:
        if self.released:
            return []
        return [pty for pty in (self.stdin, self.output) if pty is not None]

    def attach(self, request: ForkRequest) -> ForkRequest:
        """Return a copy of `request` that connects the rank's standard streams to these pseudo-terminals."""
        if self.stdin is not None:
            request = replace(request, stdin=self.stdin.path)
        for source in self.sources:
            assert self.output is not None, "sources are set together with output"
            path = self.output.path
            request = replace(request, stdout=path) if source.stream == "stdout" else replace(request, stderr=path)
        return request

    def at_prompt(self) -> bool:
        return self.prompt_mode is not None

    def release(self) -> None:
        """Close the pseudo-terminals. Call this after the rank's processes have exited."""
        for pty in self.open_ptys:
            pty.release()
        self.released = True
