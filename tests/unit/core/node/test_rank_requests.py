"""The socket by which ranks ask their node's agent."""

from __future__ import annotations

import fcntl
import os
from pathlib import Path
from types import SimpleNamespace

import pytest

from raylaunch._internal.core.node.rank_requests import RequestServer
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
