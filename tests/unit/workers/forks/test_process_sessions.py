"""Sessions with processes that ignore SIGTERM, or that this user can't end."""

from __future__ import annotations

import asyncio
import os
import signal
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


def test_a_kill_ends_a_grace_period_that_has_begun(python):
    leader = python(f"import signal; signal.signal(signal.SIGTERM, lambda *_: print('ignored', flush=True)); {LEADER}")
    assert leader.stdout.readline() == "up\n"

    async def main():
        sessions = RankSessions(stop_seconds=1000.0, kill_timeout=60.0)
        termination = sessions.terminate(sessions.add(Process(leader.pid, start_time(leader.pid)), 1), 1000.0)
        assert await asyncio.to_thread(leader.stdout.readline) == "ignored\n"
        sessions.kill_all()
        assert await asyncio.wait_for(termination, 60) is None

    asyncio.run(main())
    assert leader.wait() == -signal.SIGKILL
