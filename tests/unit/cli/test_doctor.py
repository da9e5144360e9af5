"""`raylaunch doctor`: what is wrong with a node, and what to do."""

from __future__ import annotations

import itertools
import math
import re
import subprocess
import sys
from dataclasses import replace

import pytest

from raylaunch import RunResult
from raylaunch._internal import cli
from raylaunch._internal.cli.doctor import check_cluster, check_nodes, check_recovery, check_speeds, check_transports
from raylaunch._internal.cli.doctor_speed import (
    MESSAGE_BYTES,
    Measurements,
    bus_bandwidth,
    parse_transports,
    plan_rounds,
)
from raylaunch._internal.cli.doctor_training import KILLED_STEP
from raylaunch._internal.cli.node_probe import NodeInfo, _ask_torch

HERE = {"python": "3.11", "raylaunch": "1.0", "torch": "2.13.0", "ray": "2.60.0"}
GOOD = NodeInfo("aaaaaaaa11", "10.0.0.1", HERE, 8, 8, 1 << 34, 1 << 40, "/tmp/ray/logs", 65536, math.inf)


def test_healthy_nodes_pass():
    built_for_cpus = replace(GOOD, node="bb", versions={**HERE, "torch": f"{HERE['torch']}+cpu"})
    checks = list(check_nodes([GOOD, built_for_cpus, replace(GOOD, node="cc", locked_memory=None)], HERE))
    assert all(check.ok and not check.remedy for check in checks)


@pytest.mark.parametrize(
    ("name", "change", "found"),
    [
        ("versions", {"versions": {**HERE, "torch": "2.12.0"}}, "torch 2.12.0"),
        ("GPUs", {"torch_gpus": 0}, "torch sees 0"),
        ("GPUs", {"torch_gpus": "torch can't be imported"}, "can't be imported"),
        ("GPU driver", {"old_driver": "12.4, but 13.0"}, "12.4, but 13.0"),
        ("CUDA", {"cuda_error": 12345}, "12345"),
        ("/dev/shm", {"free_shm": 64 << 20}, "0.1 GiB"),
        ("open files", {"open_files": 1024}, "1024"),
        ("locked memory", {"locked_memory": 8 << 20}, "8192 KiB"),
        ("log disk", {"free_disk": 0}, "/tmp/ray/logs"),
    ],
)
def test_a_bad_node_is_named(name, change, found):
    bad = [replace(GOOD, node=f"b{number}", **change) for number in range(9)]
    (failed,) = [check for check in check_nodes([GOOD, *bad], HERE) if not check.ok]
    assert failed.name == name
    assert found in failed.found
    assert "b0" in failed.found
    assert "6 more" in failed.found
    assert "aaaaaaaa" not in failed.found
    assert failed.remedy


@pytest.mark.parametrize(
    ("resumed_step", "difference", "restarts", "ok"),
    [
        pytest.param(KILLED_STEP - 1, 1e-15, 1, True, id="rounding"),
        pytest.param(KILLED_STEP, 1e-5, 1, False, id="other weights"),
        pytest.param(KILLED_STEP, math.nan, 1, False, id="NaN"),
        pytest.param(0, 0.0, 1, False, id="no snapshot"),
        pytest.param(KILLED_STEP, 0.0, 2, False, id="another failure"),
    ],
)
def test_one_rank_can_fail_the_training(resumed_step, difference, restarts, ok):
    values = ((KILLED_STEP, 0.0), (resumed_step, difference))
    result = RunResult(
        values, run_id="doctor", world_size=2, generation=restarts + 1, restart_count=restarts, journal=""
    )
    assert check_recovery("NCCL", result).ok is ok


def measured(models: list[str], *, slow_links: tuple[int, ...] = ()) -> list[Measurements]:
    """Return the results of nodes with two GPUs each. A group is as slow as its slowest member, and a T4 is slow."""
    kinds = {f"node{number}.": model for number, model in enumerate(models)}
    groups = [group for groups in plan_rounds(kinds) for group in groups]

    def bandwidth(group: tuple[str, ...]) -> float:
        has_slow_link = len(group) > 1 and any(f"node{number}." in group for number in slow_links)
        return 10 if has_slow_link or any(kinds[node] == "T4" for node in group) else 100

    return [
        Measurements(
            node,
            device=f"GPU {gpu} of {node}",
            model=model,
            node_kind=model,
            gigaflops=5000 if model == "T4" else 50000,
            bandwidths={group: bandwidth(group) for group in groups if node in group},
        )
        for node, model in kinds.items()
        for gpu in range(2)
    ]


@pytest.mark.parametrize("models", [["H100"], ["H100"] * 2, ["H100", "T4"], ["T4", "H100"] * 3 + ["H100", "A100"]])
def test_healthy_devices_pass_even_if_their_models_differ(models):
    assert all(check.ok for check in check_speeds(measured(models)))


@pytest.mark.parametrize(("node_count", "slow_count"), [(3, 1), (4, 2), (5, 2), (16, 2)])
def test_only_the_nodes_with_slow_links_are_named(node_count, slow_count):
    for slow_links in itertools.combinations(range(node_count), slow_count):
        (failed,) = [
            check for check in check_speeds(measured(["H100"] * node_count, slow_links=slow_links)) if not check.ok
        ]
        assert tuple(number for number in range(node_count) if f"node{number}." in failed.found) == slow_links


@pytest.mark.parametrize("node_count", [1, 2, 3, 4, 7, 128])
def test_a_node_has_one_group_at_a_time(node_count):
    for groups in plan_rounds(dict.fromkeys(map(str, range(node_count)), "H100")):
        nodes = [node for group in groups for node in group]
        assert len(nodes) == len(set(nodes))


def test_a_slow_device_and_a_slow_interconnect_are_named():
    ranks = measured(["H100"] * 2)
    ranks[0].gigaflops *= 0.8
    ranks[1].gigaflops *= 0.3
    ranks[2].bandwidths[("node1.",)] *= 0.3
    failed = {check.name: check.found for check in check_speeds(ranks) if not check.ok}
    assert re.findall(r"GPU \d of node\d", failed["matmul"]) == ["GPU 1 of node0"]
    assert re.findall(r"node\d", failed["within nodes"]) == ["node1"]


def test_the_bus_bandwidth_is_that_of_nccl_tests():
    assert bus_bandwidth(ranks=8, seconds=MESSAGE_BYTES / 100e9) == pytest.approx(175)


@pytest.mark.parametrize(
    ("network", "node_count", "rdma_nodes", "warns"),
    [
        ("Socket", 2, {"node1."}, True),
        ("Socket", 2, set(), False),
        ("Socket", 1, {"node0."}, False),
        ("IB", 2, {"node1."}, False),
        ("AWS Libfabric", 2, {"node1."}, False),
    ],
)
def test_sockets_beside_rdma_devices_cause_a_warning(network, node_count, rdma_nodes, warns):
    log = (
        "h1:71:92 [0] NCCL INFO NET/Socket : Using [0]eth0:10.0.0.1<0>\n"
        f"h1:71:92 [0] NCCL INFO Using network {network}\n"
        "h1:71:92 [0] NCCL INFO Channel 00/0 : 0[0] -> 1[1] via P2P/CUMEM\n"
    )
    ranks = [replace(rank, transports=parse_transports(log)) for rank in measured(["H100"] * node_count)]
    check = check_transports(ranks, rdma_nodes=rdma_nodes)
    assert str(check).startswith("warning" if warns else "ok")
    assert all(word in check.found for word in (rdma_nodes if warns else (network, "P2P")))


def test_a_node_without_raylaunch_needs_no_restart():
    check = check_cluster({"id": "h2"}, errors={"id": "ModuleNotFoundError: No module named 'raylaunch'"})
    assert "wheel" in check.remedy
    assert "restart" not in check.remedy


def test_a_python_that_says_nothing_is_reported(monkeypatch):
    monkeypatch.setattr(sys, "executable", "false")
    assert "exit code 1" in _ask_torch()[0]


@pytest.mark.slow
def test_the_limit_on_locked_memory_is_read(python):
    program = """
import os, resource
from raylaunch._internal.cli.node_probe import _lockable_memory
resource.setrlimit(resource.RLIMIT_MEMLOCK, (4096, 4096))
if os.getuid() == 0:
    os.setuid(65534)  # drops CAP_IPC_LOCK
print(_lockable_memory())
"""
    assert python(program).communicate()[0] == "4096\n"


def test_a_failed_check_is_in_the_exit_code(monkeypatch, capsys):
    monkeypatch.setenv("RAY_ADDRESS", "127.0.0.1:1")
    assert cli.main(["doctor"]) == 1
    assert "FAILED  cluster" in capsys.readouterr().out


@pytest.mark.parametrize("address", ["http://localhost:8265", "ray://localhost:10001"])
def test_the_address_for_jobs_gets_the_command_for_a_job(monkeypatch, capsys, address):
    monkeypatch.setenv("RAY_ADDRESS", address)
    assert cli.main(["doctor"]) == 1
    assert f"ray job submit --address {address}" in capsys.readouterr().out


@pytest.mark.slow
def test_the_doctor_ends_in_time():
    program = """
import time
from raylaunch._internal.cli.doctor import time_limit
with time_limit(0.1):
    time.sleep(1000)
"""
    ended = subprocess.run([sys.executable, "-c", program], stderr=subprocess.PIPE, text=True)
    assert ended.returncode == 1
    assert "0.1 s" in ended.stderr
