"""Commands: torchrun's scripts run unchanged; each rank is a process, and its end is reported exactly."""

from __future__ import annotations

import os
import signal
import textwrap
from pathlib import Path

import psutil
import pytest

from raylaunch import Timeouts
from raylaunch._internal.core.protocol.rank_command import Entry, Logs, RankCommand
from tests.helpers.harness import eventually, runs

#: Every rank starts children of all kinds, joins the group, and waits. After SIGTERM it takes some time to save.
WAITS = """
import os, signal, subprocess, sys, time
from pathlib import Path
import torch, torch.distributed as dist

folder = Path(sys.argv[1])
rank = os.environ["RANK"]
generation = os.environ["RAYLAUNCH_GENERATION"]
print("found:", *sorted(path.name for path in folder.glob("saved-*")))

fork = os.fork()
if not fork:
    os.setsid()
    time.sleep(1000)
in_own_session = subprocess.Popen(["sleep", "1000"], start_new_session=True)
without_environment = subprocess.Popen(["sleep", "1000"], env={})
for pid in (fork, in_own_session.pid, without_environment.pid):
    (folder / f"child-{generation}-{pid}").touch()

def save(*_):
    time.sleep(0.5)
    (folder / f"saved-{generation}-{rank}").touch()
    sys.exit(0)

dist.init_process_group("gloo")
total = torch.ones(1)
dist.all_reduce(total)
print("rank", rank, "of", int(total))
signal.signal(signal.SIGTERM, save)
(folder / f"up-{generation}-{rank}-{os.getpid()}").touch()
while not (folder / "enough").exists():
    time.sleep(0.05)
dist.destroy_process_group()
"""


@pytest.fixture
def script(tmp_path):
    """Write a script; return its path."""

    def write(text, name="train.py"):
        path = tmp_path / name
        path.write_text(textwrap.dedent(text))
        return str(path)

    return write


def logs(run, generation=1):
    """Return stdout and stderr of each rank of a generation."""
    folder = run.journal.parent / f"generation_{generation}"
    return {
        int(path.name): [(path / name).read_text() for name in ("stdout.log", "stderr.log")]
        for path in folder.iterdir()
    }


def ranks_of(run, folder: Path, generation: int) -> list[psutil.Process]:
    """Wait until both ranks of a generation are up, and return them. The earlier generations must have ended."""
    run.wait_until(lambda: len(list(folder.glob(f"up-{generation}-*"))) == 2, f"generation {generation}")
    assert not any(map(runs, pids_in(folder, f"up-{generation - 1}-*")))
    children = pids_in(folder, f"child-{generation - 1}-*")
    eventually(lambda: not any(map(runs, children)), "the children of the earlier ranks are gone")
    return [psutil.Process(pid) for pid in pids_in(folder, f"up-{generation}-*")]


def pids_in(folder: Path, pattern: str) -> list[int]:
    """Return the pids at the end of the names of the matching files."""
    return [int(path.name.rpartition("-")[2]) for path in sorted(folder.glob(pattern))]


def test_a_command_survives_the_death_of_each_of_its_processes(one_node, start_command, script, tmp_path):
    """The rank dies while the spares are stopped, then the process with the rank's store, then the forkserver."""
    command = RankCommand(Entry.SCRIPT, script(WAITS), (str(tmp_path),))
    run = start_command(command, num_workers=2, spares=2, timeouts=Timeouts(shutdown=60.0))

    ranks = ranks_of(run, tmp_path, 1)
    assert [" ".join(rank.cmdline()).strip() for rank in ranks] == ["train.py rank 0 of 2", "train.py rank 1 of 2"]
    run.running(1, spares=2)
    for spare in set(ranks[0].parent().children()) - set(ranks):
        spare.suspend()
    ranks[1].kill()

    ranks_of(run, tmp_path, 2)
    store_pid = run.running(2).members[1].process.pid
    os.kill(store_pid, signal.SIGKILL)

    forkserver = ranks_of(run, tmp_path, 3)[0].parent()
    run.running(3)
    forkserver.kill()

    ranks_of(run, tmp_path, 4)
    (tmp_path / "enough").touch()
    causes = [recovery.cause for recovery in run.result().recoveries]
    assert len(causes) == 3
    assert f"pid {ranks[1].pid}) killed by SIGKILL" in causes[0]
    assert f"pid {store_pid}) killed by SIGKILL" in causes[1]
    assert "forkserver" in causes[2]
    for rank in (0, 1):
        stdout = logs(run, 2)[rank][0]
        assert "found: saved-1-0\n" in stdout  # The surviving rank has saved before the next generation began.
        assert logs(run, 4)[rank][0].endswith(f"rank {rank} of 2\n")


TALKS = """
import os, sys
rank = os.environ["RANK"].encode()
for number in range(3000):
    os.write(1, b"rank %s line %d\\n" % (rank, number % 2))  # the same again and again
os.write(1, b"\\r 1%\\r 2%\\r" + b"x" * 300_000 + b"\\xff\\nno end")
os.write(2, b"rank %s warns %s\\n" % (rank, os.environb[b"FROM_PRELOAD"]))
"""


def said(rank: bytes) -> bytes:
    """Return what TALKS writes to stdout."""
    lines = b"".join(b"rank %s line %d\n" % (rank, number % 2) for number in range(3000))
    return lines + b"\r 1%\r 2%\r" + b"x" * 300_000 + b"\xff\nno end"


#: A module for `preload`. Its variable must reach the ranks, and its other changes must not disturb raylaunch.
CHANGES_ITS_PROCESS = """
import os, signal, socket
os.environ["FROM_PRELOAD"] = "loudly"
signal.signal(signal.SIGCHLD, signal.SIG_IGN)
socket.setdefaulttimeout(0.001)
"""


@pytest.mark.nightly
def test_the_console_shows_a_chosen_rank_unchanged(one_node, start_command, script, tmp_path, capfdbinary):
    """This also holds with a preloaded module that changes the forkserver's process."""
    script(CHANGES_ITS_PROCESS, "changes.py")
    run = start_command(
        RankCommand(Entry.SCRIPT, script(f"import changes{TALKS}")),
        num_workers=2,
        max_restarts=0,
        logs=Logs(local_ranks_filter=frozenset({0})),
        preload=("changes",),
        env={"PYTHONPATH": str(tmp_path)},
    )
    run.result()
    shown = capfdbinary.readouterr()
    assert said(b"0") in shown.out
    assert b"rank 1" not in shown.out + shown.err
    assert b"rank 0 warns loudly\n" in shown.err
    for rank in (0, 1):
        folder = run.journal.parent / "generation_1" / str(rank)
        assert (folder / "stdout.log").read_bytes() == said(b"%d" % rank)
