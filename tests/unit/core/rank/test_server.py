"""A rank's server, in a real process without Ray."""

import contextlib
import subprocess
import sys
from pathlib import Path

import pytest

from raylaunch import Ending, EndKind
from raylaunch._internal.core.protocol.commands import Process
from raylaunch._internal.core.protocol.exit_record import REPLACED, Recorded
from raylaunch._internal.core.protocol.rank_link import Request, connect_to_rank, remove_worker_files, socket_path
from raylaunch._internal.plugins.hangs.messages import inspect_rank

START = """
import os, resource, signal, sys, threading
from raylaunch import Ending, EndKind
from raylaunch._internal.core.protocol.exit_record import ExitRecord
from raylaunch._internal.core.protocol.rank_link import Request
from raylaunch._internal.core.rank.hooks import RankHooks, load_rank_hooks
from raylaunch._internal.core.rank.rank_setup import publish_progress

def never_finish(channel, arguments):
    channel.send(arguments)
    threading.Event().wait()

record = ExitRecord(sys.argv[1])
hooks = [*load_rank_hooks(("hangs",)), RankHooks(handlers={Request.PROFILE: never_finish})]
publish_progress(record.path, hooks, on_exit=lambda: record.exit_on_request(lambda: eval(sys.argv[2])))
exec(sys.argv[3])
print(record.path, flush=True)
input()
print(*[thread.name for thread in threading.enumerate()])
"""
USE_ALL_DESCRIPTORS = """
resource.setrlimit(resource.RLIMIT_NOFILE, (200, 200))
try:
    while True:
        os.dup(0)
except OSError:
    pass
"""


@contextlib.contextmanager
def started_rank(folder, *, pending_error="None", setup=""):
    command = [sys.executable, "-c", START, folder, pending_error, setup]
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True) as process:
        try:
            yield process, Path(process.stdout.readline().strip())
        finally:
            process.kill()


@pytest.mark.parametrize(
    ("pending_error", "ending"),
    [
        ("Ending(EndKind.RAISED, message='a\\n{b}')", Ending(EndKind.RAISED, message="a\n{b}")),
        ("None", Ending(EndKind.EXITED, exit_code=1, message=REPLACED)),
        ("1 / 0", Ending(EndKind.EXITED, exit_code=1, message=REPLACED)),
    ],
)
def test_a_rank_exits_on_request_while_another_request_is_unfinished(tmp_path, pending_error, ending):
    with started_rank(tmp_path, pending_error=pending_error) as (process, record), connect_to_rank(record) as rank:
        with rank.ask(Request.PROFILE, "begun", timeout=60) as channel:
            assert channel.receive() == "begun"
            rank.request_exit()
            assert process.wait(60) == 1
            with pytest.raises(ConnectionError):
                channel.receive()
    recorded = Recorded(record).ending()
    assert recorded == ending
    assert recorded._cause is ending._cause  # The cause's name would be equal too, but lacks the row.
    assert inspect_rank(process.pid, record) is None
    remove_worker_files(str(tmp_path), Process(*map(int, record.stem.split("-"))))
    assert not list(tmp_path.iterdir())


def test_neither_the_program_nor_its_stacks_show_the_servers_threads(tmp_path):
    with started_rank(tmp_path) as (process, record), connect_to_rank(record) as rank:
        with rank.ask(Request.PROFILE, timeout=60) as channel:
            channel.receive()
            assert inspect_rank(process.pid, record).threads.count("most recent call first") == 1
            assert process.communicate("\n")[0] == "MainThread\n"


def test_a_rank_without_free_descriptors_is_described_and_still_exits(tmp_path):
    with started_rank(tmp_path, setup=USE_ALL_DESCRIPTORS) as (process, record), connect_to_rank(record) as rank:
        assert "file descriptor" in inspect_rank(process.pid, record).place
        rank.request_exit()
        assert process.wait(60) == 1


def test_a_program_may_close_all_descriptors_and_reuse_their_numbers(tmp_path):
    setup = "os.closerange(3, 1000); files = [open(os.devnull) for _ in range(200)]"
    with started_rank(tmp_path, setup=setup) as (process, record):
        inspect_rank(process.pid, record)  # The server wakes up, and finds another file under its number.
        assert process.communicate("\n")[0] == "MainThread\n"
        assert process.returncode == 0


def test_a_rank_that_can_start_no_thread_is_inspected_and_still_exits(tmp_path):
    setup = "threading.stack_size(2**60)"  # No address space has room for such a stack.
    with started_rank(tmp_path, setup=setup) as (process, record), connect_to_rank(record) as rank:
        assert "<module>" in inspect_rank(process.pid, record).threads
        rank.request_exit()
        assert process.wait(60) == 1


def test_a_rank_that_cannot_remove_its_socket_exits_silently(tmp_path, capfd):
    with started_rank(tmp_path) as (process, record):
        socket_path(record).unlink()
        socket_path(record).mkdir()  # Unlike a lack of permission, this also stops root.
        assert process.communicate("\n")[0] == "MainThread\n"
    assert capfd.readouterr().err == ""
