"""`raylaunch wrap` without a cluster, and the commands for which `raylaunch run` recommends it."""

from __future__ import annotations

import os
import signal
import subprocess
import sys

import pytest
from torch.distributed.run import parse_args

from raylaunch._internal.failures.errors import ConfigError
from raylaunch._internal.torchrun.parser import parse
from raylaunch._internal.torchrun.plan import plan
from raylaunch._internal.torchrun.wrap.replacement import run_arguments
from tests.helpers.harness import eventually, runs

WRAP = [sys.executable, "-m", "raylaunch", "wrap"]


def planned(arguments):
    return plan(parse(arguments), os.environ, "/home/me")


@pytest.mark.parametrize(
    ("tool", "options", "expected"),
    [
        ("--nproc-per-node=2 -m", "", "--nproc-per-node=2 -m"),
        ("--max-restarts=1 --tee=3", "--max-restarts=5", "--max-restarts=5 --tee=3"),
        ("--nnodes=2 --nproc-per-node=8", "--num-workers=4:16", "--num-workers=4:16"),
        ("--standalone --nproc-per-node=8", "--nnodes=2", "--nnodes=2 --nproc-per-node=8"),
        ("--nnodes=2", "--unreachable-timeout=900", "--nnodes=2 --unreachable-timeout=900"),
        ("--standalone", "--address=head:6379", "--address=head:6379"),
    ],
)
def test_the_options_of_wrap_override_those_of_the_tool(tool, options, expected):
    program = ["train.py", "--max-restarts=2"]
    arguments = run_arguments(vars(parse_args([*tool.split(), *program])), options.split())
    assert planned(arguments) == planned([*expected.split(), *program])


def test_a_tool_may_set_attributes_of_any_type():
    settings = vars(parse_args(["train.py"]))
    settings.update(nnodes=2, nproc_per_node=1, max_restarts="0", role=None, recipe="unknown to torchrun")
    assert run_arguments(settings, []) == ["--nnodes=2", "--node_rank=0", "--", "train.py"]


@pytest.mark.parametrize(
    ("line", "advice"),
    [
        ("accelerate launch t.py", "raylaunch wrap -- accelerate launch t.py"),
        ("--no-python /env/bin/torchrun t.py", "raylaunch wrap -- /env/bin/torchrun t.py"),
        ("-m torch.distributed.run t.py", "raylaunch wrap -- python -m torch.distributed.run t.py"),
        ("--no-python python3 -m torch.distributed.launch t.py", "raylaunch wrap -- python3 -m"),
        ("--no-python deepspeed t.py", "--local_rank="),
        ("echo hello", "--no-python"),
    ],
)
def test_run_refuses_a_launcher(line, advice):
    with pytest.raises(ConfigError, match=advice):
        planned(line.split())


@pytest.mark.parametrize("line", ["torchrun.py", "tune.py run", "--no-python accelerate env", "-m axolotl.cli.train"])
def test_run_accepts_a_program_that_resembles_a_launcher(line):
    planned(line.split())


@pytest.mark.parametrize("line", ["--nnodes=0 -- echo started", "--typo -- echo started", "echo started", "-- absent"])
def test_a_bad_command_line_starts_nothing(line):
    result = subprocess.run([*WRAP, *line.split()], capture_output=True, text=True, check=False)
    assert (result.returncode, result.stdout) == (2, "")


def test_deepspeed_is_refused_with_its_replacement():
    result = subprocess.run([*WRAP, "--", "/env/bin/deepspeed", "t.py"], capture_output=True, text=True, check=False)
    assert result.returncode == 2
    assert "--local_rank=" in result.stderr


def test_a_script_finds_the_launcher_in_its_current_path(tmp_path, monkeypatch):
    for name in ("old", "new one"):
        torchrun = tmp_path / name / "torchrun"
        torchrun.parent.mkdir()
        torchrun.write_text(f'#!/bin/sh\necho {name} "$@"\n')
        torchrun.chmod(0o755)
    monkeypatch.setenv("PATH", f"{tmp_path}/old")
    script = """
        torchrun unchanged
        PATH="${PATH/$0\\/old/$0/new one}" torchrun replaced
        PATH="$0/new one:$PATH" torchrun prepended
        PATH="$PATH:$0/new one" torchrun appended
        PATH="${PATH/$0\\/old/$0/absent}" torchrun removed || echo $?
    """
    command = ["/bin/bash", "-c", script, str(tmp_path)]
    expected = "old unchanged\nnew one replaced\nnew one prepended\nold appended\n127\n"
    assert subprocess.check_output([*WRAP, "--", *command], text=True) == expected


#: This program imitates a run. The program handles the preemption notice, and exits when its input is closed.
HANDLES_THE_NOTICE = """
import os, signal, sys
signal.signal(signal.SIGUSR1, lambda *_: os.write(1, b"saved\\n"))
os.write(1, b"ready\\n")
sys.stdin.read()
"""


@pytest.mark.slow
@pytest.mark.parametrize(
    ("shell", "trap", "send"),
    [("bash", True, os.kill), ("sh", True, os.kill), ("sh", False, os.kill), ("bash", False, os.killpg)],
)
def test_the_preemption_notice_reaches_handlers_and_kills_nothing(shell, trap, send):
    """`killpg` signals all processes, as Slurm does. The tool and `cat` have no handlers."""
    tool = "import subprocess, sys; subprocess.run([sys.executable, '-c', sys.argv[1]]); print('tool survived')"
    script = ("trap 'echo trapped' USR1;" if trap else "") + '"$0" -c "$1" "$2" | cat; echo script survived'
    command = [*WRAP, "--", shell, "-c", script, sys.executable, tool, HANDLES_THE_NOTICE]
    pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE}
    with subprocess.Popen(command, text=True, start_new_session=True, **pipes) as wrap:
        assert wrap.stdout.readline() == "ready\n"
        send(wrap.pid, signal.SIGUSR1)
        assert wrap.stdout.readline() == "saved\n"
        output, _ = wrap.communicate()
    assert wrap.returncode == 0
    assert "tool survived" in output
    assert "script survived" in output
    assert ("trapped" in output) == trap


def test_the_users_bash_env_still_runs_and_is_restored_for_the_run(tmp_path, monkeypatch):
    (tmp_path / "modules.sh").write_text("color=red")
    monkeypatch.setenv("BASH_ENV", str(tmp_path / "modules.sh"))
    run = (
        "import os; from raylaunch._internal.torchrun.wrap import environment as e; e.register_run(); os.system('env')"
    )
    command = ["bash", "-c", 'echo $color; "$0" -c "$1"', sys.executable, run]
    result = subprocess.run([*WRAP, "--", *command], stdin=subprocess.DEVNULL, capture_output=True, check=False)
    lines = result.stdout.decode().splitlines()
    assert lines[0] == "red"
    assert [line for line in lines if "BASH_ENV=" in line] == [f"BASH_ENV={tmp_path}/modules.sh"]


def test_a_pipe_does_not_hide_a_killed_run():
    killed_run = (
        "import os; from raylaunch._internal.torchrun.wrap import environment; environment.register_run(); os._exit(9)"
    )
    command = ["sh", "-c", '"$0" -c "$1" | cat', sys.executable, killed_run]
    assert subprocess.run([*WRAP, "--", *command], check=False).returncode == 1


def test_another_sitecustomize_still_runs(tmp_path, monkeypatch):
    (tmp_path / "sitecustomize.py").write_text("import sys; sys.color = 'red'")
    monkeypatch.setenv("PYTHONPATH", str(tmp_path))
    command = [sys.executable, "-c", "import sys; print(sys.color)"]
    result = subprocess.run([*WRAP, "--", *command], capture_output=True, text=True, check=True)
    assert result.stdout == "red\n"
    assert "no call of torchrun so far" in result.stderr
    assert len(result.stderr.splitlines()) == 1


@pytest.mark.parametrize(("number", "code"), [(signal.SIGTERM, 143), (signal.SIGKILL, -9)])
def test_a_command_without_torchrun_gets_an_early_warning_and_ends_with_wrap(number, code):
    impatient_wrap = (
        "import sys; from raylaunch._internal.torchrun.wrap import command; command.WARNING_SECONDS = 0;"
        " sys.exit(command.main(['--', 'sh', '-c', 'sleep 600 & echo $!; wait']))"
    )
    pipes = {"stdout": subprocess.PIPE, "stderr": subprocess.PIPE}
    with subprocess.Popen([sys.executable, "-c", impatient_wrap], text=True, **pipes) as wrap:
        grandchild = int(wrap.stdout.readline())
        warning = wrap.stderr.readline()
        wrap.send_signal(number)
    assert "no call of torchrun so far" in warning
    assert wrap.returncode == code
    eventually(lambda: not runs(grandchild), "the end of the command")
