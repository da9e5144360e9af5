"""Keeps what only the driver knows for the journal and the status: the experiment's identity, and the warnings."""

from __future__ import annotations

import asyncio
import contextlib
import os
import re
import shlex
import subprocess
import sys
import time
from collections.abc import Callable
from typing import Any

from raylaunch._internal.core.coordinator.journal import Journal
from raylaunch._internal.core.protocol import facts
from raylaunch._internal.core.protocol.config import WorkerConfig
from raylaunch._internal.core.protocol.messages import UserMessage
from raylaunch._internal.core.protocol.rank_command import Entry
from raylaunch._internal.core.system.masking import without_secret_options, without_secrets
from raylaunch._internal.plugins.status.coordinator import MAX_MESSAGE_BYTES, StatusMessage
from raylaunch._internal.text import shorten_for_json

#: A status has the latest warning of this many kinds. Warnings that differ only in their numbers are of one kind.
MAX_WARNINGS = 10
#: How long git may take, in seconds. A large repository on a network's file system is slow.
GIT_TIMEOUT = 30.0


class Notes:
    """Writes the notes of one run into its journal. `on_change` is called when `status_fields` has a new result."""

    def __init__(self, journal: Journal, config: WorkerConfig, *, on_change: Callable[[], None]) -> None:
        self._journal = journal
        self._command = config.command
        self._on_change = on_change
        self._warnings: dict[str, StatusMessage] = {}
        self._command_line = shorten_for_json(without_secrets(_describe(config), journal.secrets), MAX_MESSAGE_BYTES)
        self._commit = ""
        journal.state(facts.Identified(at=time.monotonic(), command=self._command_line))

    def status_fields(self) -> dict[str, Any]:
        return {"command": self._command_line, "commit": self._commit, "warnings": tuple(self._warnings.values())}

    def record_warning(self, message: UserMessage) -> None:
        text = shorten_for_json(without_secrets(message.text, self._journal.secrets), MAX_MESSAGE_BYTES)
        self._journal.state(facts.Warned(at=time.monotonic(), text=text))
        kind = re.sub(r"\d+", "", text)
        self._warnings.pop(kind, None)
        self._warnings[kind] = StatusMessage(time=time.time(), text=text)
        self._warnings = dict(list(self._warnings.items())[-MAX_WARNINGS:])
        self._on_change()

    async def record_commit(self) -> None:
        """Ask git about the program's directory. A run doesn't wait for the answer."""
        is_file = self._command.entry in (Entry.SCRIPT, Entry.RUN_PATH)
        directory = os.path.join(self._command.cwd or ".", os.path.dirname(self._command.target) if is_file else "")
        with contextlib.suppress(OSError, subprocess.SubprocessError):  # There may be no git, or no repository.
            self._commit = await asyncio.to_thread(_read_commit, directory)
            self._journal.state(facts.Identified(at=time.monotonic(), command=self._command_line, commit=self._commit))
            self._on_change()


def _describe(config: WorkerConfig) -> str:
    """Return the ranks' command line, or else the function's name with the command line of the driver."""
    command = config.command
    if command.entry is Entry.FUNCTION:
        return f"{command.target or config.function_name}(), from {shlex.join(without_secret_options(sys.argv))}"
    words = ["-m", command.target] if command.entry is Entry.MODULE else [command.target]
    return shlex.join(without_secret_options([*words, *command.args]))


def _read_commit(directory: str) -> str:
    """Return the commit's hash, followed by " (edited)" if a tracked file differs from that commit."""
    # Without this option, git would rewrite the index, and could lock out a command of the user.
    command = ["git", "--no-optional-locks", "status", "--porcelain=v2", "--branch", "--untracked-files=no"]
    result = subprocess.run(
        command, cwd=directory, stdin=subprocess.DEVNULL, capture_output=True, check=True, timeout=GIT_TIMEOUT
    )
    first_line, *other_lines = result.stdout.decode(errors="replace").splitlines()
    is_edited = any(not line.startswith("#") for line in other_lines)
    return first_line.removeprefix("# branch.oid ") + (" (edited)" if is_edited else "")
