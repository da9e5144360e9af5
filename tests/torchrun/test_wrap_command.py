"""`raylaunch wrap` without a cluster, and the commands for which `raylaunch run` recommends it."""

from __future__ import annotations

import os
import signal
import subprocess
import sys

import pytest
from harness import eventually, runs
from torch.distributed.run import parse_args

from raylaunch.errors import ConfigError
from raylaunch.torchrun.parser import parse
from raylaunch.torchrun.plan import plan
from raylaunch.torchrun.wrap.replacement import run_arguments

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


def test_a_pipe_does_not_hide_a_killed_run():
    killed_run = "import os; from raylaunch.torchrun.wrap import environment; environment.register_run(); os._exit(9)"
    command = ["sh", "-c", '"$0" -c "$1" | cat', sys.executable, killed_run]
    assert subprocess.run([*WRAP, "--", *command], check=False).returncode == 1


def test_another_sitecustomize_still_runs(tmp_path, monkeypatch):
    (tmp_path / "sitecustomize.py").write_text("import sys; sys.color = 'red'")
    monkeypatch.setenv("PYTHONPATH", str(tmp_path))
    command = [sys.executable, "-c", "import sys; print(sys.color)"]
    result = subprocess.run([*WRAP, "--", *command], capture_output=True, text=True, check=True)
    assert result.stdout == "red\n"
    assert "unprotected" in result.stderr


@pytest.mark.parametrize(("number", "code"), [(signal.SIGTERM, 143), (signal.SIGKILL, -9)])
def test_a_command_without_torchrun_gets_an_early_warning_and_ends_with_wrap(number, code):
    impatient_wrap = (
        "import sys; from raylaunch.torchrun.wrap import command; command.WARNING_SECONDS = 0;"
        " sys.exit(command.main(['--', 'sh', '-c', 'sleep 600 & echo $!; wait']))"
    )
    pipes = {"stdout": subprocess.PIPE, "stderr": subprocess.PIPE}
    with subprocess.Popen([sys.executable, "-c", impatient_wrap], text=True, **pipes) as wrap:
        grandchild = int(wrap.stdout.readline())
        warning = wrap.stderr.readline()
        wrap.send_signal(number)
    assert "unprotected" in warning
    assert wrap.returncode == code
    eventually(lambda: not runs(grandchild), "the end of the command")
