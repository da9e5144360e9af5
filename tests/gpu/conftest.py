"""Checks the machine before the first test, shares its GPUs, and prints a table for a bug report at the end."""

from __future__ import annotations

import fcntl
import importlib.metadata
import json
import os
import platform
import subprocess
import sys

import pytest

from tests.gpu import devices

IS_SIMULATED = "SIMULATED_GPU_FAULTS" in os.environ
#: A test keeps about this many cores busy, because its ranks spin while they wait for NCCL.
CORES_PER_TEST = 3
#: More tests at a time would need more memory than a small GPU has.
MAX_PARALLEL_TESTS = 5

#: This program runs in a process of its own, so that pytest takes no memory of a GPU.
DESCRIBE_MACHINE = """
import json, pynvml, torch

gpus = [torch.cuda.get_device_properties(index) for index in range(torch.cuda.device_count())]
try:
    pynvml.nvmlInit()
    driver = pynvml.nvmlSystemGetDriverVersion()
except pynvml.NVMLError:
    driver = "unknown"
nccl = ".".join(map(str, torch.cuda.nccl.version()))
devices = {"devices": [gpu.name for gpu in gpus], "GPU GiB": sum(gpu.total_memory for gpu in gpus) >> 30}
print(json.dumps({"CUDA": torch.version.cuda, "NCCL": nccl, "driver": driver, **devices}))
"""


def pytest_configure(config):
    config.addinivalue_line("markers", "real_gpu(reason): simulated GPUs lack what the test needs")
    config.addinivalue_line("markers", "alone: the test needs most of a GPU's memory, or most of the machine")


@pytest.hookimpl(optionalhook=True)
def pytest_xdist_auto_num_workers():
    return min(MAX_PARALLEL_TESTS, max(1, len(os.sched_getaffinity(0)) // CORES_PER_TEST))


def pytest_collection_modifyitems(items):
    for item in items:
        if IS_SIMULATED and (marker := item.get_closest_marker("real_gpu")):
            item.add_marker(pytest.mark.skip(reason=f"simulated GPUs lack {marker.args[0]}"))
    items.sort(key=lambda item: item.get_closest_marker("alone") is not None)


@pytest.fixture(scope="session")
def _without_gpus():
    """Override the fixture that hides the machine's GPUs from all other tests."""


@pytest.fixture(scope="session")
def machine():
    """The rows of the final table that describe the machine."""
    # This environment may have the user's own torch, so only the probe can tell whether the driver is too old.
    check = subprocess.run([sys.executable, devices.__file__, "--any-driver"], capture_output=True, text=True)
    if check.returncode:
        pytest.exit(check.stderr.strip(), returncode=1)
    probe = subprocess.run([sys.executable, "-c", DESCRIBE_MACHINE], capture_output=True, text=True)
    if probe.returncode:
        pytest.exit(f"torch can't use this machine's GPUs:\n{probe.stderr}\n{devices.OWN_TORCH_ADVICE}", returncode=1)

    return {
        "GPUs": "simulated" if IS_SIMULATED else "real",
        "system": platform.platform(),
        "cores": len(os.sched_getaffinity(0)),
        "Python": platform.python_version(),
        **{package: importlib.metadata.version(package) for package in ("raylaunch", "ray", "torch")},
        **json.loads(probe.stdout.splitlines()[-1]),
    }


@pytest.fixture
def gpu_count(machine):
    return len(machine["devices"])


@pytest.fixture(autouse=True)
def _record_machine(machine, record_property):
    """The table consists of the tests' properties, so a test adds a row with `record_property`."""
    for name, value in machine.items():
        record_property(name, value)


@pytest.fixture(autouse=True)
def _take_turns(request, tmp_path_factory):
    """Let a test with the mark `alone` run only while the other processes of pytest-xdist have no test."""
    folder = tmp_path_factory.getbasetemp()
    is_parallel = "PYTEST_XDIST_WORKER" in os.environ
    with ((folder.parent if is_parallel else folder) / "turns.lock").open("a") as file:
        fcntl.flock(file, fcntl.LOCK_EX if request.node.get_closest_marker("alone") else fcntl.LOCK_SH)
        yield
        fcntl.flock(file, fcntl.LOCK_UN)


@pytest.fixture
def take_cluster(clusters):
    """Return a cluster whose nodes share the GPUs. Ranks that spin in NCCL may delay Ray's health checks."""

    def take(*, nodes, gpus=1):
        return clusters.take({"nodes": nodes, "cpus": 2, "gpus": gpus, "share_gpus": True, "fast_health_checks": False})

    yield take
    clusters.give_back()


@pytest.fixture
def two_nodes(take_cluster):
    """Two nodes with one GPU each. On a machine with one GPU, both nodes have that GPU."""
    return take_cluster(nodes=2)


@pytest.fixture
def _two_gpus(gpu_count):
    if gpu_count < 2:
        pytest.skip("NCCL refuses two ranks of one node on the same GPU, and this machine has only one")


@pytest.fixture
def one_node(_two_gpus, take_cluster):
    """One node with two GPUs."""
    return take_cluster(nodes=1, gpus=2)


@pytest.hookimpl(wrapper=True, tryfirst=True)  # The table follows pytest's own summaries.
def pytest_terminal_summary(terminalreporter):
    yield
    reports = [report for outcome in ("passed", "failed", "error") for report in terminalreporter.getreports(outcome)]
    rows = dict(row for report in reports for row in getattr(report, "user_properties", ()))
    if rows:
        terminalreporter.section("for a bug report")
        for name, value in rows.items():
            terminalreporter.line(f"{name:<10} {', '.join(value) if isinstance(value, list) else value}")
