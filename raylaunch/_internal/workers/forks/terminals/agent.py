"""Creates pseudo-terminals for the ranks of a node, and tells the driver when a rank waits for input.

This module runs on the node agent's event loop.
"""

from __future__ import annotations

import asyncio
import os
import socket
from collections.abc import Callable, Sequence

from raylaunch._internal.core.node.driver_link import OutputReader
from raylaunch._internal.core.node.rank_output import STREAM_NAMES, Source
from raylaunch._internal.core.protocol.config import WorkerConfig
from raylaunch._internal.core.protocol.messages import AgentEvent, UserMessage
from raylaunch._internal.core.system.background import Background, restart_after_errors
from raylaunch._internal.workers.forks.terminals.agent_pseudo_terminal import (
    RankTerminal,
    TerminalInput,
    TerminalOutput,
)
from raylaunch._internal.workers.forks.terminals.messages import Keys, Prompt, Resize

#: How often to check whether a rank is waiting for input, in seconds. Linux offers no notification for this.
POLL_INTERVAL = 0.05


class NodeTerminals:
    """Manages the terminals of a node's ranks."""

    def __init__(self, config: WorkerConfig, *, output: OutputReader, emit: Callable[[AgentEvent], None]) -> None:
        self._streams = config.terminal_streams
        self._directory = config.directory
        self._output = output
        self._emit = emit
        self._size = Resize(columns=0, lines=0)
        #: The ranks' terminals, by worker id.
        self._terminals: dict[int, RankTerminal] = {}
        self._background = Background()

    def open(self, worker: int, shown_sources: Sequence[Source], log_directory: str) -> RankTerminal:
        """Create the pseudo-terminals that a rank needs, which may be none.

        As under torchrun, a stream is not a terminal if it is redirected, or if its lines are shown with a prefix.

        Args:
            worker: the id of the rank's worker.
            shown_sources: the rank's output streams that are shown on the console.
            log_directory: the directory of the rank's log files.
        """
        terminal = RankTerminal()
        if not (shown_sources and self._streams):
            return terminal

        rank = shown_sources[0].rank
        stream_names = [name for stream, name in STREAM_NAMES.items() if stream & self._streams.outputs]
        sources = [source for source in shown_sources if source.stream in stream_names and source.prefix is None]
        try:
            if self._streams.stdin:
                terminal.stdin = TerminalInput()
            if sources:
                logs = [os.path.join(log_directory, f"{source.stream}.log") for source in sources]
                terminal.output = TerminalOutput(logs, self._directory)
                terminal.sources = sources
        except OSError as error:
            self._emit(UserMessage(f"rank {rank} on {socket.gethostname()} runs without a terminal: {error}"))
        for pty in terminal.open_ptys:
            pty.resize(self._size)

        if terminal.output is not None:
            self._output.add(terminal.sources[0], terminal.output)

        self._forget_released_terminals()
        self._terminals[worker] = terminal
        if terminal.stdin is not None:
            self._background.start(self._emit_prompts(worker, rank, terminal, terminal.stdin))
        return terminal

    def resize(self, command: Resize) -> None:
        """Resize all open pseudo-terminals, and remember the size for future ranks."""
        self._size = command
        for terminal in self._terminals.values():
            for pty in terminal.open_ptys:
                pty.resize(command)

    def write_keys(self, command: Keys) -> None:
        """Write the user's keystrokes to a rank's stdin, if the rank still exists."""
        terminal = self._terminals.get(command.worker)
        if terminal is not None and terminal.stdin is not None and not terminal.released:
            terminal.stdin.write(command.data)
            if command.ends_line:
                terminal.line_received = True

    def _forget_released_terminals(self) -> None:
        self._terminals = {worker: terminal for worker, terminal in self._terminals.items() if not terminal.released}

    @restart_after_errors
    async def _emit_prompts(self, worker: int, rank: int, terminal: RankTerminal, stdin: TerminalInput) -> None:
        """Poll a rank's stdin, and send a `Prompt` whenever its mode changes or the rank has consumed a line."""
        while not terminal.released:
            mode = stdin.poll_prompt_mode()
            mode_changed = mode != terminal.prompt_mode
            if mode_changed or (terminal.line_received and not stdin.has_unread_keys()):
                terminal.prompt_mode = mode
                terminal.line_received = False
                self._emit(Prompt(worker=worker, rank=rank, mode=mode))

            had_line = terminal.line_received
            await asyncio.sleep(POLL_INTERVAL)
            if terminal.line_received and not had_line:
                # A line has just arrived. Give the rank time to process it. Otherwise the rank would appear to be
                # waiting for the next line already.
                await asyncio.sleep(POLL_INTERVAL)

        if terminal.at_prompt():
            self._emit(Prompt(worker=worker, rank=rank, mode=None))
