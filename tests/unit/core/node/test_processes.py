"""Real processes: whether one has ended, how, and which processes belong to a worker."""

from __future__ import annotations

import asyncio
import contextlib
import os
import select
import signal
import socket
import subprocess
import sys
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from types import SimpleNamespace

import psutil
import pytest

from raylaunch._internal.core.node.processes import (
    ProcessHandle,
    ending_from_status,
    exits_within,
    find_descendants,
    find_marked,
    kill_and_wait,
    kill_tree,
    recorded_workers,
)
from raylaunch._internal.core.node.reaper import claim_directory, kill_earlier_agents, start_reaper
from raylaunch._internal.core.protocol.commands import Process
from raylaunch._internal.core.protocol.exit_record import Recorded, record_ending
from raylaunch._internal.core.protocol.rank_link import exit_record_path
from raylaunch._internal.core.system.descriptors import is_own_user
from raylaunch._internal.core.system.procfs import start_time
from raylaunch._internal.failures.endings import Ending, EndKind
from raylaunch._internal.workers.forks.agent_sessions import RankSessions
from tests.helpers import old_kernel
from tests.helpers.harness import eventually, runs

SLEEPER = "import signal; print('up', flush=True); signal.pause()"


@pytest.fixture
def sleeper(python):
    """Start processes that do nothing until they are ended."""

    def start(program=SLEEPER, *arguments, **environment):
        process = python(program, *arguments, **environment)
        assert process.stdout.readline() == "up\n"
        return process

    return start


def identity(popen) -> Process:
    return Process(popen.pid, start_time(popen.pid))


def test_a_title_leaves_the_environment_alone(sleeper):
    """Both the initial one, by which `find_descendants` finds processes, and the one that the user's code sees."""
    program = """
import os
from raylaunch._internal.core.system.process_control import set_title
set_title("first")
assert "SPT_NOENV" not in os.environ
os.environ.clear()
set_title("train.py rank 1 of 2")
"""
    process = psutil.Process(sleeper(program + SLEEPER, MARK="kept").pid)
    assert process.cmdline()[0] == "train.py rank 1 of 2"
    assert process.environ()["MARK"] == "kept"


def test_a_start_time_is_read_past_any_name(sleeper):
    # the command's name is the one field of /proc/PID/stat that may contain anything
    named = sleeper("from pathlib import Path; Path('/proc/self/comm').write_text('a) R (1 2');" + SLEEPER)
    assert "a) R (1 2" in Path(f"/proc/{named.pid}/stat").read_text()
    plain = sleeper()
    assert 0 <= start_time(plain.pid) - start_time(named.pid) < 60 * os.sysconf("SC_CLK_TCK")
    assert start_time(os.getpid()) < start_time(named.pid)


def test_a_title_that_is_cut_inside_a_letter_does_not_prevent_a_kill():
    program = "open('/proc/self/comm', 'wb', buffering=0).write('wang-图像分割'.encode()); print(); input()"
    with subprocess.Popen(
        [sys.executable, "-u", "-c", program], stdin=subprocess.PIPE, stdout=subprocess.PIPE
    ) as popen:
        popen.stdout.readline()
        try:
            with ProcessHandle(identity(popen)) as handle:
                assert not handle.exiting()
                popen.kill()
                assert handle.exiting()
        finally:
            popen.kill()


def test_a_process_that_is_not_there():
    gone = Process(2**22 + 1, 1)  # above the greatest pid there can be
    assert start_time(gone.pid) is None
    with ProcessHandle(gone) as watch:
        assert watch.fileno() == -1
        assert not watch.alive()
        assert watch.wait(10)
        assert watch.exit_status() is None
        watch.kill()
    assert kill_and_wait(gone, 10)


def test_a_reused_pid_is_never_touched(sleeper):
    other = sleeper()
    with ProcessHandle(Process(other.pid, start_time(other.pid) - 1)) as watch:
        assert not watch.alive()
        watch.kill()
    assert kill_and_wait(Process(other.pid, start_time(other.pid) - 1), 0)
    with ProcessHandle(identity(other)) as watch:
        assert watch.alive()


def test_a_thread_is_not_a_process(sleeper):
    threads = sleeper("import threading; threading.Thread(target=threading.Event().wait).start();" + SLEEPER)
    (thread,) = {int(name) for name in os.listdir(f"/proc/{threads.pid}/task")} - {threads.pid}
    with ProcessHandle(Process(thread, start_time(thread))) as watch:
        assert watch.fileno() == -1


def test_no_file_descriptor_is_leaked(sleeper):
    process = identity(sleeper())
    before = os.listdir("/proc/self/fd")
    for started in (process.started, 1):
        with ProcessHandle(Process(process.pid, started)):
            pass
    watch = ProcessHandle(process)
    watch.close()
    watch.close()
    assert os.listdir("/proc/self/fd") == before


def test_a_poller_sees_the_end(sleeper):
    process = sleeper()
    with ProcessHandle(identity(process)) as watch:
        assert watch.alive()
        assert not watch.wait(0)
        assert watch.exit_status() is None
        poller = select.epoll()
        poller.register(watch, select.EPOLLIN)
        watch.kill(signal.SIGTERM)
        assert poller.poll(10)[0][0] == watch.fileno()
        poller.close()
        assert not watch.alive()
        watch.kill()


@pytest.mark.parametrize(
    ("program", "ending"),
    [
        ("import os; os._exit(7)", Ending(EndKind.EXITED, exit_code=7)),
        ("raise SystemExit(0)", Ending(EndKind.RETURNED)),
        ("import os; os.kill(os.getpid(), 9)", Ending(EndKind.SIGNALED, signal=9)),
        ("import ctypes; ctypes.string_at(0)", Ending(EndKind.SIGNALED, signal=11)),
        ("import os; os.abort()", Ending(EndKind.SIGNALED, signal=6)),
    ],
)
def test_an_exit_status_of_a_zombie_is_known(python, program, ending):
    process = python(f"input()\n{program}")
    with ProcessHandle(identity(process)) as watch:
        process.stdin.write("\n")
        process.stdin.flush()
        assert watch.wait(20)
        assert ending_from_status(watch.exit_status()) == ending  # a zombie


@pytest.mark.parametrize("stop", [False, True])
def test_processes_that_ignore_signals_are_ended(sleeper, stop):
    deaf = sleeper("import signal; signal.signal(signal.SIGTERM, signal.SIG_IGN);" + SLEEPER)
    process = identity(deaf)
    if stop:
        os.kill(deaf.pid, signal.SIGSTOP)
        os.waitid(os.P_PID, deaf.pid, os.WSTOPPED | os.WNOWAIT)
    assert kill_and_wait(process, 20)
    assert deaf.wait() == -signal.SIGKILL
    assert kill_and_wait(process, 20)


def test_waiting_is_bounded(sleeper):
    with ProcessHandle(identity(sleeper())) as watch:
        started = time.monotonic()
        assert not watch.wait(0.05)
        assert not watch.wait(-1)
        assert time.monotonic() - started >= 0.05


@pytest.mark.slow
def test_handles_work_in_a_sandbox_without_pidfds(pytestconfig):
    tests = "not_there or reused_pid or leaked or poller or zombie or bounded or descriptors or pending_sigkill"
    tests += " or is_awaited"
    line = [sys.executable, old_kernel.__file__, "EPERM", sys.executable, "-m", "pytest", __file__, "-k", tests]
    ended = subprocess.run(line, cwd=pytestconfig.rootpath, capture_output=True, text=True)
    assert ended.returncode == 0, ended.stdout + ended.stderr


STARTS_SOME = """
import os, subprocess, sys, time
from raylaunch._internal.core.protocol.commands import Process
from raylaunch._internal.core.protocol.exit_record import ExitRecord, worker_token
from raylaunch._internal.core.system.procfs import start_time
token, directory = sys.argv[1:]
me = Process(os.getpid(), start_time(os.getpid()))
os.environ["RAYLAUNCH_TOKEN"] = worker_token(token, me)
os.makedirs(directory, exist_ok=True)
ExitRecord(directory)
program = subprocess.Popen(["sleep", "1000"], start_new_session=True)
fork = os.fork()
if not fork:
    os.setsid()
    time.sleep(1000)
print(program.pid, fork, flush=True)
input()
"""


@pytest.fixture
def worker(python, tmp_path):
    """Start a process that starts a program and a fork, both in their own sessions, as a worker may."""
    pids: list[int] = []

    def start(token: str, words: str = "words"):
        process = python(STARTS_SOME, token, str(tmp_path / words))
        children = [int(pid) for pid in process.stdout.readline().split()]
        pids.extend(children)
        return process, {Process(pid, start_time(pid)) for pid in children}

    yield start
    for pid in pids:
        with contextlib.suppress(ProcessLookupError):
            os.kill(pid, signal.SIGKILL)


def test_programs_and_forks_of_a_worker_are_found(worker, sleeper, tmp_path):
    words = str(tmp_path / "words")
    mine, children = worker("run-1")
    sleeper(SLEEPER, RAYLAUNCH_TOKEN="run-11-1-1")
    sleeper(SLEEPER, OTHER_RAYLAUNCH_TOKEN="run-1-1-1")
    who = identity(mine)
    assert set(find_descendants("run-1", words)) == {(child, who) for child in children}
    assert recorded_workers(words) == [who]
    mine.kill()
    mine.wait()
    exit_record_path(words, who).unlink()
    assert set(find_descendants("run-1", words)) == {(child, who) for child in children}
    assert find_descendants("run-2", str(tmp_path)) == []


def test_a_process_that_starts_after_the_search_is_killed_with_its_tree(sleeper, tmp_path):
    tree = [sleeper(MARK=str(tmp_path))]

    def find_and_grow():
        found = list(find_marked(("MARK", str(tmp_path))))
        if len(tree) == 1:
            tree.append(sleeper(MARK=str(tmp_path)))
        return found

    assert kill_tree(find_and_grow, seconds=60) == []
    assert [process.poll() for process in tree] == [-signal.SIGKILL] * 2


#: Creates shared memory with torch and with multiprocessing, and prints the paths of both files.
SHARES_MEMORY = """
import glob, os, signal, sys, torch
from multiprocessing.shared_memory import SharedMemory
os.setsid()
torch.multiprocessing.set_sharing_strategy("file_system")
tensor = torch.zeros(1).share_memory_()
os.environ["PYTHONPATH"] = sys.argv[1]
segment = SharedMemory(create=True, size=4096)
print(*glob.glob(f"/dev/shm/torch_{os.getpid()}_*"), f"/dev/shm/{segment.name}", flush=True)
signal.pause()
"""


@pytest.mark.slow
@pytest.mark.matrix
def test_the_shared_memory_of_a_killed_rank_is_freed(python, tmp_path):
    """The cleaners outlive the rank's session and the search for strays, even if the resource tracker is slow."""
    (tmp_path / "sitecustomize.py").write_text("import time; time.sleep(2)")
    rank = python(SHARES_MEMORY, str(tmp_path), RAYLAUNCH_TOKEN="shared-1-1")
    files = [Path(name) for name in rank.stdout.readline().split()]
    cleaners = psutil.Process(rank.pid).children()
    assert len(files) == len(cleaners) == 2
    sessions = RankSessions(stop_seconds=0.0, kill_timeout=60.0)
    sessions.add(identity(rank), generation=1)
    try:
        assert asyncio.run(sessions.terminate_older()) is None
        assert find_descendants("shared", str(tmp_path)) == []
        eventually(lambda: not any(file.exists() for file in files), "the shared memory is freed")
    finally:
        for file in files:
            file.unlink(missing_ok=True)
    eventually(lambda: not any(runs(cleaner.pid) for cleaner in cleaners), "the cleaners have exited")


def reap(words, raylet, agent, lease=60.0):
    spec = SimpleNamespace(lease_seconds=lease)
    config = SimpleNamespace(token="run-1", directory=words, raylet=identity(raylet), spec=spec, actors=False)
    start_reaper(config, identity(agent))


@pytest.mark.slow
def test_the_reaper_ends_what_a_dead_worker_left(worker, sleeper, tmp_path):
    words, raylet, agent = str(tmp_path / "words"), sleeper(), sleeper()
    (first, children), (second, others) = worker("run-1"), worker("run-1")
    reap(words, raylet, agent)
    agent.kill()
    first.kill()
    eventually(lambda: not any(alive(one) for one in children), "what the first has left is gone")
    assert all(alive(one) for one in others)
    second.kill()
    eventually(lambda: not any(alive(one) for one in others), "what the second has left is gone")
    eventually(lambda: not (tmp_path / "words").exists(), "the reaper is done")


def test_the_reaper_ends_workers_of_a_dead_raylet(worker, sleeper, tmp_path):
    words, raylet, agent = str(tmp_path / "words"), sleeper(), sleeper()
    mine, children = worker("run-1")
    who = identity(mine)
    mine.send_signal(signal.SIGSTOP)
    reap(words, raylet, agent)
    raylet.kill()
    agent.kill()
    eventually(lambda: not any(alive(one) for one in (who, *children)), "worker and children are gone")


@pytest.mark.slow
def test_the_reaper_leaves_other_nodes_alone(worker, sleeper, tmp_path):
    raylet, agent = sleeper(), sleeper()
    (mine, children), (other, others) = worker("run-1", "words"), worker("run-1", "other node's words")
    who = identity(mine)
    reap(str(tmp_path / "words"), raylet, agent)
    raylet.kill()
    agent.kill()
    eventually(lambda: not (tmp_path / "words").exists(), "the reaper is done")
    assert not any(alive(one) for one in (who, *children))
    assert all(alive(one) for one in (identity(other), *others))


@pytest.mark.slow
def test_the_reaper_waits_while_its_agent_lives(worker, sleeper, tmp_path):
    words, raylet, agent = str(tmp_path / "words"), sleeper(), sleeper()
    mine, children = worker("run-1")
    reap(words, raylet, agent)
    mine.kill()
    mine.wait()
    time.sleep(0.5)  # wait for something that must not happen
    assert all(alive(one) for one in children)
    agent.kill()
    eventually(lambda: not any(alive(one) for one in children), "what the worker has left is gone")


@pytest.mark.slow
def test_the_reaper_ends_a_stopped_agent(worker, sleeper, tmp_path):
    """No other agent can start before; but a short stop does no harm."""
    words, raylet, (brief, stopped) = str(tmp_path / "words"), sleeper(), (sleeper(), sleeper())
    worker("run-1")  # without a worker the reapers would end at once
    reap(words, raylet, brief, lease=2.0)
    reap(words, raylet, stopped, lease=2.0)
    for agent in (brief, stopped):
        agent.send_signal(signal.SIGSTOP)
    time.sleep(0.5)
    brief.send_signal(signal.SIGCONT)
    assert stopped.wait(60) == -signal.SIGKILL
    assert brief.poll() is None


def test_the_next_agent_cleans_up_without_a_reaper(worker, sleeper, tmp_path):
    directory = tmp_path / "words"
    rank, children = worker("run-1")
    _, others = worker("run-2", "next agent's words")
    agent = sleeper()
    doomed = (identity(agent), identity(rank), *children)
    claim_directory(str(directory), identity(agent))
    kill_earlier_agents({"run-1": str(directory)}, grace_seconds=0.0)
    assert not any(alive(one) for one in doomed)
    assert all(alive(one) for one in others)
    assert not directory.exists()


def test_the_next_agent_lets_a_script_finish_saving(worker, tmp_path):
    rank, children = worker("run-1")
    with ThreadPoolExecutor(1) as executor:
        cleanup = executor.submit(kill_earlier_agents, {"run-1": str(tmp_path / "words")}, grace_seconds=600.0)
        time.sleep(0.5)  # wait for something that must not happen
        assert rank.poll() is None
        rank.kill()
        cleanup.result(timeout=60)
    assert not any(alive(one) for one in children)


def alive(process: Process) -> bool:
    with ProcessHandle(process) as watch:
        return watch.alive()


EXIT_RECORD = """
import ctypes, multiprocessing, os, subprocess, sys, threading
from raylaunch._internal.core.protocol.exit_record import ExitRecord
os.makedirs(sys.argv[1], exist_ok=True)
words = ExitRecord(sys.argv[1])
print('up', flush=True)
input()
"""


@pytest.fixture
def exit_record(tmp_path, python):
    """Run a program that leaves exit record; return them, its real exit code and its stderr."""

    def run(program: str) -> tuple[Ending | None, int, str]:
        process = python(EXIT_RECORD + program, str(tmp_path / "words"))
        assert process.stdout.readline() == "up\n"
        who = identity(process)
        _, errors = process.communicate("\n")
        return Recorded(exit_record_path(str(tmp_path / "words"), who)).ending(), process.returncode, errors

    return run


@pytest.mark.parametrize(
    ("program", "code", "message", "returncode"),
    [
        ("os._exit(7)", 7, "os._exit", 7),
        ("os._exit(0)", 0, "os._exit", 0),
        ("os._exit(256 + 3)", 3, "os._exit", 3),
        ("os._exit(status=7)", 7, "os._exit", 7),
        ("threading.Thread(target=os._exit, args=(5,)).start(); threading.Event().wait()", 5, "os._exit", 5),
        ("words.exit(1, 'its lease is over')", 1, "its lease is over", 1),
    ],
)
def test_os_exit_is_noted_and_done(exit_record, program, code, message, returncode):
    ending, real, _ = exit_record(program)
    assert ending == Ending(EndKind.EXITED, exit_code=code, message=message)
    assert real == returncode


@pytest.mark.parametrize(
    ("program", "number"),
    [
        ("ctypes.string_at(0)", signal.SIGSEGV),
        ("os.abort()", signal.SIGABRT),
        ("os.kill(os.getpid(), 7)", signal.SIGBUS),
        ("os.kill(os.getpid(), 4)", signal.SIGILL),
        ("os.kill(os.getpid(), 8)", signal.SIGFPE),
    ],
)
def test_a_crash_leaves_its_signal_and_its_stack(exit_record, program, number):
    ending, real, _ = exit_record(f"def train_fn():\n    {program}\ntrain_fn()")
    assert (ending.kind, ending.signal) == (EndKind.SIGNALED, number)
    assert "in train_fn" in ending.traceback
    assert real == -number


@pytest.mark.parametrize("program", ["", "sys.exit(3)", "raise ValueError", "os.kill(os.getpid(), 9)"])
def test_a_normal_end_leaves_no_exit_record(exit_record, program):
    ending, _, _ = exit_record(program)
    assert ending is None


def test_forked_children_write_no_exit_record(exit_record):
    """multiprocessing's children, such as DataLoader workers, end with os._exit; and their children may crash."""
    ending, real, errors = exit_record(
        "fork = multiprocessing.get_context('fork')\n"
        "for work, code in ((int, 0), (lambda: os._exit(7), 7), (lambda: ctypes.string_at(0), -11)):\n"
        "    child = fork.Process(target=work); child.start(); child.join()\n"
        "    assert child.exitcode == code, child.exitcode\n"
        "os.kill(os.getpid(), 9)"
    )
    assert ending is None
    assert real == -9
    assert "Segmentation fault" in errors  # on stderr, as without exit record


def test_a_full_disk_does_not_prevent_the_end(tmp_path, python):
    process = python(
        "import os, sys\n"
        "from raylaunch._internal.core.protocol.exit_record import ExitRecord\n"
        "from raylaunch._internal.core.system.procfs import start_time\n"
        "os.symlink('/dev/full', f'{sys.argv[1]}/{os.getpid()}-{start_time(os.getpid())}.txt')\n"
        "import os; os.makedirs(sys.argv[1], exist_ok=True)\n"
        "ExitRecord(sys.argv[1])\n"
        "os._exit(7)",
        str(tmp_path),
    )
    _, errors = process.communicate()
    assert process.returncode == 7, errors


def test_malformed_exit_record_are_ignored(tmp_path):
    (tmp_path / "1-2.txt").write_bytes(b"\xff\xfe raylaunch: exit soon: never\nFatal Python error: Nonsense\n")
    assert Recorded(exit_record_path(str(tmp_path), Process(1, 2))).ending() is None
    assert Recorded(exit_record_path(str(tmp_path / "nowhere"), Process(1, 2))).ending() is None


def test_missing_descriptors_do_not_count_as_an_end(python):
    process = python(
        "import os, resource\n"
        "from raylaunch._internal.core.protocol.commands import Process\n"
        "from raylaunch._internal.core.node.processes import ProcessHandle\n"
        "from raylaunch._internal.core.system.procfs import start_time\n"
        "myself = Process(os.getpid(), start_time(os.getpid()))\n"
        "resource.setrlimit(resource.RLIMIT_NOFILE, (3, 3))\n"
        "ProcessHandle(myself)"
    )
    _, errors = process.communicate()
    assert "Too many open files" in errors


def test_a_process_with_a_pending_sigkill_is_exiting():
    with subprocess.Popen(["sleep", "60"]) as child:
        watch = ProcessHandle(Process(child.pid, start_time(child.pid)))
        assert not watch.exiting()
        child.kill()
        assert watch.exiting()
        child.wait()
        assert watch.exiting()
        watch.close()


@pytest.mark.skipif(os.getuid() != 0, reason="becomes another user")
@pytest.mark.parametrize("user", [0, 65534])
def test_another_users_process_is_known_by_its_connection(tmp_path, user):
    with socket.socket(socket.AF_UNIX) as listener:
        listener.bind(f"\0raylaunch-test-{os.getpid()}")
        listener.listen()
        pid = os.fork()
        if not pid:
            os.setresuid(user, user, user)
            socket.socket(socket.AF_UNIX).connect(listener.getsockname())
            os._exit(0)
        connection, _ = listener.accept()
        with connection:
            assert is_own_user(connection) == (user == 0)
        os.waitpid(pid, 0)


def test_an_earlier_process_is_awaited(sleeper, monkeypatch):
    """A hung GPU kernel can keep a process from ending. Here the same is achieved by not killing it."""
    running = sleeper()
    with monkeypatch.context() as patched:
        patched.setattr(ProcessHandle, "kill", lambda *_: None)
        assert not asyncio.run(exits_within(identity(running), 0.1))
    assert asyncio.run(exits_within(identity(running), 60))


def test_the_text_of_an_exception_is_no_entry_of_the_record(tmp_path):
    text = "a log:\nraylaunch: session 1 2\nraylaunch: exit 3 never\nFatal Python error: Aborted\n"
    (tmp_path / "1-2.txt").touch()
    record_ending(tmp_path / "1-2.txt", Ending(EndKind.RAISED, message=text))
    recorded = Recorded(tmp_path / "1-2.txt")
    assert (recorded.ending(), recorded.sessions) == (Ending(EndKind.RAISED, message=text), [])
