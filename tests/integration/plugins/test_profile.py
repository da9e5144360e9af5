"""`raylaunch profile` on live runs. tests/unit/plugins/profile has the analysis, and the dangers to a single rank."""

from __future__ import annotations

import gzip
import json
import re
import signal
import time
from pathlib import Path

import pytest

import raylaunch
from tests.helpers.command_lines import CommandLine
from tests.helpers.harness import cli, eventually

PROGRAM = """
import os, pathlib, time
import torch, torch.distributed as dist

if not dist.is_initialized():
    dist.init_process_group("gloo")
folder = pathlib.Path("FOLDER")

class Samples(torch.utils.data.IterableDataset):
    def __iter__(self):
        while True:
            time.sleep(0.2 if dist.get_rank() == 1 else 0)
            yield torch.ones(2)

model = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(2, 1))
optimizer = torch.optim.SGD(model.parameters(), lr=0.001)
for step, sample in enumerate(torch.utils.data.DataLoader(Samples())):
    while (folder / "evaluate").exists():
        time.sleep(0.1)
    with torch.profiler.record_function(f"step {step}"):
        model(sample).sum().backward()
    optimizer.step()
    if dist.get_rank() == 0:
        (folder / "state.new").write_text("traced" if torch.autograd.profiler._is_profiler_enabled else "training")
        (folder / "state.new").replace(folder / "state")
    is_enough = torch.tensor([float((folder / "enough").exists())])
    dist.all_reduce(is_enough)
    if is_enough:
        break
"""


@pytest.fixture
def program(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    return PROGRAM.replace("FOLDER", str(tmp_path))


def wait_for_state(name):
    eventually(lambda: Path("state").exists() and Path("state").read_text() == name, f"rank 0 is {name}")


@pytest.mark.nightly
def test_the_slow_loader_of_a_function_on_two_nodes_is_found(two_nodes, start, program):
    run = start(exec, args=(program, {}), num_workers=2, workers_per_node=1)
    wait_for_state("training")
    output, errors = cli(two_nodes, "profile", run.id, "--json", "--steps=8").communicate()
    Path("enough").touch()

    assert run.result().restart_count == 0
    assert output, errors
    fast, slow = json.loads(output)["ranks"]
    assert fast["awaited_seconds"] == 0 < slow["awaited_seconds"]
    assert fast["loader_seconds"] < 0.2 <= slow["loader_seconds"]
    assert fast["node"] != slow["node"]
    assert json.loads(gzip.decompress(Path(slow["trace"]).read_bytes()))["traceEvents"]


@pytest.mark.nightly
def test_interrupted_profiles_leave_the_run_alone(two_nodes, start, program):
    run = start(exec, args=(program, {}), num_workers=2, workers_per_node=1)
    wait_for_state("training")

    def begin_profile():
        command = cli(two_nodes, "profile", run.id, "--steps=100")
        wait_for_state("traced")
        return command

    for number in (signal.SIGINT, signal.SIGKILL):
        command = begin_profile()
        command.send_signal(number)
        errors = command.communicate()[1]
        assert "Traceback" not in errors
        assert ("the run continues" in errors) == (number == signal.SIGINT)
        wait_for_state("training")

    command = begin_profile()
    Path("evaluate").touch()
    assert "no step" in command.communicate()[1]
    Path("evaluate").unlink()
    wait_for_state("training")

    def assert_gives_up(command):
        assert "can't be traced" in command.communicate()[1]
        assert command.returncode == 2

    command = begin_profile()
    two_nodes.kill_worker(run, 1)
    assert_gives_up(command)
    wait_for_state("training")

    command = begin_profile()
    Path("enough").touch()
    assert_gives_up(command)
    assert run.result().restart_count == 1


@pytest.mark.nightly
def test_a_program_without_steps_gets_advice(two_nodes, start, program):
    enough = Path("enough").absolute()

    def wait():
        while not enough.exists():
            time.sleep(0.1)

    run = start(wait, num_workers=1)
    run.running()
    errors = cli(two_nodes, "profile", run.id).communicate()[1]
    enough.touch()
    assert raylaunch.Context.progress.__name__ in errors
    assert run.result().restart_count == 0


@pytest.mark.nightly
def test_a_standalone_script_is_profiled_and_then_stopped_during_a_trace(request, tmp_path, program):
    Path("train.py").write_text(program)
    run_id = f"profile-{time.time_ns()}"
    run = CommandLine(None, tmp_path, ["--standalone", "--nproc-per-node=2", f"--rdzv-id={run_id}", "train.py"])
    request.addfinalizer(run.end)
    wait_for_state("training")

    profile = CommandLine(None, tmp_path, [run_id], module=("raylaunch", "profile"))
    assert profile.exit_code() == 0, profile.stderr
    assert "for rank 1" in profile.stdout
    traces = [gzip.decompress(path.read_bytes()) for path in tmp_path.glob("profile-*/rank-*.json.gz")]
    steps, other_steps = (set(re.findall(rb'"step \d+"', trace)) for trace in traces)
    assert steps == other_steps != set()

    wait_for_state("training")
    profile = CommandLine(None, tmp_path, [run_id, "--steps=100"], module=("raylaunch", "profile"))
    wait_for_state("traced")
    run.signal(signal.SIGTERM)
    assert profile.exit_code() == 2, profile.stderr
    assert "can't be traced" in profile.stderr
    assert run.exit_code() == 128 + signal.SIGTERM
