"""`raylaunch run` in a terminal: the ranks of a command have one too, for output and for input."""

from __future__ import annotations

import contextlib
import fcntl
import json
import os
import shutil
import struct
import subprocess
import sys
import termios
import threading
import time
from pathlib import Path

import psutil
import pytest

from raylaunch._internal.core.node.reaper import AGENT_FILE
from tests.helpers.command_lines import PRELUDE
from tests.helpers.harness import LONGEST, eventually, nothing_is_left

pytestmark = pytest.mark.nightly


class Shell:
    """An interactive bash in a pseudo-terminal."""

    def __init__(self, cluster, folder):
        self.folder = folder
        self.master, self.slave = os.openpty()
        self.resize(123)
        self.screen, self._seen = "", 0
        env = {**os.environ, "OUT": str(folder), "RAY_ADDRESS": cluster.address, "TERM": "xterm", "HISTFILE": ""}
        env.pop("COLUMNS", None)
        words = ["setsid", "--ctty", "bash", "--norc", "--noediting", "-i"]
        streams = dict.fromkeys(("stdin", "stdout", "stderr"), self.slave)
        self.process = subprocess.Popen(words, cwd=folder, env=env, **streams)
        self.reader = threading.Thread(target=self._read, daemon=True)
        self.reader.start()

    def _read(self):
        with contextlib.suppress(OSError):
            while data := os.read(self.master, 1 << 16):
                self.screen += data.decode(errors="replace").replace("\r", "")

    def run(self, script, options="", after='; echo "code $?."'):
        (self.folder / "train.py").write_text(PRELUDE + script)
        self.type(
            f"{sys.executable} -m raylaunch run --log-dir runs --rdzv-id=t --spares 0 {options} train.py{after}\n"
        )

    def type(self, keys):
        os.write(self.master, keys.encode())

    def resize(self, columns):
        fcntl.ioctl(self.master, termios.TIOCSWINSZ, struct.pack("4H", 40, columns, 0, 0))

    def expect(self, text):
        """Wait until the terminal shows this text, after what was expected before."""
        eventually(lambda: text in self.screen[self._seen :], text)
        self._seen = self.screen.index(text, self._seen) + len(text)

    def said(self, name):
        eventually((self.folder / name).exists, name)
        return json.loads((self.folder / name).read_text())

    def flags(self):
        return termios.tcgetattr(self.slave)[3]

    def log(self, rank, stream):
        return (self.folder / f"runs/t/latest/generation_1/{rank}/{stream}.log").read_text()

    def close(self):
        for process in [*psutil.Process(self.process.pid).children(recursive=True), self.process]:
            with contextlib.suppress(psutil.NoSuchProcess):
                process.kill()
        self.process.wait(LONGEST)
        os.close(self.slave)
        self.reader.join(LONGEST)
        os.close(self.master)


@pytest.fixture
def shell(two_nodes, tmp_path):
    shell = Shell(two_nodes, tmp_path)
    yield shell
    print(shell.screen[-5000:])
    shell.close()
    nothing_is_left(tmp_path / "runs")


DRAWS_AND_ASKS = """
import getpass, readline
if RANK == "0":
    sys.exit()
say("terminal", [os.isatty(0), os.isatty(1), os.isatty(2), os.get_terminal_size().columns])
wait_for("go")
for number in range(200):
    print(number, file=sys.stderr if number % 2 else sys.stdout)
print("\\x1b[?25l\\r\\x1b[32m 1%\\x1b[0m", end="")
while os.get_terminal_size().columns != 77:
    time.sleep(0.01)
print("\\r100%")
print("hello", input("name? "))
say("secret", getpass.getpass("secret? "))
say("rest", sys.stdin.read())
os.write(2, b"out of luck\\n")
os._exit(3)
"""


def test_a_rank_on_another_node_has_the_terminal(shell):
    found = shell.flags()
    shell.run(DRAWS_AND_ASKS, "--nnodes=2")
    assert shell.said("terminal") == [True, True, True, 123]
    shell.expect("formed 2/2")  # otherwise this line may come between the rank's
    (shell.folder / "go").touch()
    numbers = "".join(f"{number}\n" for number in range(200))
    shell.expect(numbers)
    shell.expect("\x1b[32m 1%")
    shell.resize(77)
    shell.expect("name? ")
    shell.type("Ada\n")
    shell.expect("hello Ada\nsecret? ")
    eventually(lambda: shell.flags() == found & ~termios.ECHO, "no echo")
    shell.type("hunter2\none\ntwo\n\x04")
    assert (shell.said("secret"), shell.said("rest")) == ("hunter2", "one\ntwo\n")
    shell.expect("\x1b[?25h")
    shell.expect("FAILED")
    shell.expect("out of luck")
    shell.expect("code 3.")
    assert shell.flags() == found
    assert shell.log(1, "stdout").startswith(numbers)
    assert "100%\n" in shell.log(1, "stdout")
    assert "\x1b" not in shell.log(1, "stdout")
    assert "hunter2" not in shell.screen + shell.log(1, "stdout")


PRINTS_AND_DEBUGS = """
import torch.distributed as dist
dist.init_process_group("gloo")
say(f"up-{RANK}")
wait_for("go")
if RANK == "0":
    for number in range(3000):
        print(number, "x" * 1000)
    say("printed")
wait_for("debug")
answer = 41
dist.breakpoint(1)
breakpoint()
dist.barrier()
"""


def test_a_stopped_terminal_loses_nothing_and_breakpoints_work(shell):
    """Lines that are typed ahead go to the ranks that wait, one after the other, and the rest to the shell."""
    found = shell.flags()
    shell.run(PRINTS_AND_DEBUGS, "--nproc-per-node=2")
    shell.said("up-0")
    shell.expect("formed 2/2")
    termios.tcflow(shell.slave, termios.TCOOFF)
    (shell.folder / "go").touch()
    shell.said("printed")  # The stopped terminal hasn't delayed the rank.
    termios.tcflow(shell.slave, termios.TCOON)
    shell.expect("2999 " + "x" * 1000)
    assert shell.screen.count("x" * 1000) == 3000

    (shell.folder / "debug").touch()
    shell.expect("(Pdb) ")
    shell.type("up\np answer + 1\nc\n")
    shell.expect("42\n")
    shell.type("c\nc\necho $((1000 + 1))\n")
    shell.expect("code 0.")
    shell.expect("1001")
    assert shell.flags() == found


ASKS_TWICE = """
print("got", input("name? "))
import readline
try:
    input("age? ")
except KeyboardInterrupt:
    print("saved")
"""


def test_a_prompt_waits_for_the_foreground_and_takes_ctrl_c(shell):
    found = shell.flags()
    shell.run(ASKS_TWICE, "--hang-timeout=2", after=" &")
    shell.expect("`fg`")
    shell.type("echo $((1000 + 1))\n")
    shell.expect("1001")
    time.sleep(5)  # A prompt must not count as a hang, and no event shows that.
    (launcher,) = psutil.Process(shell.process.pid).children()
    assert launcher.status() != psutil.STATUS_STOPPED
    shell.type('fg; echo "code $?."\nAda\n')
    shell.expect("got Ada")
    shell.expect("age? ")
    eventually(lambda: not shell.flags() & termios.ICANON, "readline's mode")
    shell.type("\x03")
    shell.expect("saved")
    shell.expect("code 130.")
    assert shell.flags() == found


OUTLIVES_ITS_AGENT = """
signal.signal(signal.SIGTERM, signal.SIG_IGN)
say("terminal", [os.isatty(1), os.isatty(2)])
print("out")
print("err", file=sys.stderr)
say("folder", os.environ["RAYLAUNCH_AGENT"])
wait_for("go")
print("saving", file=sys.stderr)
say("saved")
"""


def test_only_a_terminal_stream_gets_a_terminal_and_it_outlives_the_agent(shell):
    shell.run(OUTLIVES_ITS_AGENT, after=" > file")
    assert shell.said("terminal") == [False, True]
    shell.expect("err\n")
    eventually(lambda: (shell.folder / "file").read_text() == "out\n", "the redirected output")
    eventually(lambda: shell.log(0, "stderr") == "err\n", "the log of the terminal")
    assert shell.log(0, "stdout") == "out\n"

    # As after SIGTERM to all processes of a job. The reaper would kill the rank, and ends with them.
    folder = Path(shell.said("folder"))
    lines = {process: " ".join(process.info["cmdline"] or ()) for process in psutil.process_iter(["cmdline"])}
    (reaper,) = [process for process, line in lines.items() if folder.name in line and "reaper" in line]
    agent = psutil.Process(int((folder / AGENT_FILE).read_text().split()[0]))
    (launcher,) = psutil.Process(shell.process.pid).children()
    launcher.suspend()
    reaper.kill()
    agent.kill()
    eventually(lambda: not agent.is_running(), "the agent has ended")
    (shell.folder / "go").touch()
    shell.said("saved")
    shutil.rmtree(folder, ignore_errors=True)  # The relay removes its own marker at the same time.
