"""Sessions with processes that this user can't end."""

from __future__ import annotations

import asyncio
import os
from collections.abc import Iterator
from contextlib import contextmanager

import pytest

from raylaunch._internal.core.protocol.commands import Process
from raylaunch._internal.core.system.procfs import start_time
from raylaunch._internal.workers.forks.agent_sessions import RankSessions

NOBODY = 65534
LEADER = "import os, sys; os.setsid(); print('up', flush=True); sys.stdin.read()"
#: Its child remains root's, as that of sudo does.
LEADER_OF_SUDO = f"""
import os, sys
os.setsid()
if os.fork():
    os.setresuid({NOBODY}, {NOBODY}, {NOBODY})
    print('up', flush=True)
sys.stdin.read()
"""


@contextmanager
def as_nobody() -> Iterator[None]:
    os.setresuid(NOBODY, NOBODY, 0)
    try:
        yield
    finally:
        os.setresuid(0, 0, 0)


@pytest.mark.skipif(os.getuid() != 0, reason="becomes another user")
@pytest.mark.parametrize(
    ("program", "patience", "is_stuck"),
    [(LEADER, 0.0, True), (LEADER_OF_SUDO, 1000.0, False)],
    ids=["a rank that doesn't end", "a child of another user"],
)
def test_only_the_rank_itself_holds_up_the_next(python, program, patience, is_stuck):
    leader = python(program)
    assert leader.stdout.readline() == "up\n"
    sessions = RankSessions(0.0, patience)
    sessions.add(Process(leader.pid, start_time(leader.pid)), 1)
    with as_nobody():
        assert asyncio.run(sessions.terminate_older(2)) == (leader.pid if is_stuck else None)
