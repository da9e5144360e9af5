"""The forkserver, without Ray: what its forks are like, how their ends are reported, and that nothing is left."""

from __future__ import annotations

import asyncio
import json
import os
import signal
import subprocess
import sys
import textwrap
import threading
import time
import zipfile
from dataclasses import replace
from pathlib import Path

import psutil
import pytest

from raylaunch._internal.core.node.helper_process import HelperError, read_log_tail
from raylaunch._internal.core.node.processes import (
    ProcessHandle,
    ending_from_status,
    find_descendants,
    kill_and_wait,
    wait_for_relays,
)
from raylaunch._internal.core.node.worker import WorkerFailedError, WorkerGoneError
from raylaunch._internal.core.protocol.commands import Process
from raylaunch._internal.core.protocol.rank_command import Entry, RankCommand
from raylaunch._internal.core.protocol.rank_link import exit_record_path
from raylaunch._internal.core.system.procfs import start_time
from raylaunch._internal.failures.endings import Ending, EndKind
from raylaunch._internal.options.run_spec import RunSpec
from raylaunch._internal.plugins import PLUGINS
from raylaunch._internal.workers.forks.agent_command_worker import CommandWorker
from raylaunch._internal.workers.forks.agent_forkserver import (
    ForkserverSettings,
    ForkserverSupervisor,
    PreloadMode,
    start_forkserver,
)
from raylaunch._internal.workers.forks.agent_forkserver_client import ForkserverClient
from raylaunch._internal.workers.forks.agent_sessions import RankSessions
from raylaunch._internal.workers.forks.forkserver import DDP_MODULE
from raylaunch._internal.workers.forks.messages import ForkRequest
from tests.helpers.forkservers import SECONDS, config_for
from tests.helpers.harness import eventually, runs

pytestmark = pytest.mark.slow


class Client:
    """Blocking calls of a `CommandWorker`, whose rank gets the test's order."""

    def __init__(self, node, directory):
        config = replace(node.settings, directory=directory, command=RankCommand(Entry.PROGRAM, "true"))
        self.node = node
        # These tests never capture a rank's output, so the worker needs no terminals.
        services = {"sessions": node.sessions, "terminals": None, "on_forked": lambda: None, "on_exiting": print}
        self.worker = node.do(lambda: CommandWorker(len(node.clients), config, **services)).result()
        try:
            self.process = node.do(self.worker.start).result()
        except WorkerFailedError:
            self.close()
            raise

    def open_store(self):
        return self.node.do(self.worker.prepare).result()

    def start(self, order, generation=1):
        rank = self.worker._rank_process
        self.worker._rank_request = replace(order, env={"TORCHELASTIC_ERROR_FILE": "", **order.env})
        self.worker._session = self.node.do(self.node.sessions.add, rank, generation).result()

        async def run():
            await self.node.sessions.terminate_older(generation)  # as `join` does
            return await self.worker.run()

        self.ended = self.node.do(run)
        return rank.pid

    def wait(self):
        """Return how the rank's process has ended."""
        ending, status = self.ended.result(), self.worker._rank_client.exit_status.result()
        return ending if status is None else ending_from_status(status)

    def stop(self, seconds):
        self.node.do(self.worker.stop, seconds).result()

    def close(self):
        self.node.do(self.worker.close).result()


class Node:
    """A forkserver, and clients that request ranks from it."""

    def __init__(self, folder: Path, **settings):
        self.folder = folder
        self.directory = folder / "directory"
        self.raylet = subprocess.Popen(["cat"], stdin=subprocess.PIPE)  # ends with this process at the latest
        self.settings = config_for(self.directory, self.raylet.pid, **settings)
        environ = {**os.environ, "RAYLAUNCH_RUN_ID": "test"}
        if self.settings.preload:
            environ["PYTHONPATH"] = str(folder)
        self.forkserver, self.agent = start_forkserver(ForkserverSettings(self.settings), environ)
        worker = Process(os.getpid(), start_time(os.getpid()))
        self.exit_record = exit_record_path(str(self.directory), worker)
        self.exit_record.touch()
        self.clients: list[Client] = []
        self.orders = 0
        self.sessions = RankSessions(self.settings.spec.timeouts.shutdown, 10.0)
        self.loop = asyncio.new_event_loop()
        self.thread = threading.Thread(target=self.loop.run_forever, daemon=True)
        self.thread.start()

    def do(self, call, *arguments):
        """Call a function or a coroutine function on the agent's loop. Returns a future."""

        async def called():
            result = call(*arguments)
            return await result if asyncio.iscoroutine(result) else result

        return asyncio.run_coroutine_threadsafe(called(), self.loop)

    def client(self, directory=None):
        self.clients.append(Client(self, directory or str(self.directory)))
        return self.clients[-1]

    def order(self, text, *args, entry=Entry.SCRIPT, env=None, fresh=False, target=None):
        self.orders += 1
        self.exit_record.write_bytes(b"")  # A real worker has only one rank, but these ranks share a record.
        script = self.folder / f"script{self.orders}.py"
        script.write_text(textwrap.dedent(text))
        out, err = (self.folder / f"{self.orders}.{name}" for name in ("out", "err"))
        out.touch()
        return ForkRequest(
            entry=entry,
            target=target or script.name,
            args=args,
            cwd=str(self.folder),
            env={**os.environ, **(env or {})},
            stdout=str(out),
            stderr=str(err),
            fresh_interpreter=fresh,
            exit_record=str(self.exit_record),
            plugins=PLUGINS,
        )

    def run(self, text, *args, **options):
        """Run to the end; return (ending, stdout, stderr)."""
        order = self.order(text, *args, **options)
        client = self.client()
        client.start(order)
        ending = client.wait()
        client.close()
        asyncio.run(wait_for_relays(str(self.exit_record.parent)))
        return ending, Path(order.stdout).read_text(), Path(order.stderr).read_text()

    def start(self, text, *args, client=None, generation=1, **options):
        """Start a program that prints `up` when it is ready; return (client, pid, order)."""
        order = self.order(text, *args, **options)
        client = client or self.client()
        pid = client.start(order, generation)
        eventually(lambda: "up" in Path(order.stdout).read_text(), "it is up", SECONDS)
        return client, pid, order

    def close(self):
        """Close as an agent does: end what is left of the run."""
        self.agent.close()
        kill_and_wait(self.forkserver, SECONDS)
        for process, _ in find_descendants("token", str(self.directory)):
            kill_and_wait(process, SECONDS)
        for client in self.clients:
            client.close()
        self.do(self.sessions.terminate_older).result()
        self.do(self.loop.shutdown_default_executor).result()
        self.loop.call_soon_threadsafe(self.loop.stop)
        self.thread.join()
        self.loop.close()
        self.raylet.kill()
        self.raylet.communicate()


@pytest.fixture
def node(tmp_path):
    made = Node(tmp_path)
    yield made
    made.close()


@pytest.fixture(scope="module")
def shared(tmp_path_factory):
    """A forkserver for the tests that neither harm it nor depend on the files of earlier ranks."""
    made = Node(tmp_path_factory.mktemp("shared"))
    yield made
    made.close()


@pytest.fixture
def hasty(tmp_path):
    """A forkserver that gives ranks one second to end."""
    made = Node(tmp_path, shutdown=1.0)
    yield made
    made.close()


@pytest.fixture
def patient(tmp_path):
    """A forkserver that gives ranks more time to end than a test waits."""
    made = Node(tmp_path, shutdown=2 * SECONDS)
    yield made
    made.close()


def says(text):
    """Return a script that prints this as JSON."""
    return f"import json, os, sys, signal, random, __main__; print(json.dumps({text}))"


ENDINGS = {
    "pass": Ending(EndKind.RETURNED),
    "import sys; sys.exit()": Ending(EndKind.RETURNED),
    "import sys; sys.exit(3)": Ending(EndKind.EXITED, exit_code=3),
    "import sys; sys.exit('text')": Ending(EndKind.EXITED, exit_code=1),
    "import os; os._exit(7)": Ending(EndKind.EXITED, exit_code=7),
    "raise ValueError": Ending(EndKind.EXITED, exit_code=1),
    "raise KeyboardInterrupt": Ending(EndKind.SIGNALED, signal=signal.SIGINT),
    "import os; os.kill(os.getpid(), 9)": Ending(EndKind.SIGNALED, signal=signal.SIGKILL),
    "import os; os.kill(os.getpid(), 15)": Ending(EndKind.SIGNALED, signal=signal.SIGTERM),
    "import os; os.abort()": Ending(EndKind.SIGNALED, signal=signal.SIGABRT),
    "not python": Ending(EndKind.EXITED, exit_code=1),
}


def test_endings_are_reported_exactly(shared):
    assert {text: shared.run(text)[0] for text in ENDINGS} == ENDINGS


@pytest.mark.parametrize("text", ["pass", "raise ValueError", "raise KeyboardInterrupt", "import os; os.abort()"])
def test_endings_of_a_new_interpreter_are_reported_exactly(shared, text):
    assert shared.run(text, fresh=True)[0] == ENDINGS[text]


PRINTING = [
    "import sys; sys.exit('text')",
    "def f():\n    raise ValueError('x')\nf()",
    "not python",
    "import atexit\natexit.register(print, 'bye')\nprint('no newline', end='')\nraise KeyError(1)",
    "try:\n    1 / 0\nexcept ZeroDivisionError:\n    raise ValueError('second')",
    "import threading\nthreading.Timer(0.1, print, ['from a thread']).start()\nprint('main is done')",
    "import sys\nsys.excepthook = lambda *e: print('hook', e[0].__name__, e[2].tb_lineno)\nraise KeyError(1)",
    "import warnings; warnings.warn('look')",
]


def test_a_fork_prints_what_a_fresh_interpreter_prints(shared):
    for text in PRINTING:
        order = shared.order(text)
        client = shared.client()
        client.start(order)
        client.wait()
        fresh = subprocess.run(
            [sys.executable, "-u", order.target], cwd=shared.folder, capture_output=True, text=True, check=False
        )
        printed = Path(order.stdout).read_text(), Path(order.stderr).read_text()
        assert printed == (fresh.stdout, fresh.stderr), text


#: Without SIGHUP and SIGQUIT, which a new interpreter inherits as ignored under `nohup ... &`.
ABOUT = """{
    "argv": sys.argv, "path": sys.path, "name": __name__, "file": __file__, "main": sorted(vars(__main__)),
    "module": sys.modules["__main__"].__dict__ is globals(), "cwd": os.getcwd(), "flags": list(sys.flags),
    "executable": sys.executable, "doc": __doc__, "package": __package__, "orig": sys.orig_argv[1:],
    "blocked": list(signal.pthread_sigmask(signal.SIG_BLOCK, [])),
    "handlers": [repr(signal.getsignal(n))[:20] for n in range(1, 32) if n not in (1, 3)],
    "write_through": sys.stdout.write_through, "encoding": [sys.stdout.encoding, sys.stdout.errors, sys.stderr.errors],
    "loader": type(__loader__).__name__,
}"""


@pytest.mark.parametrize("entry", [Entry.SCRIPT, Entry.MODULE])
def test_a_fork_is_like_a_fresh_interpreter(shared, entry):
    order = shared.order(says(ABOUT), "a", "--b=c d", entry=entry, env={"PYTHONPATH": os.environ.get("PYTHONPATH", "")})
    if entry is Entry.MODULE:
        order = ForkRequest(**{**vars(order), "target": Path(order.target).stem})
    client = shared.client()
    client.start(order)
    client.wait()
    how = [order.target] if entry is Entry.SCRIPT else ["-m", order.target]
    fresh = subprocess.run(
        [sys.executable, "-u", *how, *order.args], cwd=shared.folder, capture_output=True, text=True, check=True
    )
    assert Path(order.stderr).read_text() == ""
    assert json.loads(Path(order.stdout).read_text()) == json.loads(fresh.stdout)


@pytest.mark.parametrize("kind", ["folder", "zip"])
def test_folders_and_zips_run_as_in_python(shared, kind):
    text = says("[sys.argv, sys.path, __name__, os.path.basename(__file__)]")
    if kind == "folder":
        (shared.folder / kind).mkdir()
        (shared.folder / kind / "__main__.py").write_text(text)
    else:
        with zipfile.ZipFile(shared.folder / kind, "w") as file:
            file.writestr("__main__.py", text)
    order = shared.order("", "a", env={"PYTHONPATH": os.environ.get("PYTHONPATH", "")})
    order = ForkRequest(**{**vars(order), "target": kind})
    client = shared.client()
    client.start(order)
    client.wait()
    fresh = subprocess.run(
        [sys.executable, "-u", kind, "a"], cwd=shared.folder, capture_output=True, text=True, check=True
    )
    assert json.loads(Path(order.stdout).read_text()) == json.loads(fresh.stdout)


def test_run_path_leaves_sys_path_alone(shared):
    _, out, _ = shared.run(says("[sys.argv, __name__, os.getcwd() in sys.path]"), "x", entry=Entry.RUN_PATH)
    argv, name, there = json.loads(out)
    assert (len(argv), argv[1:], name, there) == (2, ["x"], "__main__", False)


def test_a_program_is_executed(shared):
    order = shared.order("", "-c", 'echo "$0 $X"; exit 4', entry=Entry.PROGRAM, target="sh", env={"X": "y"})
    client = shared.client()
    client.start(order)
    assert client.wait() == Ending(EndKind.EXITED, exit_code=4)
    assert Path(order.stdout).read_text() == "sh y\n"
    order = shared.order("", entry=Entry.PROGRAM, target="no-such-program")
    client = shared.client()
    client.start(order)
    assert client.wait() == Ending(EndKind.EXITED, exit_code=127)
    assert "no-such-program" in Path(order.stderr).read_text()


def test_the_environment_is_the_given_one(shared):
    order = shared.order(says("dict(os.environ)"))
    given = {"A": "1", "B": "zwei\udcff", "PATH": "/bin", "TORCHELASTIC_ERROR_FILE": ""}
    client = shared.client()
    client.start(ForkRequest(**{**vars(order), "env": given}))
    client.wait()
    assert {**json.loads(Path(order.stdout).read_text()), "LC_CTYPE": ""} == {**given, "LC_CTYPE": ""}


def test_a_crash_prints_its_stack_if_wanted(shared):
    _, _, err = shared.run("import ctypes; ctypes.string_at(0)", env={"PYTHONFAULTHANDLER": "1"})
    assert "Segmentation fault" in err


def explained_ending(node, text, folder):
    client = node.client()
    client.start(node.order(text, env={"TORCHELASTIC_ERROR_FILE": str(folder / "error.json")}))
    return client.ended.result()


@pytest.mark.parametrize(
    ("handler", "message"),
    [("traceback.print_exc()", "KeyError: 'lr'"), ("print(error, file=sys.stderr)", "KeyError: 'lr'"), ("", "footer")],
)
def test_an_exception_explains_the_exit_of_a_handler_that_prints_it(shared, tmp_path, handler, message):
    """Hydra ends a program in this way."""
    text = f"""
        import sys, traceback
        try:
            raise KeyError("lr")
        except KeyError as error:
            {handler}
            print("footer", file=sys.stderr)
            sys.exit(3)
        """
    ending = explained_ending(shared, text, tmp_path)
    assert ": ".join(filter(None, [ending.error_type, ending.message])) == message
    assert ending.exit_code == 3


@pytest.mark.parametrize(("ending", "is_advised"), [("break", True), ("raise KeyError", False)])
def test_states_advice_about_break_does_not_follow_a_handled_exception(shared, tmp_path, ending, is_advised):
    text = f"""
        import sys, raylaunch
        state = raylaunch.State({{}}, path={str(tmp_path)!r})
        try:
            for _ in state.steps(9):
                {ending}
        except KeyError:
            sys.exit(1)
        """
    _, _, errors = shared.run(text)
    assert ("close()" in errors) == is_advised


@pytest.mark.parametrize("setup", ["", "faulthandler.enable()"])
def test_an_abort_like_gloos_shows_the_line_of_the_main_thread(shared, tmp_path, setup):
    text = f"""
        import ctypes, faulthandler, sys, time
        {setup}
        print("  what():  [enforce fail at pair.cc:1] op.preamble.length <= op.nbytes. 24 vs 4 /a.so", file=sys.stderr)
        libc = ctypes.CDLL(None)
        libc.pthread_create(ctypes.byref(ctypes.c_ulong()), None, libc.abort, None); time.sleep(60)
        """
    ending = explained_ending(shared, text, tmp_path)
    assert "24 vs 4" in ending.message
    assert "a.so" not in ending.message
    assert f"script{shared.orders}.py:6" in ending.message
    assert "pthread_create" in ending.traceback
    assert "rank_fork" not in ending.traceback


def test_a_rank_leads_its_own_session(node):
    clients = [node.client() for _ in range(3)]
    _, out, _ = node.run(
        says("[os.getpid(), os.getsid(0), os.readlink('/proc/self/fd/0'), os.listdir('/proc/self/fd')]")
    )
    pid, session, stdin, descriptors = json.loads(out)
    assert pid == session
    assert stdin == "/dev/null"
    # 3: of listdir; 100: the exit record; 101: for stacks
    assert set(descriptors) == {"0", "1", "2", "3", "100", "101"}
    for client in clients:
        client.close()


def test_seeds_differ(tmp_path):
    node = Node(tmp_path, preload=("numpy",))
    try:
        text = "import random, numpy; print(random.random(), numpy.random.rand())"
        drawn = [number for _ in range(3) for number in node.run(text)[1].split()]
        assert len(set(drawn)) == len(drawn) == 6
    finally:
        node.close()


def test_an_end_is_noticed_at_once(shared):
    delays = []
    for _ in range(5):
        order = shared.order("import time; print(repr(time.monotonic()), end='', flush=True); import os; os._exit(0)")
        client = shared.client()
        client.start(order)
        client.wait()
        delays.append(time.monotonic() - float(Path(order.stdout).read_text()))
        client.close()
    assert min(delays) < 0.2


CHILDREN = """
import os, signal, subprocess, sys, time
kids = [subprocess.Popen(["sleep", "1000"]).pid]
read_end, write_end = os.pipe()
fork = os.fork()
if not fork:
    if "leaves" in sys.argv:
        os.setsid()
    signal.signal(signal.SIGTERM, signal.SIG_IGN if "deaf" in sys.argv else signal.SIG_DFL)
    os.write(write_end, b"!")
    time.sleep(1000)
os.read(read_end, 1)
if "deaf" in sys.argv:
    signal.signal(signal.SIGTERM, lambda *_: print("asked", flush=True))
print(os.getpid(), fork, *kids, flush=True)
print("up", flush=True)
while True:
    time.sleep(1000)
"""


def pids_of(order):
    return [int(pid) for pid in Path(order.stdout).read_text().splitlines()[0].split()]


def gone(pids):
    eventually(lambda: not any(map(runs, pids)), f"{pids} are gone", SECONDS)


def test_closing_a_client_ends_the_ranks_session(shared):
    client, pid, order = shared.start(CHILDREN)
    pids = pids_of(order)
    assert pid in pids
    client.close()
    gone(pids)
    assert runs(shared.forkserver.pid)


@pytest.mark.parametrize("how", ["stop", "close"])
def test_a_rank_that_ignores_sigterm_is_killed(hasty, how):
    client, _, order = hasty.start(CHILDREN, "deaf")
    pids = pids_of(order)
    began = time.monotonic()
    client.stop(1.0) if how == "stop" else client.close()
    eventually(lambda: "asked" in Path(order.stdout).read_text(), "SIGTERM comes first", SECONDS)
    if how == "stop":
        client.close()  # as when a worker that didn't stop in time is killed: no second SIGTERM, no more time
    gone(pids)
    assert time.monotonic() - began >= 1.0
    assert Path(order.stdout).read_text().count("asked") == 1


def test_a_stop_has_a_time_of_its_own(hasty):
    """Before a node is drained, the ranks have until then to save, and not only `timeouts.shutdown`."""
    client, _, order = hasty.start(CHILDREN, "deaf")
    began = time.monotonic()
    client.stop(1.5)
    gone(pids_of(order))
    assert time.monotonic() - began >= 1.5
    client.close()


def test_a_stop_reaches_the_whole_session_once(shared):
    client, _, order = shared.start(CHILDREN)
    client.stop(SECONDS)
    assert client.wait() == Ending(EndKind.SIGNALED, signal=signal.SIGTERM)
    gone(pids_of(order))
    client.close()


def test_a_spare_becomes_the_rank(node):
    client = node.client()
    spares = psutil.Process(node.forkserver.pid).children()
    _, pid, _ = node.start("print('up'); input()", client=client)
    assert {spare.pid for spare in spares} == {pid, client.process.pid}


def test_the_end_of_a_spare_ends_its_worker(node):
    client = node.client()
    store = client.process
    (spare,) = {child.pid for child in psutil.Process(node.forkserver.pid).children()} - {store.pid}
    os.kill(spare, signal.SIGKILL)
    eventually(lambda: not runs(store.pid), "the store is gone", SECONDS)


def test_a_new_generation_waits_for_the_old_one(hasty):
    node = hasty
    old, _, order = node.start(CHILDREN, "deaf", generation=1)
    pids = pids_of(order)
    new, _, after = node.start(
        f"import os; print([os.path.exists(f'/proc/{{p}}/exe') for p in {pids}], 'up')", generation=2
    )
    assert Path(after.stdout).read_text() == "[False, False, False] up\n"
    assert old.wait() == Ending(EndKind.SIGNALED, signal=signal.SIGKILL)
    assert new.wait() == Ending(EndKind.RETURNED)
    old.close()
    new.close()


def test_a_waiting_order_can_be_cancelled(node):
    old, _, _ = node.start(CHILDREN, "deaf", generation=1)
    new = node.client()
    pid = new.start(node.order(""), generation=2)
    new.stop(SECONDS)
    gone([pid])
    old.stop(0.0)
    assert new.wait() == Ending(EndKind.SIGNALED, signal=signal.SIGTERM)


def test_a_dying_forkserver_ends_its_ranks(node):
    client, rank, order = node.start(CHILDREN, "deaf")
    with ProcessHandle(node.forkserver) as watch:
        watch.kill()
    gone([rank])
    assert client.wait().kind is EndKind.KILLED
    # The rank's children are left: their forkserver is gone, and no variable in their environment identifies them.
    assert {process.pid for process, _ in find_descendants("token", str(node.directory))} == set(pids_of(order)) - {
        rank
    }


def test_a_fork_is_reaped_after_its_connection(node):
    """Until then its exit status can be read, however slow the agent is."""
    client = node.client()
    with ProcessHandle(client.process) as watch:
        watch.kill()
        eventually(client.worker._client.exit_status.done, "the forkserver has reported the end")
        assert watch.exit_status() == signal.SIGKILL
    client.close()
    eventually(lambda: not psutil.Process(node.forkserver.pid).children(), "no zombie is left")


def test_the_end_of_the_raylet_ends_everything(patient):
    _client, _, order = patient.start(CHILDREN, "deaf")
    patient.raylet.kill()
    patient.raylet.wait()
    gone([*pids_of(order), patient.forkserver.pid])


def test_a_stopped_rank_is_ended_too(patient):
    client, pid, order = patient.start(CHILDREN)
    os.kill(pid, signal.SIGSTOP)
    client.close()
    gone(pids_of(order))


def test_sessions_end_without_agent_and_reaper(hasty):
    _, _, order = hasty.start(CHILDREN, "deaf")
    hasty.agent.close()
    gone([*pids_of(order), hasty.forkserver.pid])
    assert Path(order.stdout).read_text().count("asked") == 1


def test_a_process_that_left_the_session_is_found(node, python):
    worker = python(
        "from raylaunch._internal.core.protocol.exit_record import ExitRecord; import sys\n"
        f"words = ExitRecord({str(node.directory)!r}); print(words.path, flush=True); input()"
    )
    exit_record = worker.stdout.readline().strip()
    order = node.order(CHILDREN, "leaves")
    client = node.client()
    client.start(ForkRequest(**{**vars(order), "exit_record": exit_record}))
    eventually(lambda: "up" in Path(order.stdout).read_text(), "it is up", SECONDS)
    rank, left, _ = pids_of(order)
    owned = {
        process.pid: process
        for process, owner in find_descendants("token", str(node.directory))
        if owner.pid == worker.pid
    }
    assert {rank, left} <= set(owned)
    assert owned[rank] in node.sessions
    assert owned[left] not in node.sessions
    client.close()
    gone([rank])
    os.kill(left, signal.SIGKILL)


def test_a_supervisor_restarts_a_dead_forkserver(node):
    kill_and_wait(node.forkserver, SECONDS)
    supervisor = ForkserverSupervisor(ForkserverSettings(node.settings), os.environ, pytest.fail)
    supervisor.needed.set()
    eventually(supervisor.is_alive, "there is a forkserver", SECONDS)
    first = node.client()
    node.start("import signal; print('up'); signal.pause()", client=first)
    died = supervisor._forkserver
    os.kill(died.pid, signal.SIGKILL)
    assert first.wait().kind is EndKind.KILLED
    eventually(lambda: supervisor._forkserver != died and supervisor.is_alive(), "there is another", SECONDS)
    second = node.client()
    assert second.start(node.order("")) > 0
    second.wait()
    for client in (first, second):
        client.close()
    supervisor.shut_down(at_once=False)
    assert not supervisor.is_alive()


@pytest.mark.parametrize(
    ("python", "told"),
    [
        ("#!/bin/sh\necho 'No module named encodings' >&2; exit 1", "exit code 1\nNo module named encodings"),
        ("#!/bin/sh\nkill -9 $$", "killed by SIGKILL"),
        ("no program", "Exec format error"),
        ("", "Not a directory"),
    ],
    ids=["a broken interpreter", "killed at start", "no interpreter", "no folder"],
)
def test_a_failed_helper_start_gives_its_reason(tmp_path, monkeypatch, python, told):
    path = tmp_path / "python"
    path.write_text(python)
    path.chmod(0o755)
    monkeypatch.setattr(sys, "executable", str(path))
    directory = tmp_path / "directory" if python else path / "directory"
    with pytest.raises((HelperError, OSError), match=told):
        start_forkserver(ForkserverSettings(config_for(directory, os.getpid())), os.environ)


def test_a_supervisor_gives_up_when_no_forkserver_starts(tmp_path, monkeypatch):
    config = config_for(tmp_path / "directory", os.getpid())
    given_up = threading.Event()
    supervisor = ForkserverSupervisor(ForkserverSettings(config), os.environ, given_up.set)
    supervisor.needed.set()
    monkeypatch.setattr(sys, "executable", "/no/such/python")
    os.kill(supervisor._forkserver.pid, signal.SIGKILL)
    assert given_up.wait(SECONDS)
    supervisor.shut_down(at_once=False)


def test_a_supervisor_ends_a_stopped_forkserver(tmp_path, monkeypatch):
    monkeypatch.setattr(RunSpec, "lease_seconds", 1.0)
    config = config_for(tmp_path / "directory", os.getpid())
    supervisor = ForkserverSupervisor(ForkserverSettings(config), os.environ, pytest.fail)
    supervisor.needed.set()
    eventually(supervisor.is_alive, "there is one", SECONDS)
    first = supervisor._forkserver
    os.kill(first.pid, signal.SIGSTOP)
    eventually(lambda: supervisor._forkserver != first and supervisor.is_alive(), "there is another", SECONDS)
    supervisor.shut_down(at_once=False)


def test_sigterm_does_not_end_the_forkserver(node):
    """SIGTERM to all processes of a job must not end a rank that is saving."""
    client, pid, _ = node.start("import time; print('up'); time.sleep(1000)")
    os.kill(node.forkserver.pid, signal.SIGTERM)
    other = node.client()
    assert other.start(node.order("")) > 0
    assert other.wait() == Ending(EndKind.RETURNED)
    assert runs(pid)
    client.stop(SECONDS)
    assert client.wait() == Ending(EndKind.SIGNALED, signal=signal.SIGTERM)


def test_a_module_that_does_not_import_is_named(tmp_path):
    node = Node(tmp_path, preload=("no_such_module",))
    try:
        with pytest.raises(WorkerFailedError) as raised:
            node.client()
        assert "no_such_module" in raised.value.ending.message
    finally:
        node.close()


def test_an_import_that_hangs_is_named(tmp_path):
    """The forkserver ends, and its supervisor starts another one."""
    (tmp_path / "stuck.py").write_text("import time\ntime.sleep(1000)\n")
    node = Node(tmp_path, preload=("stuck",), start=0.5)
    try:
        gone([node.forkserver.pid])
        assert "stuck.py" in read_log_tail(str(node.directory), "forkserver")
    finally:
        node.close()


@pytest.mark.parametrize(
    "text",
    [
        pytest.param("import torch\ntorch.cuda._initialized = True", id="CUDA"),
        pytest.param("import threading\nthreading.Timer(1000, print).start()", id="threads"),
    ],
)
def test_an_unforkable_module_is_left_out(shared, tmp_path, text):
    (tmp_path / "unhealthy.py").write_text(text)
    settings = replace(shared.settings, directory=str(tmp_path / "other"), preload=("unhealthy", "json"))
    supervisor = ForkserverSupervisor(
        ForkserverSettings(settings), {**os.environ, "PYTHONPATH": str(tmp_path)}, lambda: None
    )
    try:
        (warning,) = eventually(lambda: supervisor.warnings, "the module is named", SECONDS)
        assert "unhealthy" in warning
        client = shared.client(settings.directory)
        assert client.start(shared.order("import sys; assert 'unhealthy' not in sys.modules")) > 0
        assert client.wait() == Ending(EndKind.RETURNED)
        client.close()
    finally:
        supervisor.shut_down(at_once=True)


def test_ranks_share_one_import_of_torch(tmp_path):
    """Import torch once for the stores, a group over env://, and the workers of DataLoader and multiprocessing."""
    node = Node(tmp_path, preload=("torch", "torch.distributed"))
    try:
        store_client = node.client()
        port = store_client.open_store()
        env = {
            "MASTER_ADDR": "127.0.0.1",
            "MASTER_PORT": str(port),
            "WORLD_SIZE": "2",
            "TORCHELASTIC_USE_AGENT_STORE": "True",
            "GLOO_SOCKET_IFNAME": "lo",
        }
        text = """
            import multiprocessing, sys

            def double(x):
                return 2 * x

            if __name__ == "__main__":  # not in the process that multiprocessing spawns
                import torch
                import torch.distributed as dist
                from torch.utils.data import DataLoader

                dist.init_process_group("gloo")
                sum = torch.tensor([1.0 + dist.get_rank()])
                dist.all_reduce(sum)
                print(sum.item())
                print(torch.initial_seed(), torch.rand(1).item())
                print(sorted(x.item() for x in DataLoader(range(4), num_workers=2)))
                with multiprocessing.get_context("spawn").Pool(1) as pool:
                    print(pool.map(double, [1, 2]))
                dist.destroy_process_group()
            """
        orders = [node.order(text, env={**env, "RANK": str(rank)}) for rank in range(2)]
        clients = [node.client() for _ in orders]
        for client, order in zip(clients, orders, strict=True):
            client.start(order)
        drawn = []
        for client, order in zip(clients, orders, strict=True):
            assert client.wait() == Ending(EndKind.RETURNED), Path(order.stderr).read_text()
            total, random_numbers, *lines = Path(order.stdout).read_text().splitlines()
            assert [total, *lines] == ["3.0", "[0, 1, 2, 3]", "[2, 4]"]
            drawn.append(set(random_numbers.split()))
        assert not drawn[0] & drawn[1]
    finally:
        node.close()


@pytest.mark.matrix
def test_a_first_ddp_model_imports_the_known_module():
    program = f"""
import sys, torch, torch.distributed as dist
dist.init_process_group("gloo", store=dist.HashStore(), rank=0, world_size=1)
assert {DDP_MODULE!r} not in sys.modules
torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(1, 1))
assert {DDP_MODULE!r} in sys.modules
"""
    subprocess.run([sys.executable, "-c", program], check=True)


def test_functions_find_ddps_imports(tmp_path):
    node = Node(tmp_path, preload=("torch",), entry=Entry.FUNCTION)
    try:
        _, out, _ = node.run(f"import sys; print({DDP_MODULE!r} in sys.modules)")
        assert out == "True\n"
    finally:
        node.close()


def test_a_failed_preload_is_tried_again(tmp_path):
    """It may have failed days ago, while another job had the node's memory."""
    (tmp_path / "flaky.py").write_text("import sys\nif not hasattr(sys, 'tried'):\n    sys.tried = 1\n    1 / 0\n")
    node = Node(tmp_path, preload=("flaky",))
    try:
        assert runs(node.client().process.pid)
    finally:
        node.close()


def test_no_preload_is_retried_beside_forks(tmp_path):
    """A crash would end them."""
    (tmp_path / "flaky.py").write_text("import os\nif hasattr(os, 'tried'):\n    os._exit(1)\nos.tried = 1\n1 / 0\n")
    node = Node(tmp_path, preload=("flaky",))
    client = ForkserverClient(str(node.directory))
    try:
        process = node.do(client.fork, PreloadMode.NONE).result()
        with pytest.raises(WorkerFailedError) as raised:
            node.client()
        assert "flaky" in raised.value.ending.message
        assert runs(process.pid)
    finally:
        node.do(client.close).result()
        node.close()


def test_an_unreadable_answer_ends_the_worker(node, monkeypatch):
    client = node.client()
    monkeypatch.setattr("raylaunch._internal.workers.forks.agent_forkserver_client.pickle", None)
    with pytest.raises(WorkerGoneError):
        client.open_store()
    gone([client.process.pid])


def test_a_stopped_forkserver_ends_without_delay(tmp_path):
    settings = config_for(tmp_path / "directory", os.getpid(), shutdown=SECONDS)
    supervisor = ForkserverSupervisor(ForkserverSettings(settings), os.environ, pytest.fail)
    os.kill(supervisor._forkserver.pid, signal.SIGSTOP)
    eventually(lambda: psutil.Process(supervisor._forkserver.pid).status() == "stopped", "it is stopped")
    began = time.monotonic()
    supervisor.shut_down(at_once=False)
    assert time.monotonic() - began < settings.spec.lease_seconds / 2


def test_only_a_needed_forkserver_is_restarted(tmp_path):
    settings = config_for(tmp_path / "directory", os.getpid())
    supervisor = ForkserverSupervisor(ForkserverSettings(settings), os.environ, pytest.fail)
    assert kill_and_wait(supervisor._forkserver, SECONDS)
    eventually(lambda: supervisor.needed._cond._waiters, "the supervisor waits", SECONDS)
    assert not supervisor.is_alive()
    supervisor.needed.set()
    eventually(supervisor.is_alive, "there is another", SECONDS)
    supervisor.shut_down(at_once=False)
