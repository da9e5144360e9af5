"""Each test provokes an error that needs a cluster, and checks the advice in its message."""

from __future__ import annotations

import importlib.util
import re
import socket
import sys

import pytest
import ray

import raylaunch
from raylaunch import RaylaunchError
from tests.helpers.advice import keyword_in

pytestmark = pytest.mark.nightly

QUICK = {"backend": None, "preload": None, "spares": 0}


def failure(call, *args, **kwargs) -> str:
    with pytest.raises(RaylaunchError) as raised:
        call(*args, **kwargs)
    return getattr(raised.value, "message", str(raised.value))


def test_the_drivers_version_of_a_module_can_be_shipped(one_node, tmp_path, monkeypatch):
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


def test_a_call_that_needs_ray_is_sent_to_actors(one_node):
    message = failure(raylaunch.run, ray.get, args=(ray.put(7),), isolation="process", **QUICK)
    assert keyword_in(message, "isolation") == {"isolation": "actor"}


def test_a_port_that_is_in_use_should_be_left_out(one_node, command):
    with socket.create_server(("", 0)) as taken:
        run = command(f"LOGS --master-port={taken.getsockname()[1]} train.py")
        assert run.exit_code() != 0
    assert re.findall(r"leave (\S+) out", run.stderr)[0] == "--master-port"


def test_a_cluster_without_gpus_advises_cpus(one_node, start):
    error = start(print, use_gpu=True, timeouts=raylaunch.Timeouts(placement=0)).error()
    assert "use_gpu=False" in str(error)
    assert "fewer" not in str(error)
