"""The socket by which ranks ask their node's agent."""

from __future__ import annotations

import asyncio
import fcntl
import os
from pathlib import Path
from types import SimpleNamespace

import pytest

from raylaunch._internal.core.node.rank_requests import RequestServer
from raylaunch._internal.core.protocol.agent_socket import ask_agent
from tests.helpers.specs import make_spec


def test_systemd_does_not_delete_the_folder(tmp_path: Path):
    """systemd-tmpfiles skips a folder that it can't lock."""
    requests = RequestServer(
        None, SimpleNamespace(spec=make_spec(), directory=str(tmp_path)), None, heartbeat=None, plugin_handlers={}
    )
    folder = os.open(tmp_path, os.O_RDONLY)
    with pytest.raises(BlockingIOError):
        fcntl.flock(folder, fcntl.LOCK_EX | fcntl.LOCK_NB)
    os.close(folder)
    requests._listener.close()


def test_the_error_of_a_handler_is_logged_and_the_next_request_is_answered(tmp_path: Path, caplog):
    config = SimpleNamespace(spec=make_spec(), directory=str(tmp_path))
    requests = RequestServer(None, config, None, heartbeat=None, plugin_handlers={"look_up": {1: True}.__getitem__})

    async def main() -> list[bool]:
        await requests.serve()
        return [await asyncio.to_thread(ask_agent, str(tmp_path), f"look_up {key}", 60) for key in (0, 1)]

    assert asyncio.run(main()) == [False, True]
    assert [record.exc_info[0] for record in caplog.records] == [KeyError]
    requests._listener.close()
