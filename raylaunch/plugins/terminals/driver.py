"""The launcher's terminal: passes its size and the user's keys on to the ranks of a command (ADR 29).

The terminal is read, and its mode is changed, only while a rank waits for input. At other times, what the user types is
left for the shell or for a pager.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
import os
import select
import signal
import sys
import termios
import threading
from collections.abc import Callable
from dataclasses import replace
from typing import Any

import ray

from raylaunch.core.driver.hooks import Driver, DriverHooks, SessionHooks, Workers
from raylaunch.core.protocol.command import Streams
from raylaunch.core.protocol.config import WorkerConfig
from raylaunch.options import Options
from raylaunch.plugins.terminals.messages import EOF, Keys, Prompt, Resize, TerminalStreams

logger = logging.getLogger("raylaunch")

#: Poll interval for the size, for prompts, and for whether the launcher is in the foreground, in seconds. Handlers of
#: SIGWINCH and SIGCONT would need the main thread.
POLL_INTERVAL = 0.05
#: How long restoring the terminal's mode may take, in seconds.
CLOSE_SECONDS = 1.0
#: Indices in the list of `termios.tcgetattr`.
_LFLAG, _CC = 3, 6


def terminal_streams() -> TerminalStreams:
    """Return which standard streams are a terminal. If stdout and stderr are two terminals, only stdout counts."""
    stdin, stdout, stderr = _device(sys.stdin, 0), _device(sys.stdout, 1), _device(sys.stderr, 2)
    outputs = Streams.OUT if stdout else Streams.NONE
    if stderr and stdout in (0, stderr):
        outputs |= Streams.ERR
    return TerminalStreams(bool(stdin), outputs)


def _device(stream: Any, number: int) -> int:
    """Return the device number of a standard stream's terminal. 0: it has none, or was replaced or closed."""
    with contextlib.suppress(AttributeError, ValueError, OSError):
        if stream.isatty() and os.isatty(number):
            return os.fstat(number).st_rdev
    return 0


class LauncherTerminal:
    """Watches the terminal in a thread, which calls `send`."""

    def __init__(self, streams: TerminalStreams, send: Callable[[Keys | Resize], None]) -> None:
        self._streams, self._send = streams, send
        self._lock = threading.Lock()
        #: The ranks that wait for input, by worker.
        self._prompts: dict[int, Prompt] = {}
        #: The prompt that has got a line. The next line is read when its agent has reported again.
        self._answered: Prompt | None = None
        #: The terminal's settings before they were changed.
        self._found: list[Any] | None = None
        self._told_to_foreground = False
        self._closed = threading.Event()
        self._thread = threading.Thread(target=self._work, name="raylaunch-terminal", daemon=True)

    def start(self) -> None:
        """Start to watch the terminal, if there is one."""
        if self._streams:
            self._thread.start()

    def close(self) -> None:
        """Stop, and leave the terminal as it was found."""
        self._closed.set()
        if self._thread.is_alive():
            self._thread.join(CLOSE_SECONDS)

    def size(self) -> Resize | None:
        """Return the terminal's size, or None if there is no terminal."""
        for number in (1, 2, 0) if self._streams else ():
            with contextlib.suppress(OSError):
                return Resize(*os.get_terminal_size(number))
        return None

    def record(self, prompt: Prompt) -> None:
        """Record whether a rank waits for input."""
        with self._lock:
            self._prompts[prompt.worker] = prompt
            if prompt.mode is None:
                del self._prompts[prompt.worker]

    def begin_generation(self) -> None:
        """Forget the prompts of earlier ranks: a lost node doesn't withdraw them."""
        with self._lock:
            self._prompts.clear()

    # -- in the thread -----------------------------------------------------------------------------------------------

    def _work(self) -> None:
        # If the launcher is put into the background just before a call, that fails instead of stopping the process.
        signal.pthread_sigmask(signal.SIG_BLOCK, {signal.SIGTTIN, signal.SIGTTOU})
        size = self.size()
        while not self._closed.is_set():
            if (now := self.size()) is not None and now != size:
                self._send(size := now)
            with self._lock:
                prompt = min(self._prompts.values(), key=lambda one: one.rank, default=None)
            waited = False
            with contextlib.suppress(OSError, termios.error):  # the terminal is gone
                waited = self._serve(prompt)
            if not waited:
                self._closed.wait(POLL_INTERVAL)
        with contextlib.suppress(OSError, termios.error):
            self._serve(None)

    def _serve(self, prompt: Prompt | None) -> bool:
        """Set the mode that a prompt needs, and pass keys on to it. Returns whether it has waited for keys."""
        if prompt is None and self._found is None:
            return False
        if not _in_foreground():
            if prompt is not None and not self._told_to_foreground:
                self._told_to_foreground = True
                logger.warning("rank %d waits for input, but the launcher is in the background: use `fg`", prompt.rank)
            return False
        self._set_mode(None if prompt is None else prompt.mode)
        if prompt is None or prompt is self._answered:
            return False
        if select.select([0], [], [], POLL_INTERVAL)[0] and self._prompts.get(prompt.worker) is prompt:
            keys = Keys(prompt.worker, _read_keys())
            self._answered = prompt if keys.ends_line else None
            self._send(keys)
        return True

    def _set_mode(self, mode: int | None) -> None:
        """Set ICANON and ECHO, again if a shell has reset them after Ctrl-Z. None: restore the terminal's settings."""
        if mode is None:
            found, self._found = self._found, None
            if found is not None:
                termios.tcsetattr(0, termios.TCSANOW, found)
            return
        settings, flags = termios.tcgetattr(0), termios.ICANON | termios.ECHO
        if settings[_LFLAG] & flags != mode:
            self._found = self._found or termios.tcgetattr(0)
            settings[_LFLAG] = settings[_LFLAG] & ~flags | mode
            settings[_CC][termios.VMIN], settings[_CC][termios.VTIME] = 1, 0
            termios.tcsetattr(0, termios.TCSANOW, settings)


def _in_foreground() -> bool:
    try:
        return os.tcgetpgrp(0) == os.getpgrp()
    except OSError:  # it isn't the controlling terminal, so there is no job control
        return True


def _read_keys() -> bytes:
    """Read what has been typed, up to the end of a line: the next line may be for another rank, or for the shell."""
    keys = os.read(0, 1) or EOF
    while not keys.endswith((b"\n", EOF)) and select.select([0], [], [], 0)[0]:
        keys += os.read(0, 1) or EOF
    return keys


class TerminalRelay:
    """Sends the terminal's size and keys to the agents. Runs on the driver's loop."""

    def __init__(self, streams: TerminalStreams, workers: Workers) -> None:
        self.terminal = LauncherTerminal(streams, self._from_terminal)
        self._workers = workers
        self._loop: asyncio.AbstractEventLoop

    def start(self) -> None:
        """Start to watch the terminal, if there is one."""
        self._loop = asyncio.get_running_loop()
        self.terminal.start()

    def send_size(self, node: str) -> None:
        """Send the terminal's size to a node, where it must arrive before the promotion."""
        if size := self.terminal.size():
            self._workers.send(node, [size])

    def _from_terminal(self, command: Keys | Resize) -> None:
        """Send keys to their rank's node, or a size to all nodes that are shown. Called in the terminal's thread."""

        def send() -> None:
            for node in self._workers.shown_nodes() if ray.is_initialized() else ():
                if isinstance(command, Resize) or node == self._workers.node_of(command.worker):
                    self._workers.send(node, [command])

        self._loop.call_soon_threadsafe(send)


def hooks() -> DriverHooks:
    """Return this plugin's hooks for the driver."""
    return DriverHooks(configure=_configure, open_session=_open_session)


def _configure(config: WorkerConfig, _: Options) -> WorkerConfig:
    streams = TerminalStreams() if config.calls_function else terminal_streams()
    return replace(config, plugin_settings={**config.plugin_settings, "terminals": streams})


def _open_session(driver: Driver) -> SessionHooks:
    relay = TerminalRelay(driver.config.plugin_settings["terminals"], driver.workers)
    return SessionHooks(
        loop_started=relay.start,
        messages={Prompt: relay.terminal.record},
        before_generation=lambda _workers, _nodes: relay.terminal.begin_generation(),
        before_output=relay.send_size,
        loop_stopped=relay.terminal.close,
    )
