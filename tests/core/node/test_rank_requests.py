"""The socket by which ranks ask their node's agent."""

from __future__ import annotations

import asyncio
import fcntl
import json
import os
from pathlib import Path
from types import SimpleNamespace

import pytest
from specs import make_spec

from raylaunch.core.node.rank_requests import RequestServer
from raylaunch.core.protocol.agent_socket import ask_agent
from raylaunch.plugins.early_imports import agent as early_imports
from raylaunch.plugins.early_imports.rank_advice import IMPORT_ADVICE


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


@pytest.mark.parametrize(("spares", "preloads", "is_shown"), [(1, True, True), (0, True, False), (1, False, False)])
def test_advice_on_imports_is_dropped_if_the_user_has_turned_them_off(tmp_path: Path, spares, preloads, is_shown):
    config = SimpleNamespace(
        spec=make_spec(spares=spares), directory=str(tmp_path), calls_function=False, forks_scripts=preloads
    )
    shown = []

    async def send() -> None:
        plugin = early_imports.hooks(SimpleNamespace(config=config, emit=shown.append))
        requests = RequestServer(None, config, None, heartbeat=None, plugin_handlers=plugin.requests)
        await requests.serve()
        request = f"{IMPORT_ADVICE} {json.dumps({'text': 'slow'})}"
        assert await asyncio.to_thread(ask_agent, str(tmp_path), request, None)
        (await requests._server).close()

    asyncio.run(send())
    assert bool(shown) == is_shown
