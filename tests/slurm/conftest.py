"""The fixture that starts a real Slurm."""

from __future__ import annotations

import os

import pytest

from tests.slurm.real_slurm import FREEZER, Slurm


@pytest.fixture
def slurm(request, tmp_path):
    """Start Slurm with the process tracker that the test's parameter names, by default `linuxproc`."""
    tracker = getattr(request, "param", "linuxproc")
    if os.geteuid():
        pytest.skip("network namespaces need root")
    if tracker == "cgroup" and not os.access(FREEZER, os.W_OK):
        pytest.skip("proctrack/cgroup needs the freezer of cgroups v1 here")
    slurm = Slurm(tmp_path, tracker)
    try:
        slurm.start()
        yield slurm
    finally:
        slurm.stop()
