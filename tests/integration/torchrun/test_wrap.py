"""`raylaunch wrap` around a shell script and a tool. tests/cuda/test_wrapped_accelerate.py really trains."""

from __future__ import annotations

import os
import signal
import sys

import psutil
import pytest

from tests.helpers.command_lines import PRELUDE, CommandLine, said
from tests.helpers.harness import eventually, nothing_is_left, runs

PATH = os.path.dirname(sys.executable) + os.pathsep + os.environ["PATH"]
TWO_LAUNCHES = f"""
PATH=/usr/bin:/bin {sys.executable} -m torch.distributed.run --max-restarts=9 train.py module 0
python -m torch.distributed.launch train.py launch 7 || exit 1
"""
REPORTS = """
say(sys.argv[-2], {"argv": sys.argv, "env": dict(os.environ)})
sys.exit(int(sys.argv[-1]))
"""
#: Starts torchrun as LLaMA-Factory does, but first overwrites PYTHONPATH, as many shell scripts do.
TOOL = """
import os, subprocess
os.environ["PYTHONPATH"] = "/mine"
subprocess.run(["torchrun", "train.py"], check=True)
"""
SAVES_SLOWLY = """
received = []
for number in (signal.SIGINT, signal.SIGTERM):
    signal.signal(number, lambda number, _: received.append(number))
say("started")
while not received:
    time.sleep(0.01)
wait_for("may-save")
say("saved", received)
"""


@pytest.fixture
def wrap(one_node, tmp_path):
    lines = []

    def start(script, *command):
        (tmp_path / "train.py").write_text(PRELUDE + script)
        line = ["--max-restarts=0", "--no-preload", "--spares=0", f"--log-dir={tmp_path / 'runs'}", "--", *command]
        module = ("raylaunch", "wrap")
        lines.append(CommandLine(one_node, tmp_path, line, module=module, start_new_session=True, PATH=PATH))
        return lines[-1]

    yield start
    for line in lines:
        line.end()
    nothing_is_left(tmp_path / "runs")


def test_a_shell_script_launches_in_two_ways(wrap, tmp_path):
    run = wrap(REPORTS, "bash", "-ec", TWO_LAUNCHES)
    assert run.exit_code() == 7, run.stderr

    assert len(list((tmp_path / "runs").iterdir())) == 2
    assert said(run, "launch")["argv"][1] == "--local-rank=0"
    for name in ("module", "launch"):
        environment = said(run, name)["env"]
        assert environment["TORCHELASTIC_MAX_RESTARTS"] == "0"
        assert "raylaunch-wrap" not in environment["PATH"]
        assert "RAYLAUNCH_WRAP" not in str(environment)
        assert "wrap/startup" not in str(environment)


@pytest.mark.nightly
@pytest.mark.parametrize(("send", "number"), [(os.kill, signal.SIGTERM), (os.killpg, signal.SIGINT)])
def test_the_ranks_save_although_the_signal_kills_the_tool(wrap, tmp_path, send, number):
    run = wrap(SAVES_SLOWLY, "python", "-c", TOOL)
    run.wait_for("started")
    (tool,) = [child for child in psutil.Process(run.process.pid).children() if child.cmdline()[1] == "-c"]

    send(run.process.pid, number)
    eventually(lambda: not runs(tool.pid), "the end of the tool")
    assert run.process.poll() is None
    (run.out / "may-save").touch()

    assert run.exit_code() == 128 + number, run.stderr
    assert said(run, "saved") == [number]
    assert len(list((tmp_path / "runs").iterdir())) == 1, "raylaunch has taken torchrun's place"
