"""Creates the node's store, forwards new copies, and reports the edited files. See the package's docstring."""

from __future__ import annotations

import asyncio
import threading
import time
from concurrent.futures import Future
from pathlib import Path

from raylaunch._internal.core.node.hooks import AgentHooks, AgentServices
from raylaunch._internal.core.protocol.rank_command import Entry
from raylaunch._internal.plugins.kept_sources.messages import (
    ReceiveSources,
    SourceKept,
    SourceReleased,
    SourcesEdited,
    TimesRequested,
)
from raylaunch._internal.plugins.kept_sources.store import (
    SOURCE_EDITED,
    SOURCE_KEPT,
    SOURCE_RELEASED,
    SourceStore,
    read_file,
)


def hooks(agent: AgentServices) -> AgentHooks:
    store = SourceStore(agent.config.directory)
    known_paths: set[str] = set()
    edited_paths: set[str] = set()
    comparison_lock = asyncio.Lock()

    def receive(command: ReceiveSources) -> None:
        if command.sent_at is not None:
            shift = time.monotonic() - command.sent_at
            store.set_times(
                unedited_at=command.unedited_at + shift, first_generation_at=command.first_generation_at + shift
            )
        known_paths.update(command.texts)
        for path, text in command.texts.items():
            store.receive(path, text)
        for path in command.released_paths:
            store.mark_released(path)

    def forward_release(path: str) -> bool:
        agent.emit(SourceReleased(path=path))
        return True

    def forward(path: str) -> bool:
        if path not in known_paths and (text := read_file(store.copy_path(path))) is not None:
            known_paths.add(path)
            agent.emit(SourceKept(node=agent.node, path=path, text=text))
        return True

    async def notice_edit(path: str) -> bool:
        async with comparison_lock:  # The other ranks wait for the message too.
            if path in edited_paths:
                return True
            edited_paths.add(path)
            comparison: Future[list[str]] = Future()
            arguments = (sorted(known_paths), comparison)
            threading.Thread(target=find_edits, args=arguments, name="raylaunch-sources", daemon=True).start()
            if edits := await asyncio.wrap_future(comparison):
                edited_paths.update(edits)
                agent.emit(SourcesEdited(paths=edits))
        return True

    def find_edits(paths: list[str], comparison: Future[list[str]]) -> None:
        """Compare all files, so that one line names all edits. This runs in a thread, because a mount may hang."""
        comparison.set_result([path for path in paths if store.look_up(path) not in (None, read_file(path))])

    if (settings := agent.take_settings("kept_sources")) is not None:
        program = agent.config.command
        store.create(script=str(Path(agent.config.cwd, program.target)) if program.entry is Entry.SCRIPT else "")
        receive(settings)
        agent.emit(TimesRequested(node=agent.node))
    return AgentHooks(
        commands={ReceiveSources: receive},
        requests={SOURCE_KEPT: forward, SOURCE_RELEASED: forward_release, SOURCE_EDITED: notice_edit},
    )
