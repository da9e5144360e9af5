"""`raylaunch doctor` on one machine. tests/hosts and tests/cuda run the doctor on several nodes."""

from __future__ import annotations

import json
import os
import subprocess
import sys

import pytest
import ray

from tests.helpers.harness import eventually
from tests.helpers.jobs import processes_with


@pytest.mark.nightly
def test_the_doctor_checks_this_machine(empty_machine):
    environment = {name: value for name, value in os.environ.items() if name != "RAY_ADDRESS"}
    command = [sys.executable, "-m", "raylaunch", "doctor", "--json"]
    output = subprocess.run(command, env=environment, stdout=subprocess.PIPE, text=True).stdout
    # The other checks depend on the machine's limits.
    passed = {check["name"] for check in map(json.loads, output.splitlines()) if check["ok"]}
    assert passed >= {"gloo in forks", "matmul"}, output
    eventually(lambda: not processes_with(f"RAY_TMPDIR={empty_machine}"), "the doctor's Ray has exited")


def test_the_doctor_asks_for_the_clusters_version_of_ray(one_node):
    program = "import ray, raylaunch._internal.cli; ray.__version__ = '2.0.0'; raylaunch._internal.cli.main(['doctor'])"
    environment = {**os.environ, "RAY_ADDRESS": one_node.address}
    output = subprocess.run([sys.executable, "-c", program], env=environment, stdout=subprocess.PIPE, text=True).stdout
    (line,) = output.splitlines()
    assert all(words in line for words in ("FAILED", "2.0.0", ray.__version__))
    assert "ray start" not in line
