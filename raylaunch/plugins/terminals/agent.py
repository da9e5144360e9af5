"""Gives the ranks of a command the terminal that the launcher has (ADR 29). Runs on the agent's event loop."""

from __future__ import annotations

import asyncio
import os
import socket
from collections.abc import Callable, Sequence
from dataclasses import dataclass, replace

from raylaunch.core.node.rank_output import STREAM_NAMES, Source
from raylaunch.core.protocol.messages import AgentEvent, CommandBatch, UserMessage
from raylaunch.core.protocol.worker_calls import ForkRequest
from raylaunch.core.system.background import Background
from raylaunch.plugins.terminals.agent_pseudo_terminal import TerminalInput, TerminalOutput
from raylaunch.plugins.terminals.messages import Keys, Prompt, Resize, TerminalStreams

#: Poll interval for whether a rank waits for input, in seconds. Linux has no event for that.
POLL_INTERVAL = 0.05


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


class Terminals:
    """The terminals of a node's ranks. `streams`: those of the launcher."""

    def __init__(self, streams: TerminalStreams, directory: str, emit: Callable[[AgentEvent], None]) -> None:
        self._streams, self._directory, self._emit = streams, directory, emit
        self._size = Resize(0, 0)
        self._ranks: dict[int, RankTerminal] = {}
        self._background = Background()

    def open(self, worker: int, shown: Sequence[Source], folder: str) -> RankTerminal:
        """Return the terminal of a rank with these sources on the console, and with its log files in `folder`.

        As under torchrun, streams that are redirected or have a prefix are files.
        """
        terminal = RankTerminal()
        if not (shown and self._streams):
            return terminal
        names = [name for stream, name in STREAM_NAMES.items() if stream & self._streams.outputs]
        sources = [source for source in shown if source.stream in names and source.prefix is None]
        try:
            if self._streams.stdin:
                terminal.stdin = TerminalInput()
            if sources:
                logs = [os.path.join(folder, f"{source.stream}.log") for source in sources]
                terminal.output, terminal.sources = TerminalOutput(logs, self._directory), sources
        except OSError as error:
            self._emit(UserMessage(f"rank {shown[0].rank} on {socket.gethostname()} runs without a terminal: {error}"))
        for part in terminal.parts:
            part.resize(self._size)
        self._ranks = {number: one for number, one in self._ranks.items() if not one.released} | {worker: terminal}
        if terminal.stdin is not None:
            self._background.start(self._report_prompts(worker, shown[0].rank, terminal, terminal.stdin))
        return terminal

    def resize(self, command: Resize, _: CommandBatch) -> None:
        """See `Resize`."""
        self._size = command
        for terminal in self._ranks.values():
            for part in terminal.parts:
                part.resize(command)

    def write_keys(self, command: Keys, _: CommandBatch) -> None:
        """See `Keys`."""
        terminal = self._ranks.get(command.worker)
        if terminal is not None and terminal.stdin is not None and not terminal.released:
            terminal.stdin.write(command.data)
            terminal.answered |= command.ends_line

    async def _report_prompts(self, worker: int, rank: int, terminal: RankTerminal, stdin: TerminalInput) -> None:
        while not terminal.released:
            mode = stdin.mode()
            if mode != terminal.mode or (terminal.answered and not stdin.has_unread_keys()):
                terminal.mode, terminal.answered = mode, False
                self._emit(Prompt(worker, rank, mode))
            answered = terminal.answered
            await asyncio.sleep(POLL_INTERVAL)
            if terminal.answered and not answered:  # let the rank act on the line: it may be the last that it wants
                await asyncio.sleep(POLL_INTERVAL)
        if terminal.at_prompt():
            self._emit(Prompt(worker, rank, None))
