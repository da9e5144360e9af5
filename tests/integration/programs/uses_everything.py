"""Uses each public module of raylaunch, in an environment with only its hard dependencies.

test_hard_dependencies.py runs it. The modules of `raylaunch.integrations` need their frameworks, and are left out.
"""

import contextlib
import importlib.util
import socket
import subprocess
import sys
import time
from pathlib import Path

import torch

import raylaunch
from raylaunch import distutils
from raylaunch._internal import cli
from raylaunch.elastic import split_batch
from raylaunch.testing import LocalCluster
from raylaunch.torchrun import LaunchConfig, elastic_launch

SCRIPT = """
import torch.distributed as dist
from raylaunch import distutils
dist.init_process_group("gloo")
print("sum", distutils.all_reduce(3))
dist.destroy_process_group()
"""


def collectives():
    rank = distutils.get_rank()
    assert distutils.all_reduce(3) == 6
    assert distutils.all_reduce(0.1) == 0.2  # in float64
    assert distutils.all_reduce([[rank, 2]], average=True).tolist() == [[0.5, 2.0]]
    assert distutils.all_gather(rank) == [0, 1]
    assert distutils.all_gather_objects("x" * rank) == ["", "x"]
    assert distutils.gather_objects({rank}) == (None if rank else [{0}, {1}])
    assert len(split_batch(torch.arange(4))) == 2
    with raylaunch.State({"weights": torch.zeros(1)}) as state:
        assert list(state.steps(2)) == [0, 1]
    objects = [torch.tensor([rank])]
    distutils.broadcast_object_list(objects, src=1)
    return objects[0]


def train(folder):
    model = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(1, 1))
    optimizer = torch.optim.SGD(model.parameters())
    step = 0
    while raylaunch.get_context().between_steps(step, save=(folder / "saved").touch):
        model(torch.ones(1)).sum().backward()
        optimizer.step()
        (folder / "stepped").touch()
        time.sleep(0.01)
        step += 1


def python(*arguments):
    return subprocess.run([sys.executable, *arguments], stdout=subprocess.PIPE, text=True, check=True).stdout


def command(*arguments):
    return python("-m", "raylaunch", *arguments)


assert not [name for name in ("pytest", "aiohttp") if importlib.util.find_spec(name)]
assert distutils.all_reduce(3) == 3
Path("script.py").write_text(SCRIPT)

# A LocalCluster must not need the port of Ray's dashboard, which another Ray instance may have taken already.
with contextlib.suppress(OSError):
    dashboard_port = socket.create_server(("127.0.0.1", 8265))

with LocalCluster(nodes=1, cpus=2) as cluster:
    launcher = raylaunch.elastic.ElasticLauncher("cpu:0-1", run_options={"spares": 0})
    assert list(launcher(collectives)) == [torch.tensor([1])] * 2
    assert elastic_launch(LaunchConfig(1, 1, 1, spares=0), abs)(-1) == {0: 1}

    options = {"num_workers": 2, "spares": 0, "isolation": "process", "log_dir": Path.cwd()}
    training = cluster.start_run(train, args=(Path.cwd(),), run_id="my-run", **options)
    while not Path("stepped").exists():
        assert not training.done(), training.error()
        time.sleep(0.05)
    assert "my-run" in command("status")
    assert "rank" in command("stacks", "my-run")
    command("stop", "my-run")
    assert isinstance(training.error(), raylaunch.RunStoppedError)
    assert Path("saved").exists()

    assert cli.main(["report", "my-run/latest/journal.jsonl", "-o", "run.html"]) == 0
    assert "my-run" in Path("run.html").read_text()
    assert cli.main(["replay", "my-run/latest/journal.jsonl"]) == 0

    assert "sum 6" in command("run", "--nproc-per-node=2", "--spares=0", "--rdzv-id=script", "script.py")
    assert "sum 6" in command("logs", "script")
    assert "--use-env" in python("-m", "raylaunch.launch", "--help-all")

    doctor = subprocess.run([sys.executable, "-m", "raylaunch", "doctor"], capture_output=True, text=True, check=False)
    assert "versions" in doctor.stdout, doctor.stderr  # its exit code depends on the machine
