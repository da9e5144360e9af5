"""Gives the ranks of a command the terminal that the launcher has (ADR 29). Runs on the agent's event loop."""

from __future__ import annotations

import asyncio
import os
import socket
from collections.abc import Callable, Sequence

from raylaunch.core.node.hooks import AgentHooks, AgentServices, JoinedRank
from raylaunch.core.node.rank_output import STREAM_NAMES, Source
from raylaunch.core.protocol.messages import AgentEvent, UserMessage
from raylaunch.core.system.background import Background
from raylaunch.plugins.scripts.agent_command_worker import CommandWorker
from raylaunch.plugins.terminals.agent_pseudo_terminal import RankTerminal, TerminalInput, TerminalOutput
from raylaunch.plugins.terminals.messages import Keys, Prompt, Resize, TerminalStreams

#: Poll interval for whether a rank waits for input, in seconds. Linux has no event for that.
POLL_INTERVAL = 0.05


def hooks(agent: AgentServices) -> AgentHooks:
    """Return the hooks that give a command's ranks their terminals, and that pass on the keys and the size."""
    streams = agent.config.plugin_settings.get("terminals") or TerminalStreams()
    terminals = Terminals(streams, agent.config.directory, agent.emit)

    def capture_output(rank: JoinedRank, shown: Sequence[Source]) -> Sequence[Source]:
        if not isinstance(rank.worker, CommandWorker):
            return ()
        terminal = terminals.open(rank.number, shown, rank.folder)
        rank.worker.terminal = terminal
        if terminal.output is not None:
            agent.output.add(terminal.sources[0], terminal.output)
        return terminal.sources

    return AgentHooks(commands={Keys: terminals.write_keys, Resize: terminals.resize}, capture_output=capture_output)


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

    def resize(self, command: Resize) -> None:
        """See `Resize`."""
        self._size = command
        for terminal in self._ranks.values():
            for part in terminal.parts:
                part.resize(command)

    def write_keys(self, command: Keys) -> None:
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
