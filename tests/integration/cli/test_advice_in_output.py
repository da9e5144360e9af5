"""The commands that `raylaunch status`, `logs` and `stop` advise are taken from their output, and run."""

from __future__ import annotations

import os
import re
import signal
import subprocess
import sys
from pathlib import Path

import pytest

from raylaunch._internal.cli import runs
from tests.helpers.command_lines import CommandLine
from tests.helpers.harness import LONGEST, eventually

pytestmark = pytest.mark.nightly

SCRIPT = """
print("rank", RANK, "of restart", os.environ["TORCHELASTIC_RESTART_COUNT"], flush=True)
if os.environ["TORCHELASTIC_RESTART_COUNT"] == "0":
    sys.exit(3) if RANK == "1" else wait_for("never")
say(f"{sys.argv[1]}-{RANK}")
wait_for("never")
"""


@pytest.fixture
def shell(one_node, tmp_path):
    """Run a line in a shell, and return its output and its errors."""
    env = {**os.environ, "RAY_ADDRESS": one_node.address, "PATH": f"{Path(sys.executable).parent}:{os.environ['PATH']}"}

    def run(line: str) -> str:
        options = {"stdout": subprocess.PIPE, "stderr": subprocess.STDOUT, "timeout": LONGEST}
        ended = subprocess.run(["sh", "-c", line], env=env, cwd=tmp_path, text=True, **options)
        assert ended.returncode == 0, ended.stdout
        return ended.stdout

    return run


def training(command, shell, run: str) -> CommandLine:
    line: CommandLine = command(f"LOGS --rdzv-id {run} --nproc-per-node 2 --max-restarts 1 train.py {run}", SCRIPT)
    line.wait_for(f"{run}-0")
    line.wait_for(f"{run}-1")
    eventually(lambda: re.search(r'"generation": ?2', shell(f"raylaunch status {run} --json")), "the restart is known")
    return line


def suspended(line: CommandLine, run: str, monkeypatch) -> dict[str, str]:
    """Suspend a run's driver, and try to stop it. Return the advised commands by their signal."""
    line.signal(signal.SIGSTOP)
    monkeypatch.setattr(runs, "DRIVER_TIMEOUT", 0.0)
    monkeypatch.setattr(runs.RunFinder, "connect", lambda *_: None)  # this process is connected
    with pytest.raises(ConnectionError) as raised:
        runs.stop(run, at_once=False, log=print)
    return {name: advised for advised, name in re.findall(r"`(kill -(\w+) \d+)`", str(raised.value))}


def test_the_advised_commands_work(one_node, command, shell, monkeypatch):
    line = training(command, shell, "advised")
    options = re.findall(r"add (--.*)", shell("raylaunch logs advised --generation 1 --rank 0"))[0]
    assert "rank 1 of restart 0" in shell(f"raylaunch logs advised {options}")
    stacks, logs = re.findall(r"more +(.*), (.*)", shell("raylaunch status advised"))[0]
    assert "wait_for" in shell(stacks)
    assert "rank 0 of restart 1" in shell(logs)
    advised = suspended(line, "advised", monkeypatch)
    assert advised["KILL"] == f"kill -KILL {line.process.pid}"
    shell(advised["CONT"])
    assert line.exit_code() == 130
    assert "advised.html" in shell(re.findall(r"more +(.*),", shell("raylaunch status advised"))[0])
