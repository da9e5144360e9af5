"""A script with small libraries, which runs under plain Python or as a fork of a real forkserver, without Ray.

The unit tests create such projects with the fixture `project`.
"""

from __future__ import annotations

import asyncio
import contextlib
import json
import os
import re
import socket
import subprocess
import sys
import textwrap
from dataclasses import replace
from pathlib import Path

import pytest

from raylaunch._internal.core.node.processes import wait_for_relays
from raylaunch._internal.core.node.worker import WorkerGoneError
from raylaunch._internal.core.protocol.agent_socket import AGENT_SOCKET
from raylaunch._internal.core.protocol.commands import Assignment
from raylaunch._internal.core.protocol.rank_command import Entry, RankCommand
from raylaunch._internal.core.system.env import rank_env
from raylaunch._internal.core.system.paths import import_record_path
from raylaunch._internal.failures.endings import Ending
from raylaunch._internal.plugins import PLUGINS
from raylaunch._internal.workers.forks.agent_forkserver import (
    SCRIPT_FORKSERVER,
    ForkserverSettings,
    ForkserverSupervisor,
    PreloadMode,
)
from raylaunch._internal.workers.forks.agent_forkserver_client import ForkserverClient
from raylaunch._internal.workers.forks.messages import ForkRequest, ImportRequest
from tests.helpers.forkservers import config_for

#: The end of each library. It notes whether the script had started.
NOTE = """
import sys as _sys
with open({notes!r}, "a") as _file:
    _file.write("" if hasattr(_sys.modules["__main__"], "__file__") else {name!r} + " ")
"""


#: Only known frameworks are imported early, so the small libraries take the names of frameworks.
FRAMEWORK_NAMES = {"lib": "timm", "lib_b": "diffusers", "lib_c": "torchaudio"}


def as_frameworks(text: str) -> str:
    return re.sub(r"\blib(_[bc])?\b", lambda match: FRAMEWORK_NAMES[match[0]], text)


def variables(rank: int, generation: int) -> dict[str, str]:
    assignment = Assignment(generation, rank, rank, 0, 2, 2, 1, "127.0.0.1", 2000 + generation, generation - 1)
    assignment = replace(assignment, seed=7)
    return rank_env(assignment, run_id="r", max_restarts=1, error_file="", virtual_local_rank=False, use_gpu=False)


class Project:
    """A script with its files. Those whose names begin with `lib` are installed.

    The note at the end of a file ends the preamble, so the files whose names begin with `app` have no note.
    """

    def __init__(self, folder: Path, files: dict[str, str], preload: tuple[str, ...] = (), *, module: str = "") -> None:
        self.folder, self.notes = folder / "project", folder / "notes"
        for name, text in files.items():
            path = (folder / "site-packages" if name.startswith("lib") else self.folder) / f"{as_frameworks(name)}.py"
            path.parent.mkdir(exist_ok=True, parents=True)
            has_note = name != "train" and not name.startswith("app")
            note = NOTE.format(notes=str(self.notes), name=name) if has_note else ""
            path.write_text(as_frameworks(textwrap.dedent(text)) + note)
        self.env = {**os.environ, "PYTHONPATH": str(folder / "site-packages"), "RAYLAUNCH_RUN_ID": "r"}
        self.env["CUDA_VISIBLE_DEVICES"] = ""
        # If the old distribution pynvml 13 is installed, each import of torch adds this warning to the output.
        self.env["PYTHONWARNINGS"] = "ignore:The pynvml package is deprecated"
        self.env |= {"RAYLAUNCH_AGENT": str(folder / "agent"), "RAYLAUNCH_LEASE": "60"}
        command = RankCommand(Entry.SCRIPT, "train.py", ("--lr=1",), cwd=str(self.folder))
        if module:
            command = replace(command, entry=Entry.MODULE, target=module)
        self.program = ["-m", module] if module else ["train.py"]
        self.config = replace(
            config_for(folder / "agent", os.getpid(), tuple(map(as_frameworks, preload))), command=command
        )
        settings = ForkserverSettings(self.config, SCRIPT_FORKSERVER, sys.maxsize)
        self.forkserver = ForkserverSupervisor(settings, self.env, pytest.fail)
        self.agent = socket.socket(socket.AF_UNIX)
        agent_folder = os.open(self.config.directory, os.O_RDONLY)
        self.agent.bind(f"/proc/self/fd/{agent_folder}/{AGENT_SOCKET}")  # a socket's path can have at most 107 bytes
        os.close(agent_folder)
        self.agent.listen()
        self.agent.setblocking(False)

    def advice(self) -> list[str]:
        """Return the messages that ranks have sent for the console since the last call."""
        texts = []
        with contextlib.suppress(BlockingIOError):
            while True:
                connection, _ = self.agent.accept()
                with connection, connection.makefile() as requests:
                    texts.append(json.loads(requests.readline().partition(" ")[2])["text"])
        return texts

    def early(self) -> list[str]:
        """Return the modules that were imported before a script had started, since the last call."""
        names = self.notes.read_text().split() if self.notes.exists() else []
        self.notes.unlink(missing_ok=True)
        return list(dict.fromkeys(names))

    def python(self, rank: int, generation: int) -> str:
        env = {**self.env, **variables(rank, generation)}
        line = [sys.executable, "-u", *self.program, "--lr=1"]
        done = subprocess.run(line, cwd=self.folder, env=env, capture_output=True, text=True, check=True)
        return done.stdout + done.stderr

    def fork(
        self, rank: int, generation: int, before_promotion=lambda: None, has_spare=True
    ) -> tuple[str | None, object]:
        """Run a rank. Returns its output, and the reply of its spare."""
        return asyncio.run(self._fork(rank, generation, before_promotion, has_spare))

    async def _fork(self, rank, generation, before_promotion, has_spare):
        directory = self.config.directory
        client, pinned = ForkserverClient(directory, SCRIPT_FORKSERVER), ()
        try:
            try:
                process = await client.fork(PreloadMode.PRELOAD)
            except WorkerGoneError:  # an import has crashed; the coordinator starts another worker
                process = await client.fork(PreloadMode.PRELOAD)
            if generation > 1 and has_spare:
                client.send(ImportRequest(import_record_path(directory, rank, generation - 1), self.env))
                if isinstance(pinned := await client.next_reply(), Ending):
                    return None, pinned
            before_promotion()
            out, err, exit_record = (Path(directory, f"{process.pid}.{name}") for name in ("out", "err", "txt"))
            env, cwd = {**self.env, **variables(rank, generation)}, str(self.folder)
            # With this variable, `progress` counts steps. With the prefix "token", the tests of the forkserver would
            # take this process for one of theirs if they run at the same time.
            env["RAYLAUNCH_TOKEN"] = f"project-{process.pid}-1"
            client.send(
                ForkRequest(
                    entry=self.config.command.entry,
                    target=self.config.command.target,
                    args=("--lr=1",),
                    cwd=cwd,
                    env=env,
                    stdout=str(out),
                    stderr=str(err),
                    fresh_interpreter=False,
                    exit_record=str(exit_record),
                    plugins=PLUGINS,
                )
            )
            await client.exit_status
            await wait_for_relays(str(directory))
            return out.read_text() + err.read_text(), pinned
        finally:
            client.close()
