"""What the agent reports about idle ranks, without Ray."""

from __future__ import annotations

import asyncio
import contextlib
import os
import signal
import socket
import socketserver
import subprocess
import sys
import threading
from collections import Counter
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest

from raylaunch._internal.core.node.steps import StepMonitor
from raylaunch._internal.core.protocol.events import Event
from raylaunch._internal.core.protocol.rank_link import control_page_path
from raylaunch._internal.core.rank.current import step_loop
from raylaunch._internal.plugins.hangs.agent import IdleMonitor, MonitoredRank, hang_timeout
from raylaunch._internal.plugins.hangs.agent_activity import Usage, measure_usage
from raylaunch._internal.plugins.hangs.events import RankIdle
from raylaunch._internal.plugins.hangs.messages import inspect_rank
from raylaunch._internal.plugins.hangs.rank import Frame, describe_place


def polled_watch(limit: float, emit: Callable[[Event], None], folder: Path) -> IdleMonitor:
    """Return a `IdleMonitor` that is polled as in the agent, where the polls begin with the first rank."""
    watch = IdleMonitor(limit, emit)
    StepMonitor(limit, lambda _: None, [watch.poll]).watch(0, folder / "first.txt", generation=0)
    return watch


@pytest.mark.parametrize(
    ("steps", "pause", "limit"),
    [(0, 0, 600), (19, 2, 600), (20, 2, 60), (5000, 300, 1500)],
    ids=["a first step with compilation", "the first steps", "short steps", "minutes of saving"],
)
def test_the_limit_follows_the_steps(steps, pause, limit):
    assert hang_timeout("auto", steps, pause) == limit
    assert hang_timeout(7.0, steps, pause) == 7


def test_a_long_pause_extends_the_limit_of_the_next_generation(tmp_path: Path):
    async def train() -> list[float]:
        watch, limits = IdleMonitor("auto", lambda _: None), []
        for generation in (1, 2):
            rank = MonitoredRank(generation, lambda: 0, tmp_path / f"{generation}.txt", tmp_path / "stacks")
            watch.watch(generation, rank)
            limits.append(watch.timeout_for(rank))
            step_loop(control_page_path(rank.exit_record)).page.longest_pause = 300
            watch.forget(generation)
        return limits

    assert asyncio.run(train()) == [600, 1500]


#: What each rank does, and whether it is idle. `peer` is a TCP connection whose other end reads or writes 20 kB/s.
PROGRAMS = {
    "time.sleep(1000)": True,
    "while True: time.sleep(0.05)": True,
    "ctypes.PyDLL(None).sleep(1000)": True,
    "peer('mute').recv(1)": True,
    "hashlib.pbkdf2_hmac('sha256', b'', b'', 2**31 - 1)": False,
    "peer('reads').sendall(bytes(10**8))": False,
    "peer('writes').recv(10**8, socket.MSG_WAITALL)": False,
    "os.wait() if os.fork() else peer('writes').recv(10**8, socket.MSG_WAITALL)": False,
    "while True:\n with peer('mute') as short: short.send(b'PUT'); time.sleep(0.3)": False,
    "pdb.set_trace()\npass": False,
}
START = """
import ctypes, hashlib, os, pathlib, pdb, socket, subprocess, sys, time
from raylaunch._internal.core.rank.hooks import load_rank_hooks
from raylaunch._internal.core.rank.rank_setup import publish_progress
publish_progress(pathlib.Path(sys.argv[1]), load_rank_hooks(("hangs",)))
def peer(kind):
    connection = socket.socket()
    connection.connect(("127.0.0.1", int(sys.argv[2])))
    connection.send(kind[0].encode())
    return connection
print(flush=True)
"""


class SlowPeer(socketserver.BaseRequestHandler):
    """The other end of a connection from `peer`. It writes or reads 20 kB/s until its server is stopping."""

    def handle(self) -> None:
        connection = self.request
        with contextlib.suppress(ConnectionError):
            writes = connection.recv(1) == b"w"
            while not self.server.stopping.wait(0.05):
                if writes:
                    connection.sendall(bytes(1000))
                elif not connection.recv(1000):
                    return


@pytest.fixture
def peer_port(stack: contextlib.ExitStack) -> int:
    """The port of a server for `SlowPeer`. The server closes all its connections after the test's programs have ended.

    The server uses threads, because a server of asyncio leaks a connection that arrives while the event loop ends.
    """
    server = stack.enter_context(socketserver.ThreadingTCPServer(("127.0.0.1", 0), SlowPeer))
    server.socket.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 2000)  # so that a sender advances in small steps
    server.stopping = threading.Event()
    threading.Thread(target=server.serve_forever).start()
    stack.callback(server.shutdown)
    stack.callback(server.stopping.set)
    return server.server_address[1]


@pytest.mark.nightly
def test_ranks_that_compute_send_or_receive_are_not_idle(tmp_path: Path, stack: contextlib.ExitStack, peer_port: int):
    async def idle_programs() -> set[str]:
        events: asyncio.Queue[Event] = asyncio.Queue()
        watch, programs = polled_watch(2.0, events.put_nowait, tmp_path), list(PROGRAMS)
        for number, program in enumerate(programs):
            path = tmp_path / f"{number}.txt"
            pid = rank(stack, program, path, peer_port).pid
            watch.watch(number, MonitoredRank(1, lambda pid=pid: pid, path, tmp_path / "log"))
        reports: Counter[str] = Counter()
        while any(reports[program] < 2 for program, idle in PROGRAMS.items() if idle):
            event = await events.get()
            reports[programs[event.worker]] += isinstance(event, RankIdle)
        return set(+reports)

    assert asyncio.run(idle_programs()) == {program for program, idle in PROGRAMS.items() if idle}


def test_polls_of_the_store_are_no_activity():
    """NCCL's monitor threads poll it during a hang, and with thousands of ranks that is much traffic for rank 0."""
    with socket.create_server(("127.0.0.1", 0)) as store, socket.create_connection(store.getsockname()) as client:
        serve = "import os, sys\nwhile data := os.read(0, 10**5): print(len(data), flush=True)"
        with store.accept()[0] as accepted:
            server = subprocess.Popen([sys.executable, "-c", serve], stdin=accepted, stdout=subprocess.PIPE)

        def poll(size: int) -> list[Usage]:
            client.sendall(bytes(size))
            while size:
                size -= int(server.stdout.readline())
            return [measure_usage(server.pid, port) for port in (store.getsockname()[1], 0)]

        with server:
            pairs = list(zip(poll(1), poll(50_000), strict=True))
            server.kill()
    as_store, otherwise = (after.transferred_since(before) for before, after in pairs)
    assert as_store < 1000
    assert otherwise > 50_000


@pytest.fixture
def stack() -> Iterator[contextlib.ExitStack]:
    with contextlib.ExitStack() as stack:
        yield stack


def rank(stack: contextlib.ExitStack, program: str, exit_record: Path, port: int = 0) -> subprocess.Popen[bytes]:
    """Start a program that has an inspector."""
    script = exit_record.with_suffix(".py")
    script.write_text(START + program)
    pipes = dict.fromkeys(("stdin", "stdout", "stderr"), subprocess.PIPE)
    process = stack.enter_context(subprocess.Popen([sys.executable, script, exit_record, str(port)], **pipes))
    stack.callback(process.kill)
    process.stdout.readline()
    return process


BUSY = """
import threading
sys.setswitchinterval(0.0002)
def descend(depth):
    return eval(compile("descend(depth - 1)", "made.py", "eval")) if depth else [[] for _ in range(50)]
def churn():
    while True:
        thread = threading.Thread(target=descend, args=(20,))
        thread.start()
        descend(30)
        thread.join()
for _ in range(2):
    threading.Thread(target=churn, daemon=True).start()
def wait():
    input()
wait()
os._exit(7)
"""


@pytest.mark.nightly
def test_inspections_do_not_hurt_a_rank_with_busy_threads(tmp_path: Path, stack: contextlib.ExitStack):
    """Its threads begin, end, and free their code. faulthandler reads their frames without the GIL, and crashes."""
    process = rank(stack, BUSY, tmp_path / "1.txt")
    found = [inspect_rank(process.pid, tmp_path / "1.txt") for _ in range(2000)]
    assert any(one.place.startswith("wait (1.py:") and "made.py" in one.threads for one in found)
    process.communicate(b"\n")
    assert process.returncode == 7


@pytest.mark.slow
def test_a_rank_that_holds_the_gil_writes_its_stacks_before_it_is_killed(tmp_path: Path, stack: contextlib.ExitStack):
    process = rank(stack, "def hold(): ctypes.PyDLL(None).sleep(1000)\nhold()", tmp_path / "1.txt")

    async def hang() -> RankIdle:
        events: asyncio.Queue[RankIdle] = asyncio.Queue()
        watch = polled_watch(0.1, events.put_nowait, tmp_path)
        watch.watch(1, MonitoredRank(1, lambda: process.pid, tmp_path / "1.txt", tmp_path / "log"))
        report = await events.get()
        await watch.inspect_before_kill(1, peer_failed=False)
        return report

    assert "GIL" in asyncio.run(hang()).place
    assert any(b"in hold" in line for line in process.stderr)


def test_a_place_is_in_the_users_code():
    frames = [
        Frame("/x/site-packages/torch/distributed/distributed_c10d.py", 7, "wait", "torch"),
        Frame("/home/me/raylaunch/train.py", 40, "train", "train"),
        Frame("/home/me/main.py", 3, "<module>", "__main__"),
    ]
    assert [describe_place(frames, one) for one in ("", "all_reduce")] == [
        "train (train.py:40)",
        "all_reduce (train.py:40)",
    ]


def test_a_stopped_process_needs_no_handler(python, tmp_path):
    """A command's spare has none yet, and may be promoted while it is stopped."""
    process = python("input()")
    os.kill(process.pid, signal.SIGSTOP)
    os.waitpid(process.pid, os.WUNTRACED)
    assert inspect_rank(process.pid, tmp_path / "1.txt").stopped


@pytest.mark.slow
@pytest.mark.parametrize(
    ("program", "is_saving"),
    [
        ("time.sleep(1000)", False),
        # Until its child starts a program, the parent of a vfork sleeps in the same state as a writer to a slow disk.
        ("os.posix_spawn('/bin/true', ['true'], {}, file_actions=[(os.POSIX_SPAWN_OPEN, 0, FIFO, 0, 0)])", True),
    ],
)
def test_a_rank_that_waits_for_a_disk_may_be_saving(tmp_path, stack, program, is_saving):
    fifo = tmp_path / "fifo"
    os.mkfifo(fifo)
    path = tmp_path / "rank.txt"
    process = rank(stack, program.replace("FIFO", repr(str(fifo))), path)
    stack.callback(lambda: os.close(os.open(fifo, os.O_RDWR)))

    async def first_event() -> Event:
        events: asyncio.Queue[Event] = asyncio.Queue()
        watch = polled_watch(0.5, events.put_nowait, tmp_path)
        watch.watch(1, MonitoredRank(1, lambda: process.pid, path, tmp_path / "log"))
        return await events.get()

    assert asyncio.run(first_event()).is_saving == is_saving
