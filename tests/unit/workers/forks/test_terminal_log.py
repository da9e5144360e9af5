"""The output on a rank's terminal reaches its log through a relay."""

from __future__ import annotations

import asyncio
from pathlib import Path

from raylaunch._internal.core.node.processes import wait_for_relays
from raylaunch._internal.core.rank.output_relay import MARKER_SUFFIX
from raylaunch._internal.core.system.paths import make_rank_directory
from raylaunch._internal.workers.forks.terminals.agent_pseudo_terminal import TerminalOutput
from tests.helpers.harness import eventually


def test_the_log_of_a_terminal_is_complete_and_its_relay_ends_with_the_terminal(tmp_path):
    files = make_rank_directory(str(tmp_path / "job" / "1"), 1, 0)
    Path(files.stderr).write_text("a note\n")
    terminal = TerminalOutput([files.stdout, files.stderr], str(tmp_path))
    Path(terminal.path).write_text("last words\n")
    terminal.flush()
    asyncio.run(wait_for_relays(str(tmp_path)))
    assert Path(files.stdout).read_text() == Path(files.stderr).read_text() == "a note\nlast words\n"
    assert terminal.read(ended=True) == b"a note\nlast words\n"

    terminal.release()
    eventually(lambda: not list(tmp_path.glob(f"*{MARKER_SUFFIX}")), "the relay's exit", 20)
