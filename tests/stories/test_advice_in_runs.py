"""Each story provokes a message, does what it says, and sees that the problem is gone."""

from __future__ import annotations

import importlib.util
import re
import socket
import sys

import pytest
import ray
from advice import command_in, keyword_in
from harness import cli

import raylaunch
from raylaunch import RaylaunchError
from raylaunch.elastic import ElasticLauncher

QUICK = {"backend": None, "preload": (), "spares": 0}


@pytest.fixture(scope="module")
def gpu_node(clusters):
    """A cluster of one node with two fake GPUs, for the module."""
    yield clusters.take({"nodes": 1, "cpus": 4, "gpus": 2})
    clusters.give_back()


def failure(call, *args, **kwargs) -> str:
    with pytest.raises(RaylaunchError) as raised:
        call(*args, **kwargs)
    return getattr(raised.value, "message", str(raised.value))


def test_the_drivers_version_of_a_module_can_be_shipped(gpu_node, tmp_path, monkeypatch):
    for name, text in (("old", ""), ("new", "def train(): return 'new'")):
        (tmp_path / name).mkdir()
        (tmp_path / name / "versioned.py").write_text(text)
    spec = importlib.util.spec_from_file_location("versioned", tmp_path / "new" / "versioned.py")
    monkeypatch.setitem(sys.modules, "versioned", module := importlib.util.module_from_spec(spec))
    spec.loader.exec_module(module)
    monkeypatch.syspath_prepend(tmp_path / "old")  # the workers get it
    message = failure(raylaunch.run, module.train, **QUICK)
    advised = keyword_in(message, "runtime_env", str(tmp_path / "new"))
    assert list(raylaunch.run(module.train, **QUICK, **advised)) == ["new"]


def test_what_needs_ray_runs_in_actors(gpu_node):
    options = {"args": (ray.put(7),), "isolation": "process", **QUICK}
    advised = keyword_in(failure(raylaunch.run, ray.get, **options), "isolation")
    assert list(raylaunch.run(lambda reference: ray.get(reference), **{**options, **advised})) == [7]


def test_a_torch_without_cuda_trains_on_cpus(gpu_node):
    real = {"runtime_env": {"env_vars": {"RAYLAUNCH_FAKE_GPUS": ""}}, "spares": 0}
    message = failure(ElasticLauncher("cuda", None, run_options=real), int)
    assert ElasticLauncher(**keyword_in(message, "devices"), run_options=real)(int) == [0]
    assert keyword_in(message, "use_gpu") == {"use_gpu": False}  # the default of `elastic_launch` is to use GPUs


def test_the_advised_commands_show_a_launcher_and_its_run(gpu_node, tmp_path, caplog, monkeypatch):
    def follow(beginning: str) -> str:
        out, errors = (process := cli(gpu_node, *command_in(caplog.text, beginning)[1:])).communicate(timeout=120)
        assert process.returncode == 0, errors
        return out

    monkeypatch.chdir(tmp_path)  # the report is written there
    caplog.set_level("INFO", "raylaunch")
    with raylaunch.Launcher(name="advised", isolation="process", log_dir=tmp_path, **QUICK) as launcher:
        assert "advised" in follow("raylaunch status")
        launcher.run(int)
    assert "advised" in follow("raylaunch report")


def test_a_port_that_is_in_use_can_be_left_out(gpu_node, command):
    with socket.create_server(("", 0)) as taken:
        words = ["LOGS", f"--master-port={taken.getsockname()[1]}", "train.py"]
        run = command(" ".join(words))
        assert run.exit_code() != 0
        option = re.findall(r"leave (\S+) out", run.stderr)[0]
        assert command(" ".join(word for word in words if not word.startswith(option))).exit_code() == 0
