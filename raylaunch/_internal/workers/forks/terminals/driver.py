"""Watches the launcher's terminal in the driver, and sends its size and the user's keystrokes to the ranks.

The driver reads from the terminal and changes its mode only while a rank is waiting for input. At other times, the
user's keystrokes are left for the shell or a pager. If several ranks are waiting, the lowest rank receives the input.
"""

from __future__ import annotations

import contextlib
import logging
import os
import select
import signal
import sys
import termios
import threading
from collections.abc import Callable, Sequence
from typing import Any

import ray

from raylaunch._internal.core.driver.hooks import Driver, RunHooks
from raylaunch._internal.core.protocol.rank_command import Streams, TerminalStreams
from raylaunch._internal.core.system.background import restart_thread_after_errors
from raylaunch._internal.workers.forks.terminals.messages import EOF, Keys, Prompt, Resize

logger = logging.getLogger("raylaunch")

#: How often to check the terminal's size, the ranks' prompts, and whether the launcher is in the foreground, in
#: seconds. Polling is necessary because handlers for SIGWINCH and SIGCONT would need the main thread.
POLL_INTERVAL = 0.05
#: How long restoring the terminal's mode may take, in seconds.
CLOSE_SECONDS = 1.0
# Indices into the list that `termios.tcgetattr` returns.
_LFLAG = 3
_CC = 6

_STDIN = 0
_STDOUT = 1
_STDERR = 2


def terminal_streams() -> TerminalStreams:
    """Return the standard streams that are connected to a terminal.

    If stdout and stderr are connected to different terminals, only stdout counts.
    """
    stdin_device = _terminal_device(sys.stdin, _STDIN)
    stdout_device = _terminal_device(sys.stdout, _STDOUT)
    stderr_device = _terminal_device(sys.stderr, _STDERR)
    outputs = Streams.OUT if stdout_device else Streams.NONE
    if stderr_device and (not stdout_device or stdout_device == stderr_device):
        outputs |= Streams.ERR
    return TerminalStreams(stdin=bool(stdin_device), outputs=outputs)


def _terminal_device(stream: Any, fd: int) -> int | None:
    """Return the device number of a stream's terminal, or None if the stream is redirected, replaced or closed."""
    with contextlib.suppress(AttributeError, ValueError, OSError):
        if stream.isatty() and os.isatty(fd):
            return os.fstat(fd).st_rdev
    return None


class LauncherTerminal:
    """Watches the terminal in a background thread, which calls `send` with keystrokes and size changes."""

    def __init__(self, streams: TerminalStreams, send: Callable[[Keys | Resize], None]) -> None:
        self._streams = streams
        self._send = send
        self._lock = threading.Lock()
        #: The prompts of the ranks that are waiting for input, by worker id.
        self._prompts: dict[int, Prompt] = {}
        #: The prompt that was last answered with a complete line. The rank receives no more input until its agent sends
        #: a new prompt.
        self._answered_prompt: Prompt | None = None
        #: The terminal's original settings, or None if they are currently unchanged.
        self._original_settings: list[Any] | None = None
        self._warned_about_background = False
        self._closed = threading.Event()
        self._thread = threading.Thread(target=self._poll_loop, name="raylaunch-terminal", daemon=True)

    def start(self) -> None:
        if self._streams:
            self._thread.start()

    def close(self) -> None:
        """Stop the background thread, which restores the terminal's original settings."""
        self._closed.set()
        if self._thread.is_alive():
            self._thread.join(CLOSE_SECONDS)

    def size(self) -> Resize | None:
        """Return the terminal's size, or None if there is no terminal."""
        if not self._streams:
            return None
        for fd in (_STDOUT, _STDERR, _STDIN):
            with contextlib.suppress(OSError):
                size = os.get_terminal_size(fd)
                return Resize(columns=size.columns, lines=size.lines)
        return None

    def record_prompt(self, prompt: Prompt) -> None:
        with self._lock:
            self._prompts[prompt.worker] = prompt
            if prompt.mode is None:
                del self._prompts[prompt.worker]

    def begin_generation(self) -> None:
        """Forget the previous generation's prompts, because the agent of a lost node can't withdraw them."""
        with self._lock:
            self._prompts.clear()

    # The following methods run in the background thread.

    @restart_thread_after_errors
    def _poll_loop(self) -> None:
        # The launcher may be moved to the background just before this thread accesses the terminal. Blocking these
        # signals keeps that access from suspending the whole process.
        signal.pthread_sigmask(signal.SIG_BLOCK, {signal.SIGTTIN, signal.SIGTTOU})
        size = self.size()
        while not self._closed.is_set():
            new_size = self.size()
            if new_size is not None and new_size != size:
                size = new_size
                self._send(size)

            with self._lock:
                prompt = min(self._prompts.values(), key=lambda candidate: candidate.rank, default=None)
            if not self._serve_if_connected(prompt):
                self._closed.wait(POLL_INTERVAL)
        self._serve_if_connected(None)

    def _serve_if_connected(self, prompt: Prompt | None) -> bool:
        with contextlib.suppress(OSError, termios.error):  # the terminal is gone
            return self._serve_prompt(prompt)
        return False

    def _serve_prompt(self, prompt: Prompt | None) -> bool:
        """Put the terminal into the mode that `prompt` needs, and forward keystrokes to the prompt's rank.

        Without a prompt, this restores the terminal's settings. Returns whether the call has waited for keystrokes, in
        which case the caller doesn't need to sleep.
        """
        if prompt is None and self._original_settings is None:
            return False
        if not _in_foreground():
            if prompt is not None and not self._warned_about_background:
                self._warned_about_background = True
                logger.warning("rank %d waits for input, but the launcher is in the background: use `fg`", prompt.rank)
            return False
        self._set_mode(None if prompt is None else prompt.mode)
        if prompt is None or prompt is self._answered_prompt:
            return False
        has_input = _wait_for_input(POLL_INTERVAL)
        prompt_is_current = self._prompts.get(prompt.worker) is prompt
        if has_input and prompt_is_current:
            keys = Keys(worker=prompt.worker, data=_read_keys())
            self._answered_prompt = prompt if keys.ends_line else None
            self._send(keys)
        return True

    def _set_mode(self, mode: int | None) -> None:
        """Set the terminal's ICANON and ECHO flags to `mode`, or restore the original settings if `mode` is None.

        The actual flags are checked on every call, because a shell resets them after Ctrl-Z.
        """
        if mode is None:
            original_settings = self._original_settings
            self._original_settings = None
            if original_settings is not None:
                termios.tcsetattr(_STDIN, termios.TCSANOW, original_settings)
            return

        settings = termios.tcgetattr(_STDIN)
        mask = termios.ICANON | termios.ECHO
        if settings[_LFLAG] & mask != mode:
            if self._original_settings is None:
                self._original_settings = termios.tcgetattr(_STDIN)
            settings[_LFLAG] = (settings[_LFLAG] & ~mask) | mode
            # Without ICANON, let a read return as soon as one byte is available.
            settings[_CC][termios.VMIN] = 1
            settings[_CC][termios.VTIME] = 0
            termios.tcsetattr(_STDIN, termios.TCSANOW, settings)


def _wait_for_input(timeout: float) -> bool:
    """Wait up to `timeout` seconds for stdin to become readable, and return whether it is readable."""
    readable, _, _ = select.select([_STDIN], [], [], timeout)
    return bool(readable)


def _in_foreground() -> bool:
    try:
        return os.tcgetpgrp(_STDIN) == os.getpgrp()
    except OSError:  # stdin isn't the controlling terminal, so there is no job control
        return True


def _read_keys() -> bytes:
    """Read the pending keystrokes, but at most one line. The next line may be meant for another rank or the shell."""
    keys = os.read(_STDIN, 1) or EOF
    while not keys.endswith((b"\n", EOF)) and _wait_for_input(timeout=0):
        keys += os.read(_STDIN, 1) or EOF
    return keys


def forward_terminal(driver: Driver) -> RunHooks:
    """Return the hooks that connect the launcher's terminal to the agents."""

    def send(command: Keys | Resize) -> None:
        """Send `Keys` to the rank's node, or `Resize` to all nodes whose output is shown."""
        if ray.is_initialized():
            driver.workers.send_to_shown_nodes(command, worker=command.worker if isinstance(command, Keys) else None)

    terminal = LauncherTerminal(driver.config.terminal_streams, send=lambda command: driver.call_soon(send, command))

    def begin_generation(_workers: Sequence[int], _nodes: list[str]) -> None:
        """Forget the old prompts, and send the terminal's size to the shown nodes before their workers are promoted."""
        terminal.begin_generation()
        if size := terminal.size():
            send(size)

    return RunHooks(
        before_run=terminal.start,
        messages={Prompt: terminal.record_prompt},
        before_generation=begin_generation,
        close=terminal.close,
    )
