"""Advice that is code is taken from its message and applied: of `raylaunch run`, `ElasticLauncher` and `distutils`."""

from __future__ import annotations

import ast
import re
import subprocess
from collections.abc import Callable
from typing import Any

import pytest

from raylaunch import ConfigError, distutils
from raylaunch._internal.cli.doctor import check_nodes
from raylaunch._internal.cli.node_probe import NodeInfo
from raylaunch._internal.torchrun.parser import parse
from raylaunch._internal.torchrun.plan import plan, size_for
from raylaunch.elastic import ElasticLauncher, _rank_launch

NODES = [{"CPU": 8, "GPU": 2}]


def advice(pattern: str, call: Callable[..., Any], *args: Any, **kwargs: Any) -> list[str]:
    """Return the alternatives that a call's error advises."""
    with pytest.raises((ConfigError, RuntimeError)) as raised:
        call(*args, **kwargs)
    found = re.search(pattern, str(raised.value))
    assert found, raised.value
    return re.split(r", | or | and ", found[1])


def planned(line: str):
    return plan(parse([*line.split(), "train.py"], launch_style="--no-python" in line), {}, "/home/me")


@pytest.mark.parametrize(
    ("wrong", "pattern", "corrected"),
    [
        ("--no-python", r"also set the '(\S+)'", "--no-python {}"),
        ("--standalone --address=head:1", r"(--standalone) starts", "{}"),
        ("--standalone --address=head:1", r"(--address\S+) uses", "{}"),
        ("--preload=json --no-preload", r"(\S+) contradicts", "{}"),
        ("--preload=json --no-preload", r"contradicts (\S+):", "{}"),
        ("--rdzv-backend=etcd", r"leave the option out()", "{}"),
        ("--rdzv-backend=zeus", r"; (.*) are accepted", "--rdzv-backend={}"),
        ("--rdzv-conf=join_timout=5", r"did you mean '(\w+)'", "--rdzv-conf={}=5"),
        ("--rdzv-conf=x=5", r"the options are (.*)", "--rdzv-conf={}=5"),
        ("--nproc-per-node=all", r"whole number, (.*)", "--nproc-per-node={}"),
        ("--spares=many", r", or (\w+)", "--spares={}"),
        ("--tee=all", r"one of (.*), or", "--tee={}"),
        ("--tee=all", r"as in (\S+)", "--tee={}"),
        ("--local-ranks-filter=all", r"as in (\S+)", "{}"),
    ],
)
def test_the_advised_command_line_is_accepted(wrong, pattern, corrected):
    for one in advice(pattern, planned, wrong):
        planned(corrected.format(one))


def test_each_option_that_is_advised_for_too_few_gpus_works():
    with pytest.raises(ConfigError, match="4 GPUs") as raised:
        size_for(planned("--nproc-per-node=4").size_request, NODES)
    reserved_gpus = []
    for option in re.findall(r"--\S*\w", str(raised.value)):
        corrected = planned(f"--nproc-per-node=4 {option}")
        options = corrected.options_for(size_for(corrected.size_request, NODES))
        reserved_gpus.append(options.spec("").bundle_resources.get("GPU", 0))
    assert reserved_gpus == [2, 0, 2, 4]


def backend_of(parameters: str) -> str | None:
    return (
        eval(f"ElasticLauncher().update_params({parameters})", {"ElasticLauncher": ElasticLauncher})
        .freeze()
        .dist_backend
    )


@pytest.mark.parametrize(
    ("wrong", "pattern", "corrected"),
    [
        ("devices='cpu', dist_backend='nccl'", r"use (.*)", "devices='cpu', dist_backend={}"),
        ("devices='cuda:0,0', dist_backend='nccl'", r"use (.*)", "devices='cuda:0,0', dist_backend={}"),
        ("dist_backend='fast'", r"must be one of (.*), None", "dist_backend={}"),
        ("devices='cuda:1-0'", r"did you mean (.*?)\?", "devices='cuda:{}'"),
        ("devices='tpu'", r"Devices are (.*), alone", "devices={}"),
        ("devices='tpu'", r"as in (.*)", "devices={}"),
        ("nnodes='1-4'", r"as in (.*)", "nnodes={}, devices='cpu'"),
        ("on_interrupt='save'", r"one of (.*)", "on_interrupt={}"),
        ("max_restart=1", r"did you mean '(\w+)'", "{}=1"),
        ("run_options=dict(spare=1)", r"did you mean '(\w+)'", "run_options=dict({}=1)"),
    ],
)
def test_the_advised_parameter_is_accepted(wrong, pattern, corrected, monkeypatch):
    monkeypatch.setattr(_rank_launch, "fetch_node_resources", lambda params: [{"CPU": 8, "GPU": 4}])
    for one in advice(pattern, backend_of, wrong):
        backend_of(corrected.format(one))


@pytest.mark.parametrize(
    ("wrong", "pattern", "corrected"),
    [
        ({"distributed_backend": "nccl"}, r"use ('\w+')", "{{'distributed_backend': {}}}"),
        ({"distributed_backend": ""}, r"such as ('\w+')", "{{'distributed_backend': {}}}"),
        ({"world_size": 2}, r"use (\w+) to", "{{'world_size': {}}}"),
        ({"submit": True}, r"set submit=(\w+)", "{{'submit': {}}}"),
        ({"init_method": "file"}, r"needs (\w+)", "{{'init_method': 'file', '{}': '.'}}"),
    ],
)
def test_the_advised_field_forms_a_group(wrong, pattern, corrected, monkeypatch, tmp_path):
    launchers = {"WORLD_SIZE": "1", "RANK": "0", "LOCAL_RANK": "0", "MASTER_ADDR": "127.0.0.1", "MASTER_PORT": "0"}
    for name, value in {
        **launchers,
        "GLOO_SOCKET_IFNAME": "lo",
        "SLURM_STEP_NODELIST": "",
        "SLURM_JOB_NODELIST": "",
    }.items():
        monkeypatch.setenv(name, value)
    monkeypatch.chdir(tmp_path)
    config = {"submit": False, "world_size": 1, "cpu": True, "distributed_backend": "gloo"}
    (one,) = advice(pattern, distutils.setup, config | wrong)
    try:
        distutils.setup(config | ast.literal_eval(corrected.format(one)))
        (size,) = advice(r"use (\w+) to", distutils.setup, config | {"world_size": 2})  # it is in a group now
        distutils.setup(config | {"world_size": ast.literal_eval(size)})
    finally:
        distutils.cleanup()


def test_the_doctors_ulimit_needs_no_privilege():
    node = NodeInfo("a", "10.0.0.1", {}, 0, 0, 1 << 34, 1 << 40, "/tmp/ray", 512, None)
    (remedy,) = [check.remedy for check in check_nodes([node], {}) if check.name == "open files"]
    script = f"ulimit -Sn 512; ulimit -Hn 1024; {remedy.split('`')[1]}; ulimit -Sn"
    assert subprocess.check_output(["sh", "-c", script], text=True) == "1024\n"
