"""Checks the machine before the first test, and prints a table for a bug report after the last test."""

from __future__ import annotations

import importlib.metadata
import json
import os
import platform
import subprocess
import sys

import pytest

from tests.gpu import devices

MEASUREMENTS = ("launch", "recovery", "snapshot")

#: This program runs in a process of its own, so that pytest takes no memory of a GPU.
DESCRIBE_MACHINE = """
import json, pynvml, torch

names = [torch.cuda.get_device_name(index) for index in range(2)]
try:
    pynvml.nvmlInit()
    driver = pynvml.nvmlSystemGetDriverVersion()
except pynvml.NVMLError:
    driver = "unknown"
nccl = ".".join(map(str, torch.cuda.nccl.version()))
print(json.dumps({"CUDA": torch.version.cuda, "NCCL": nccl, "driver": driver, "devices": ", ".join(names)}))
"""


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
        "GPUs": "simulated, so the times mean nothing" if "SIMULATED_GPU_FAULTS" in os.environ else "real",
        "system": platform.platform(),
        "Python": platform.python_version(),
        **{package: importlib.metadata.version(package) for package in ("raylaunch", "ray", "torch")},
        **json.loads(probe.stdout.splitlines()[-1]),
    }


@pytest.fixture(autouse=True)
def _record_machine(machine, record_property):
    """The table consists of the tests' properties, so a test adds a measurement with `record_property`."""
    for name, value in machine.items():
        record_property(name, value)


@pytest.fixture
def one_node(clusters):
    """One node with two GPUs."""
    yield clusters.take({"nodes": 1, "cpus": 2, "gpus": 2, "fast_health_checks": False})
    clusters.give_back()


@pytest.fixture
def two_nodes(clusters):
    """Two nodes with one GPU each. Ranks that wait for NCCL keep their cores busy, and may delay health checks."""
    yield clusters.take({"nodes": 2, "cpus": 2, "gpus": 1, "fast_health_checks": False})
    clusters.give_back()


@pytest.hookimpl(wrapper=True, tryfirst=True)  # The table follows pytest's own summaries.
def pytest_terminal_summary(terminalreporter):
    yield
    reports = [report for outcome in ("passed", "failed", "error") for report in terminalreporter.getreports(outcome)]
    rows = dict(row for report in reports for row in getattr(report, "user_properties", ()))
    if rows:
        terminalreporter.section("for a bug report")
        for name in dict.fromkeys([*rows, *MEASUREMENTS]):
            terminalreporter.line(f"{name:<10} {rows.get(name, 'not measured')}")
