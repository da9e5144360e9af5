"""A script can't tell what was imported before it started: a real forkserver and small libraries, without Ray or torch.

Each case runs in three generations. Its output must be that of `python -u train.py` with the same variables.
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
from dataclasses import dataclass, field, replace
from pathlib import Path

import pytest

from raylaunch._internal.core.node.processes import wait_for_relays
from raylaunch._internal.core.node.worker import WorkerGoneError
from raylaunch._internal.core.protocol.agent_socket import AGENT_SOCKET
from raylaunch._internal.core.protocol.commands import Assignment
from raylaunch._internal.core.protocol.rank_command import Entry, RankCommand
from raylaunch._internal.core.system.env import GENERATION_VARIABLES, RANK_VARIABLES, rank_env
from raylaunch._internal.plugins import PLUGINS
from raylaunch._internal.plugins.early_imports.rank_record import modified_at, record_path
from raylaunch._internal.workers.forks.agent_forkserver import (
    SCRIPT_FORKSERVER,
    ForkserverSettings,
    ForkserverSupervisor,
    PreloadMode,
)
from raylaunch._internal.workers.forks.agent_forkserver_client import ForkserverClient
from raylaunch._internal.workers.forks.messages import ForkRequest, ImportRequest
from raylaunch.errors import Ending
from tests.helpers.forkservers import config_for

#: The end of each library. It notes whether the script had started.
NOTE = """
import sys as _sys
with open({notes!r}, "a") as _file:
    _file.write("" if hasattr(_sys.modules["__main__"], "__file__") else {name!r} + " ")
"""
SETTING = "import os\nVALUE = os.environ.get('SETTING')"
#: Only known frameworks are imported early, so the small libraries take the names of frameworks.
FRAMEWORK_NAMES = {"lib": "timm", "lib_b": "diffusers", "lib_c": "torchaudio"}


def as_frameworks(text: str) -> str:
    return re.sub(r"\blib(_[bc])?\b", lambda match: FRAMEWORK_NAMES[match[0]], text)


def variables(rank: int, generation: int) -> dict[str, str]:
    assignment = Assignment(generation, rank, rank, 0, 2, 2, 1, "127.0.0.1", 2000 + generation, generation - 1)
    assignment = replace(assignment, seed=7)
    return rank_env(assignment, run_id="r", max_restarts=1, error_file="", virtual_local_rank=False, use_gpu=False)


class Project:
    """A script with its files. Those whose names begin with `lib` are installed."""

    def __init__(self, folder: Path, files: dict[str, str], preload: tuple[str, ...] = ()) -> None:
        self.folder, self.notes = folder / "project", folder / "notes"
        for name, text in files.items():
            path = (folder / "site-packages" if name.startswith("lib") else self.folder) / f"{as_frameworks(name)}.py"
            path.parent.mkdir(exist_ok=True, parents=True)
            note = "" if name == "train" else NOTE.format(notes=str(self.notes), name=name)
            path.write_text(as_frameworks(textwrap.dedent(text)) + note)
        self.env = {**os.environ, "PYTHONPATH": str(folder / "site-packages"), "RAYLAUNCH_RUN_ID": "r"}
        self.env["CUDA_VISIBLE_DEVICES"] = ""
        self.env.pop("TORCHINDUCTOR_CACHE_DIR", None)  # An earlier test may have imported torch._dynamo.
        command = RankCommand(Entry.SCRIPT, "train.py", ("--lr=1",), cwd=str(self.folder))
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
        self.texts: list[str] = []
        #: The variables for which a generation had to start again.
        self.changed: list[str] = []

    def read_requests(self) -> None:
        """Receive the ranks' requests. A rank that reports a changed variable exits, because it gets no reply."""
        with contextlib.suppress(BlockingIOError):
            while True:
                connection, _ = self.agent.accept()
                with connection, connection.makefile() as requests:
                    fields = json.loads(requests.readline().partition(" ")[2])
                if "name" in fields:
                    self.changed.append(fields["name"])
                else:
                    self.texts.append(fields["text"])

    def advice(self) -> list[str]:
        """Return the messages that ranks have sent for the console since the last call."""
        self.read_requests()
        texts = self.texts
        self.texts = []
        return texts

    def early(self) -> list[str]:
        """Return the modules that were imported before a script had started, since the last call."""
        names = self.notes.read_text().split() if self.notes.exists() else []
        self.notes.unlink(missing_ok=True)
        return list(dict.fromkeys(names))

    def python(self, rank: int, generation: int) -> str:
        env = {**self.env, **variables(rank, generation)}
        line = [sys.executable, "-u", "train.py", "--lr=1"]
        done = subprocess.run(line, cwd=self.folder, env=env, capture_output=True, text=True, check=True)
        return done.stdout + done.stderr

    def fork(self, rank: int, generation: int, before_promotion=lambda: None) -> tuple[str | None, object]:
        """Run a rank. Returns its output, and the reply of its spare."""
        changes = len(self.changed)
        outcome = asyncio.run(self._fork(rank, generation, before_promotion))
        if len(self.changed) > changes:
            self.early()
            return asyncio.run(self._fork(rank, generation, before_promotion))
        return outcome

    async def _fork(self, rank, generation, before_promotion):
        directory = self.config.directory
        client, pinned = ForkserverClient(directory, SCRIPT_FORKSERVER), ()
        try:
            try:
                process = await client.fork(PreloadMode.PRELOAD)
            except WorkerGoneError:  # an import has crashed; the coordinator starts another worker
                process = await client.fork(PreloadMode.PRELOAD)
            if generation > 1:
                client.send(ImportRequest(record_path(directory, rank, generation - 1), self.env))
                if isinstance(pinned := await client.next_reply(), Ending):
                    return None, pinned
            before_promotion()
            out, err, exit_record = (Path(directory, f"{process.pid}.{name}") for name in ("out", "err", "txt"))
            env, cwd = {**self.env, **variables(rank, generation)}, str(self.folder)
            client.send(
                ForkRequest(
                    entry=Entry.SCRIPT,
                    target="train.py",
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
            asyncio.get_running_loop().add_reader(self.agent, self.read_requests)
            await client.exit_status
            await wait_for_relays(str(directory))
            return out.read_text() + err.read_text(), pinned
        finally:
            client.close()


@pytest.fixture
def project(tmp_path):
    made = []

    def make(files, preload=()):
        made.append(Project(tmp_path, files, preload))
        return made[-1]

    yield make
    for one in made:
        one.forkserver.shut_down(at_once=True)
        one.agent.close()


@dataclass
class Case:
    train: str
    lib: str = SETTING
    #: Whether the spare has `lib` before its promotion, and what it is pinned to then, besides the run.
    early: bool = True
    pinned: tuple[str, ...] = ()
    more: dict[str, str] = field(default_factory=dict)
    preload: tuple[str, ...] = ()


SHOW = "\nimport lib; print(lib.VALUE)"
#: Accelerate clears and restores the environment several times while it builds a Trainer.
CLEAR_AND_RESTORE = "import os\nsaved = dict(os.environ)\nos.environ.clear()\nos.environ.update(saved)\n"
SETS_DEFAULT = "import os\nos.environ.setdefault('SETTING', 'lib')"
GETS_DEFAULT = "import os\nVALUE = os.environ.setdefault('SETTING', 'lib')"
SHOW_NAMED = "\nimport lib_named; print(lib_named.VALUE)"
#: Transformers caches its lazy attributes in this way, so only the first use of an attribute requests an import.
CACHES_ATTRIBUTE = """
def __getattr__(name):
    if name != "VALUE":
        raise AttributeError(name)
    global VALUE
    from lib import VALUE
    return VALUE
"""
IF_FIRST = "import os\nif os.environ['RAYLAUNCH_GENERATION'] == '1':\n    "
IF_RESTARTED = "import os\nif os.environ['RAYLAUNCH_GENERATION'] > '1':\n    "
SET = "os.environ['SETTING'] = '1'\n"
#: No import statement names `lib` here, as when Transformers loads a model's module.
SHOW_LAZILY = "\nimport importlib; print(importlib.import_module('lib').VALUE)\n"
SEARCHES = "import os\nVALUE = [value for name, value in os.environ.items() if name.startswith('SETT')]"
CALL = "lib_b.load()\n"
#: The library imports `lib` on demand, as torch imports `torch._dynamo` for the first optimizer.
LOADS_ON_DEMAND = {"lib_b": "def load():\n    import lib\n    print(lib.VALUE)"}
NEW_FOLDER = "import os\nfolder = os.environ['MASTER_PORT']\nos.makedirs(folder, exist_ok=True)\n"
SET_PORT = "os.environ['SETTING'] = os.environ['MASTER_PORT']\n"
#: A resumed program skips the first import of `lib`, but reaches a later import.
SKIPS = f"print()\n{IF_FIRST}import lib\nimport lib_c\n"
CASES = {
    "a skipped import, and a variable that only a restart sets": Case(
        SKIPS + IF_RESTARTED + SET + SHOW, early=False, more={"lib_c": ""}
    ),
    "a skipped import, the import of its dependency, and a variable that only a restart sets": Case(
        f"print()\n{IF_FIRST}import lib\nimport lib_b\n{IF_RESTARTED}{SET}{SHOW}",
        f"import lib_b\n{SETTING}",
        early=False,
        more={"lib_b": ""},
    ),
    "a skipped import, and a constant variable above the library that depends on it": Case(
        f"{SKIPS}{SET}from lib_b import VALUE\nprint(VALUE)",
        early=False,
        more={"lib_b": "from lib import VALUE", "lib_c": ""},
    ),
    "a skipped import, and a default that only a restart sets": Case(
        f"{SKIPS}{IF_RESTARTED}os.environ.setdefault('SETTING', 'own'){SHOW}",
        GETS_DEFAULT,
        early=False,
        more={"lib_c": ""},
    ),
    "a skipped import, and a changing working directory": Case(
        f"{SKIPS}{NEW_FOLDER}os.chdir(folder){SHOW}", "import os\nVALUE = os.getcwd()", early=False, more={"lib_c": ""}
    ),
    "a skipped lazy attribute, and a changing working directory": Case(
        f"import lib_b\n{IF_FIRST}lib_b.VALUE\nimport lib_c\n{NEW_FOLDER}os.chdir(folder){SHOW}",
        "import os\nVALUE = os.getcwd()",
        early=False,
        more={"lib_b": CACHES_ATTRIBUTE, "lib_c": ""},
    ),
    "a constant working directory below a cached lazy attribute": Case(
        "import os, lib_b\nprint(lib_b.VALUE)\nos.chdir('..')\nimport lib_c",
        "import os\nVALUE = os.getcwd()",
        more={"lib_b": CACHES_ATTRIBUTE, "lib_c": "from lib_b import VALUE"},
    ),
    "a library that searches ignores a changing working directory": Case(
        f"{NEW_FOLDER}os.chdir(folder){SHOW_LAZILY}", SEARCHES
    ),
    "a skipped import, and a temporary variable around a lazy import": Case(
        f"import lib_b\n{IF_FIRST}import lib\n{IF_RESTARTED}{SET}{CALL}os.environ.pop('SETTING', None)",
        early=False,
        more=LOADS_ON_DEMAND,
    ),
    "a resumed program sets the same value from another line": Case(f"{IF_FIRST}{SET}else:\n    {SET}{SHOW}"),
    "a skipped import, and an unrelated variable": Case(
        f"{SKIPS}os.environ['OTHER'] = str(os.getpid())\nprint(__import__)", more={"lib_c": ""}
    ),
    "a skipped lazy attribute, and a changing variable": Case(
        f"import lib_b\n{IF_FIRST}lib_b.VALUE\nimport lib_c\n{SET_PORT}print(lib_b.VALUE)",
        early=False,
        more={"lib_b": CACHES_ATTRIBUTE, "lib_c": ""},
    ),
    "a skipped lazy import, a shared write, and a variable that only a restart sets": Case(
        f"import lib_b\n{IF_FIRST}{CALL}os.environ['OTHER'] = '1'\n{IF_RESTARTED}{SET}{CALL}",
        early=False,
        more=LOADS_ON_DEMAND,
    ),
    "a changing variable below a lazy import": Case(f"import os, lib_b\n{CALL}{SET_PORT}{CALL}", more=LOADS_ON_DEMAND),
    "only a restart sets a default for a library's variable": Case(
        f"{IF_RESTARTED}os.environ.setdefault('SETTING', os.environ['RAYLAUNCH_RUN_ID']){SHOW}",
        GETS_DEFAULT,
        early=False,
    ),
    "only a restart loads the variable of a lazy import with dotenv": Case(
        f"import dotenv, io, lib_b\n{IF_RESTARTED}dotenv.load_dotenv(stream=io.StringIO('SETTING=own'))\n{CALL}",
        GETS_DEFAULT,
        early=False,
        more=LOADS_ON_DEMAND,
    ),
    "the program searches the variables above a lazy import, and reads the library's variable below": Case(
        f"import os, lib_b\nsaved = {{name: os.getenv(name) for name in os.environ if 'SET' in name}}\n"
        f"{CALL}print(os.environ['SETTING'], type(os.environ))",
        GETS_DEFAULT,
        more=LOADS_ON_DEMAND,
    ),
    "a library keeps a changing working directory": Case(
        f"{NEW_FOLDER}os.chdir(folder){SHOW}", "import os\nVALUE = os.path.abspath('cache')", early=False
    ),
    "a library ignores a changing working directory, as below Hydra's chdir": Case(
        f"{NEW_FOLDER}os.chdir(folder)\nimport lib_dependency{SHOW}",
        "import lib_dependency, tempfile\nVALUE = tempfile.gettempdir()",
        more={"lib_dependency": ""},
    ),
    "the working directory changes below a lazy import": Case(
        f"import lib_b\n{CALL}{NEW_FOLDER}os.chdir(folder)", "import os\nVALUE = os.getcwd()", more=LOADS_ON_DEMAND
    ),
    "a package in preload reads a file in a changing working directory": Case(
        f"{NEW_FOLDER}os.chdir(folder)\nprint(folder, file=open('name', 'w'), flush=True){SHOW_NAMED}",
        early=False,
        more={"lib_named": "VALUE = open('name').read()"},
        preload=("lib_named",),
    ),
    "a package in preload reads an argument that only a restart adds": Case(
        f"import sys\n{IF_RESTARTED}sys.argv.append('--resume'){SHOW_NAMED}",
        early=False,
        more={"lib_named": "import sys\nVALUE = list(sys.argv)"},
        preload=("lib_named",),
    ),
    "each generation has its own copy of a package in preload": Case(
        f"{NEW_FOLDER}print('VALUE =', folder, file=open(folder + '/lib_named.py', 'w'), flush=True)\n"
        f"import sys\nsys.path.insert(0, os.path.abspath(folder)){SHOW_NAMED}",
        early=False,
        more={"lib_named": ""},
        preload=("lib_named",),
    ),
    "a call of import_module moves below a write": Case(
        f"import importlib\n{IF_FIRST}importlib.import_module('lib')\n{SET}{SHOW_LAZILY}", early=False
    ),
    "a lazy import moves below a write": Case(
        f"import lib_b\n{IF_FIRST}{CALL}{SET}{CALL}", early=False, more=LOADS_ON_DEMAND
    ),
    "a lazy import moves above a write": Case(
        f"import lib_b\n{IF_RESTARTED}{CALL}{SET}{CALL}", early=False, more=LOADS_ON_DEMAND
    ),
    "only a restart sets a variable around a cached lazy attribute": Case(
        f"import lib_b\n{IF_RESTARTED}{SET}print(lib_b.VALUE)\nos.environ.pop('SETTING', None)\nimport lib_c",
        f"{SETTING}\nos.environ['OTHER'] = 'lib'",
        early=False,
        more={"lib_b": CACHES_ATTRIBUTE, "lib_c": "from lib_b import VALUE"},
    ),
    "a constant write below a cached lazy attribute, as below numpy.random.seed": Case(
        f"import os, lib_b\nprint(lib_b.VALUE)\n{SET}lib_b.load(){SHOW}\nimport lib_c",
        more={"lib_b": CACHES_ATTRIBUTE + LOADS_ON_DEMAND["lib_b"], "lib_c": "from lib_b import VALUE"},
    ),
    "a constant write below a lazy import": Case(f"import os, lib_b\n{CALL}{SET}{CALL}", more=LOADS_ON_DEMAND),
    "fsspec searches for a variable that only a restart sets": Case(
        f"{IF_RESTARTED}os.environ['FSSPEC_S3_ENDPOINT_URL'] = 'backup'{SHOW}",
        "from fsspec.config import conf as VALUE",
        early=False,
    ),
    "fsspec ignores a changing variable": Case(
        "import os\nos.environ['OTHER'] = str(os.getpid())" + SHOW, "import fsspec\nVALUE = 1"
    ),
    "a library searches for a changing variable": Case(
        "import os\nos.environ['SETTING'] = os.environ['MASTER_PORT']" + SHOW, SEARCHES, early=False
    ),
    "a library searches for a constant variable": Case(f"import os\nprint()\n{SET}{SHOW}", SEARCHES),
    "a restart sets a variable below a library that searches": Case(
        f"print()\nimport lib\n{IF_RESTARTED}{SET}{SHOW}", SEARCHES
    ),
    "a library runs a process below a changing variable, as MLflow does after wandb.init": Case(
        "import os\nos.environ['OTHER'] = str(os.getpid())" + SHOW, "import os\nVALUE = os.system('true')"
    ),
    "a package in preload runs a process that reads a variable": Case(
        f"{IF_RESTARTED}{SET}import lib_named\nprint(lib_named.VALUE)",
        early=False,
        more={"lib_named": "import os\nVALUE = os.popen('echo $SETTING').read()"},
        preload=("lib_named",),
    ),
    "a library reads bytes": Case(IF_RESTARTED + SET + SHOW, "import os\nVALUE = os.getenvb(b'SETTING')", early=False),
    "a package in preload takes the rank from a copy of all variables": Case(
        "import lib_named\nprint(lib_named.VALUE)",
        early=False,
        more={"lib_named": "import os\nVALUE = [dict(os.environ).get(name) for name in ('RANK', 'MASTER_PORT')]"},
        preload=("lib_named",),
    ),
    "a package in preload has a dependency that takes the port from such a copy": Case(
        "import lib_named\nprint(lib_named.VALUE)",
        early=False,
        more={
            "lib_named": "from lib_dependency import VALUE",
            "lib_dependency": "import os\nVALUE = dict(os.environ).get('MASTER_PORT')",
        },
        preload=("lib_named",),
    ),
    "a write moves above the import": Case(f"{IF_RESTARTED}{SET}import lib\n{SET}{SHOW}", early=False),
    "a write moves below the import": Case(f"{IF_FIRST}{SET}import lib\n{SET}{SHOW}", early=False),
    "a write moves above a lazy import": Case(IF_RESTARTED + SET + SHOW_LAZILY + SET, early=False),
    "a write moves below a lazy import": Case(IF_FIRST + SET + SHOW_LAZILY + SET, early=False),
    "the import moves above a write": Case(f"{IF_RESTARTED}import lib\n{SET}{SHOW}", early=False),
    "the import moves below a write": Case(f"{IF_FIRST}import lib\n{SET}{SHOW}", early=False),
    "the import of a dependency moves below a write": Case(
        f"{IF_FIRST}import lib_b\n{SET}{SHOW}", early=False, more={"lib_b": "import lib"}
    ),
    "the program imports a dependency itself, below a changing variable": Case(
        "import os\nos.environ['SETTING'] = os.environ['MASTER_PORT']\nimport lib_dependency" + SHOW,
        "from lib_dependency import VALUE",
        early=False,
        more={"lib_dependency": SETTING},
    ),
    "the program imports a dependency itself, above a variable": Case(
        f"import os, lib_dependency\n{SET}{SHOW}",
        "from lib_dependency import VALUE",
        early=False,
        more={"lib_dependency": SETTING},
    ),
    "the program imports a dependency itself, above the library's variable": Case(
        f"import os, lib_dependency\n{SET}{SHOW}", f"import lib_dependency\n{SETTING}", more={"lib_dependency": ""}
    ),
    "the program imports a dependency that reads the port": Case(
        "import lib_dependency" + SHOW,
        "from lib_dependency import VALUE",
        early=False,
        more={"lib_dependency": "import os\nVALUE = os.environ['MASTER_PORT']"},
    ),
    "the program imports a dependency that reads the rank": Case(
        "import lib_dependency" + SHOW,
        "from lib_dependency import VALUE",
        pinned=("rank",),
        more={"lib_dependency": "import os\nVALUE = os.environ['RANK']"},
    ),
    "a variable around a lazy import": Case(f"import os\n{SET}{SHOW_LAZILY}del os.environ['SETTING']{SHOW}"),
    "a variable that only a restart sets around a lazy import": Case(
        f"{IF_RESTARTED}{SET}{SHOW_LAZILY}os.environ.pop('SETTING', None)", early=False
    ),
    "a variable that a library sets around a lazy import, only in a restart": Case(
        f"import lib_b\n{IF_RESTARTED}lib_b.enter(){SHOW_LAZILY}lib_b.leave()",
        early=False,
        more={"lib_b": f"import os\ndef enter(): {SET}def leave(): os.environ.pop('SETTING', None)"},
    ),
    "unusual arguments of __import__": Case("print(__import__('json.decoder', fromlist=True).__name__)" + SHOW),
    "the program finds Python's own __import__ below its imports": Case(f"print(){SHOW}\nprint(__import__)"),
    "a library's variable that only a restart clears during an import": Case(
        "import os, lib_b\nsaved = dict(os.environ)\n"
        f"{IF_RESTARTED}os.environ.clear()\nimport lib\nos.environ.update(saved){SHOW}",
        early=False,
        more={"lib_b": SETS_DEFAULT},
    ),
    "a library sets a variable in a cleared environment": Case(
        "import os\nsaved = dict(os.environ)\nos.environ.clear()\nimport lib\nos.environ.update(saved)" + SHOW,
        SETS_DEFAULT + "\nVALUE = 1",
    ),
    "a resumed program calls a library from another line, as with Trainer.train": Case(
        f"import lib_b\n{IF_RESTARTED}lib_b.train()\nelse:\n    lib_b.train()",
        more={"lib_b": "def train():\n" + textwrap.indent(f"{CLEAR_AND_RESTORE}import lib\n", prefix="    ")},
        lib="import os\nVALUE = os.environ['PATH']",
    ),
    "a restored environment around a library that sets a session id, as MLflow does": Case(
        f"{CLEAR_AND_RESTORE}import lib_b\n{CLEAR_AND_RESTORE}import lib\nprint(lib.VALUE == os.environ['SETTING'])",
        more={"lib_b": "import os\nos.environ.setdefault('SETTING', str(os.getpid()))"},
    ),
    "a library's variable that only a restart deletes": Case(
        "import os, lib_b\nif os.environ['RAYLAUNCH_GENERATION'] > '1':\n    del os.environ['SETTING']" + SHOW,
        early=False,
        more={"lib_b": SETS_DEFAULT},
    ),
    "a library's variable that only a restart hides during an import": Case(
        "import os, lib_b\nif os.environ['RAYLAUNCH_GENERATION'] > '1':\n    del os.environ['SETTING']\n"
        "import lib\nos.environ['SETTING'] = 'lib'" + SHOW,
        early=False,
        more={"lib_b": SETS_DEFAULT},
    ),
    "a library's variable that only the first generation deletes": Case(
        "import os, lib_b\nif os.environ['RAYLAUNCH_GENERATION'] == '1':\n    del os.environ['SETTING']" + SHOW,
        early=False,
        more={"lib_b": SETS_DEFAULT},
    ),
    "a literal in the head": Case("import os\nos.environ['A'] = os.environ['SETTING'] = '1'" + SHOW),
    "a default in the head": Case("import os\nos.environ.setdefault('SETTING', '1')" + SHOW),
    "a variable after the import": Case("import os, lib\nos.environ['SETTING'] = '1'" + SHOW),
    "a variable in the user's module": Case(
        "import own" + SHOW, more={"own": "import os; os.environ['SETTING'] = 'x'"}
    ),
    "a variable that is set again": Case(
        "import os\nprint(os.getenv('SETTING'))\nos.environ['SETTING'] = '1'\nimport lib\ndel os.environ['SETTING']"
        + SHOW
    ),
    "a variable from the rank": Case("import os\nos.environ['SETTING'] = '01'[int(os.environ['RANK'])]" + SHOW),
    "variables from a file": Case(
        "import lib_own\nlib_own.load()" + SHOW,
        more={"lib_own": "import os\ndef load(): os.environ.update({'SETTING': os.getcwd()})"},
    ),
    "a variable that only the first generation sets": Case(IF_FIRST + SET + SHOW, early=False),
    "a changing variable after the import": Case(
        "print()\nimport os, lib\nos.environ['SETTING'] = str(os.getpid())" + SHOW
    ),
    "a function that is never called": Case("import os\ndef unused(): os.environ['SETTING'] = '1'" + SHOW),
    "a silenced print": Case("import builtins\nbuiltins.print = lambda *_: None" + SHOW),
    "a computed variable that no library reads": Case("import os\nos.environ['OTHER'] = str(os.getpid())" + SHOW),
    "putenv": Case(
        "import os\nos.putenv('SETTING', '1')" + SHOW,
        "import os\nVALUE = os.popen('echo $SETTING').read()",
        early=False,
    ),
    "a library reads the rank": Case(
        "import os\nos.environ.setdefault('RANK', '0')" + SHOW, "import os\nVALUE = os.getenv('RANK')", pinned=("rank",)
    ),
    "a library reads the port": Case(SHOW, "import os\nVALUE = os.environ['MASTER_PORT']", early=False),
    "a library copies all variables": Case(SHOW, "import os\nVALUE = len(dict(os.environ)['PATH'])"),
    "a library sets a variable": Case(
        "import os\nprint()\nimport lib\nprint(os.environ['SETTING'])", "import os\nos.environ['SETTING'] = 'lib'"
    ),
    "an installed package that isn't a framework": Case("import lib_own" + SHOW, more={"lib_own": "import lib"}),
    "an installed package sets a variable in a restart": Case(
        "import lib_own" + SHOW,
        early=False,
        more={
            "lib_own": """
            import os
            if os.getenv("RAYLAUNCH_GENERATION") > "1":
                os.environ["SETTING"] = "1"
            import lib
            """
        },
    ),
    "an installed module has set a variable in a restart": Case(
        "import lib_own" + SHOW,
        early=False,
        more={"lib_own": "import os\nif os.getenv('RAYLAUNCH_GENERATION') > '1':\n    os.environ['SETTING'] = '1'"},
    ),
    "a library overwrites a variable": Case(
        "import os\nos.environ['SETTING'] = 'own'\nimport lib\nprint(os.environ['SETTING'])",
        "import os\nos.environ['SETTING'] = 'lib'",
        early=False,
    ),
    "order, output, folder and arguments": Case(
        "import lib_b\nimport os\nos.chdir('..')\nimport lib",
        "import os, sys\nprint('a', os.getcwd(), sys.argv, sys.path[0])\nprint('warning', file=sys.stderr)",
        more={"lib_b": "import os\nprint('b', os.getcwd())"},
    ),
    "a library imports the user's module": Case(
        SHOW, "from own import VALUE", early=False, more={"own": "import os; VALUE = os.environ['RANK']"}
    ),
    "a library draws random numbers": Case(
        "import random\nrandom.seed(1)\nimport lib\nprint(random.random())",
        "import random\nrandom.random()",
        early=False,
    ),
    "a replaced environment": Case("import os\nos.environ = {'SETTING': '1'}" + SHOW, early=False),
    "a library starts a thread": Case(
        "import lib\nprint(lib.thread.is_alive())",
        "import threading\nthread = threading.Thread(target=threading.Event().wait, daemon=True)\nthread.start()",
    ),
    "a library looks at logging": Case(
        "import logging\nlogging.basicConfig(format='own %(msg)s')\nimport lib\nlogging.error('')",
        "import logging\nlogging.basicConfig(format='lib %(msg)s')",
    ),
    "a hidden library": Case(
        "import sys\nsys.modules['lib_b'] = None" + SHOW,
        "try:\n    from lib_b import VALUE\nexcept ImportError:\n    VALUE = 'none'",
        early=False,
        more={"lib_b": "VALUE = 'b'"},
    ),
    "a patched library": Case(
        "import lib_b\nlib_b.VALUE = 2" + SHOW, "from lib_b import VALUE", early=False, more={"lib_b": "VALUE = 1"}
    ),
    "a replaced stream": Case(
        "import io, sys\nsys.stderr = io.StringIO()\nimport lib\nprint(lib.stderr is sys.stderr)",
        "from sys import stderr",
        early=False,
    ),
    "a file with the name of one of raylaunch's imports": Case(
        "import selectors\nprint(selectors.OWN)" + SHOW, more={"selectors": "OWN = 1"}
    ),
    "a class from a spawned child": Case("""
        import multiprocessing, lib
        class Sample: pass
        if __name__ == "__main__":
            with multiprocessing.get_context("spawn").Pool(1) as pool:
                print(type(pool.apply_async(Sample).get(60)) is Sample)
        """),
}


@pytest.mark.parametrize("name", CASES)
def test_a_script_prints_what_it_prints_in_a_new_interpreter(project, name):
    case = CASES[name]
    made = project({"train": case.train, "lib": case.lib, **case.more}, preload=case.preload)
    assert made.fork(1, 1)[0] == made.python(1, 1)
    in_head = made.early()
    output, pinned = made.fork(1, 2)
    in_spare = made.early()
    assert output == made.python(1, 2)
    libraries = {"lib", "lib_b", "lib_c", "lib_dependency", *case.preload}
    assert not {*in_head, *in_spare} - libraries, "the user's code has run early"
    assert "lib" in in_head + in_spare if case.early else "lib" not in in_spare
    assert tuple(pinned) == case.pinned

    # The third generation replays the record of a rank that was a spare itself.
    assert made.fork(1, 3)[0] == made.python(1, 3)
    assert not (case.early and made.changed), "the generation has started again without a reason"


#: Makes the import of a library count as slow, but only in a rank.
SLOW = """
import sys
from raylaunch._internal.plugins.early_imports import rank_timing
if hasattr(sys.modules["__main__"], "__file__"):
    rank_timing.time = type("Clock", (), {"monotonic": lambda now=rank_timing.time.monotonic: now() + 60})
"""


def test_a_changing_variable_is_named_and_costs_only_one_additional_start(project):
    train = "import os\nos.environ['SETTING'] = str(os.getpid())\nimport lib\nprint(lib.VALUE == str(os.getpid()))"
    made = project({"train": train, "lib": SETTING + SLOW})
    made.fork(1, 1)
    assert made.advice() == []  # Only a restart is worth a message.
    assert made.fork(1, 2)[0] == "True\n"
    (message,) = made.advice()
    assert re.search(as_frameworks("lib.*SETTING"), message)
    assert made.fork(1, 3)[0] == "True\n"
    assert made.changed == ["SETTING"]


@pytest.mark.parametrize("write", [SET, "os.environ.setdefault('SETTING', '1')"], ids=["assignment", "default"])
def test_later_restarts_are_fast_again_if_a_variable_has_changed_only_once(project, write):
    made = project({"train": IF_RESTARTED + write + SHOW, "lib": GETS_DEFAULT})
    assert [made.fork(0, generation)[0] for generation in (1, 2, 3)] == [as_frameworks("lib\n"), "1\n", "1\n"]
    assert made.early() == ["lib"]
    assert made.changed == ["SETTING"]


@pytest.mark.parametrize("follows_advice", [False, True])
def test_a_lookup_above_the_import_is_named_and_costs_only_one_additional_start(project, follows_advice):
    made = project({"train": "import os\nprint(os.getenv('SETTING'))\nimport lib", "lib": GETS_DEFAULT + SLOW})
    if follows_advice:
        made.env["SETTING"] = "own"
    assert [made.fork(0, generation)[0] for generation in (1, 2, 3)] == [made.python(0, 1)] * 3
    assert made.changed == ([] if follows_advice else ["SETTING"])
    assert any("SETTING" in message for message in made.advice()) != follows_advice


def test_a_variable_from_the_restart_count_costs_at_most_two_additional_starts(project):
    train = "import os\nos.environ['SETTING'] = os.environ['TORCHELASTIC_RESTART_COUNT']"
    made = project({"train": train + SHOW, "lib": SETTING})
    assert [made.fork(0, generation)[0] for generation in (1, 2, 3, 4)] == ["0\n", "1\n", "2\n", "3\n"]
    assert len(made.changed) <= 2


@pytest.mark.parametrize("preload", [(), ("lib_slow",)])
def test_a_slow_package_is_named_and_preload_imports_it_in_the_programs_order(project, preload):
    files = {
        "train": "import os, own\nos.environ['SETTING'] = 'scratch'\nimport lib_tool",
        "own": "",
        "lib_tool": "import lib_slow\nprint(lib_slow.VALUE)",
        "lib_slow": SETTING + SLOW,
    }
    made = project(files, preload=preload)
    assert [made.fork(0, generation)[0] for generation in (1, 2)] == ["scratch\n"] * 2
    assert made.early() == list(preload)
    assert ["--preload=lib_slow" in message for message in made.advice()] == ([] if preload else [True])


def test_the_head_takes_torch_from_a_library_that_reads_the_rank(project, tmp_path):
    (tmp_path / "site-packages").mkdir()
    lightning = "import os, sys\nprint('torch' in sys.modules, os.environ['RANK'])"
    for name, text in {"hydra": "", "lightning": lightning}.items():
        (tmp_path / "site-packages" / f"{name}.py").write_text(text)
    assert project({"train": "import hydra\nimport lightning\nimport torch"}).fork(1, 1)[0] == "True 1\n"


@pytest.mark.matrix
def test_a_module_that_torch_generates_does_not_count_as_the_users_code(project):
    """torch 2.9 generates a module in a temporary directory, as soon as a program imports torchvision or Trainer."""
    made = project({"train": "import torch.distributed.nn\nimport lib", "lib": ""})
    made.fork(0, 1)
    assert made.early() == ["lib"]


@pytest.mark.matrix
def test_the_lazy_imports_of_an_optimizer_tolerate_a_new_directory_and_notice_a_new_cache(project):
    train = """
        import os, tempfile, torch
        os.chdir(tempfile.mkdtemp(dir="."))
        if os.environ["RAYLAUNCH_GENERATION"] == "3":
            os.environ.setdefault("TORCHINDUCTOR_CACHE_DIR", os.path.abspath("../cache"))
        torch.optim.SGD([torch.ones(1)])
        print(os.path.basename(os.environ["TORCHINDUCTOR_CACHE_DIR"]) == "cache")
    """
    made = project({"train": train})
    assert [made.fork(0, generation)[0].splitlines()[0] for generation in (1, 2)] == ["False", "False"]
    assert made.changed == []
    assert made.fork(0, 3)[0].splitlines()[0] == "True"


def test_forks_draw_other_numbers_from_a_librarys_generator_unless_it_has_a_seed(project):
    lib = "from random import Random\nfree, seeded = Random(), Random(1)"
    made = project({"train": "import lib\nprint(lib.free.random(), lib.seeded.random())", "lib": lib})
    one, other = (made.fork(rank, 1)[0].split() for rank in range(2))
    assert (one[0] == other[0], one[1] == other[1], made.early()) == (False, True, ["lib"])


def test_a_seed_gives_the_same_numbers_whether_or_not_a_library_has_drawn_in_the_spare(project):
    draws = "import random, numpy\nNUMBERS = random.random(), numpy.random.rand()\n"
    made = project({"train": f"print()\nimport lib\n{draws}print(*NUMBERS)", "lib": draws})
    numbers, other_ranks_numbers = (made.fork(rank, 1)[0].split() for rank in range(2))
    assert len({*numbers, *other_ranks_numbers}) == 4
    assert made.early() == []
    assert made.fork(0, 2)[0].split() == numbers
    assert made.early() == ["lib"]


def test_forks_share_the_head_until_it_reads_the_rank(project):
    files = {"train": "import lib\nimport lib_named\nimport lib_b\nprint(lib_b.RANK)", "lib": "", "lib_named": ""}
    made = project({**files, "lib_b": "import os; RANK = os.getenv('RANK')"}, preload=("lib_named",))
    assert made.fork(1, 1)[0] == "1\n"
    assert made.early() == ["lib", "lib_named", "lib_b"]
    assert made.fork(0, 1)[0] == "0\n"
    assert made.early() == []


@pytest.mark.parametrize("trouble", ["1 / 0", "os._exit(3)"])
def test_an_import_that_fails_early_costs_only_time(project, trouble):
    lib = f"import os, sys\nhasattr(sys.modules['__main__'], '__file__') or {trouble}\nVALUE = 1"
    made = project({"train": SHOW, "lib": lib})
    made.forkserver.needed.set()
    assert made.fork(0, 1)[0] == "1\n"


def test_a_spare_whose_import_raises_is_not_used(project):
    made = project({"train": "import os\nos.ready = 1" + SHOW, "lib": "import os\nVALUE = os.ready"})
    made.fork(0, 1)
    assert as_frameworks("lib") in made.fork(0, 2)[1].message


@pytest.mark.parametrize("edited", ["train", "own"])
def test_an_edit_takes_effect_in_the_next_generation(project, edited):
    made = project(
        {"train": "import lib\nimport own\nimport lib_b\nprint(lib.VALUE, lib_b.VALUE)", "own": ""}
        | dict.fromkeys(("lib", "lib_b"), SETTING)
    )
    assert made.fork(0, 1)[0] == "None None\n"
    path = made.folder / f"{edited}.py"
    output, _ = made.fork(0, 2, lambda: path.write_text(f"import os\nos.environ['SETTING'] = '1'\n{path.read_text()}"))
    assert output == made.python(0, 2) != "None None\n"
    assert "edited" in made.advice()[0]


def test_all_variables_of_a_rank_are_known():
    assert variables(0, 1).keys() - {"RAYLAUNCH_RUN_ID"} <= GENERATION_VARIABLES.union(RANK_VARIABLES)


def test_touching_an_empty_module_is_no_edit(tmp_path):
    """`evaluate.load` does so in each rank, and an edit would cost the spares."""
    module = tmp_path / "__init__.py"
    module.touch()
    before = modified_at(str(module))
    os.utime(module, (1, 1))
    assert modified_at(str(module)) == before
    module.write_text("EDITED = True")
    assert modified_at(str(module)) != before


def test_an_unfinished_record_is_not_taken_for_a_changed_variable(project):
    train = f"import os\nprint()\n{SET}if os.environ['RAYLAUNCH_GENERATION'] == '2':\n    os._exit(1)"
    made = project({"train": train + SHOW, "lib": SETTING})
    assert [made.fork(0, generation)[0] for generation in (1, 2, 3)] == ["\n1\n", "\n", "\n1\n"]
    assert made.changed == []


def test_an_early_failure_is_not_taken_for_a_changed_variable(project):
    train = "import os\nif os.environ['RAYLAUNCH_GENERATION'] > '1':\n    exit('no data')\nos.environ['SETTING'] = '1'"
    made = project({"train": train + SHOW, "lib": SETTING})
    assert [made.fork(0, generation)[0] for generation in (1, 2)] == ["1\n", "no data\n"]
    assert made.changed == []
