"""A Ray that raylaunch starts contacts no outside address, has no idle workers, and keeps its token private."""

from __future__ import annotations

import sys

import pytest

pytestmark = pytest.mark.nightly

PROGRAM = """
import os, sys
import psutil
import raylaunch
from raylaunch.testing import LocalCluster

def check_idle_workers():
    names = [process.info["name"] for process in psutil.process_iter(["name"])]
    assert "raylet" in names
    assert names.count("ray::IDLE") <= 2, names

if "RANK" in os.environ:
    check_idle_workers()
elif sys.argv[1] == "run":
    raylaunch.run(check_idle_workers, resources_per_worker={"CPU": 8}, max_restarts=0, spares=0)
else:
    with LocalCluster(cpus=8):
        check_idle_workers()
"""
#: The three ways in which raylaunch starts Ray, each with at least 8 CPUs. `--standalone` uses the first way.
COMMANDS = {
    "private": [sys.executable, "program.py", "run"],
    "job": [
        "raylaunch",
        "run",
        "--nnodes=1:2",
        "--rdzv-endpoint=h1:29400",
        "--rdzv-conf=last_call_timeout=0",
        "--resources-per-worker=CPU=8",
        "program.py",
    ],
    "LocalCluster": [sys.executable, "program.py", "test"],
}


@pytest.mark.parametrize("way", COMMANDS)
def test_ray_is_unobtrusive(hosts, tmp_path, monkeypatch, way):
    """The host's default route is a link on which nothing answers, so each attempt ends with a failed ARP request."""
    monkeypatch.chdir(tmp_path)
    (tmp_path / "program.py").write_text(PROGRAM)
    machines = hosts(1)
    machines.add_default_route(1)
    unused_address = machines.address(98)
    machines.run(1, ["bash", "-c", f"echo >/dev/udp/{unused_address}/9"])  # This attempt shows that the check works.

    output = machines.run(
        1,
        ["sh", "-c", 'umask 022; unset RAY_AUTH_MODE; exec "$@"', "sh", *COMMANDS[way]],
        seconds=300,
        HOME=str(tmp_path),
        RAY_USAGE_STATS_REPORT_URL=f"http://{machines.address(99)}",  # The host can't resolve the name of Ray's server.
    )

    neighbors = machines.run(1, ["ip", "-4", "neighbor", "show", "nud", "incomplete", "nud", "failed"])
    assert [line.split()[0] for line in neighbors.splitlines()] == [unused_address]
    assert "ERROR" not in output
    if way != "LocalCluster":
        assert (tmp_path / ".ray/auth_token").stat().st_mode & 0o077 == 0
