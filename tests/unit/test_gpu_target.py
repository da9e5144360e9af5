"""`make test-gpu` on machines with various drivers: what it refuses, and when it installs anything."""

from __future__ import annotations

import os
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

ROOT = Path(__file__).parents[2]

pytestmark = pytest.mark.skipif(not shutil.which("gcc") or not shutil.which("make"), reason="needs gcc and make")

DRIVER = """
int cuInit(unsigned flags) { return GPUS ? 0 : 100; }
int cuDeviceGetCount(int *count) { *count = GPUS; return 0; }
int cuDriverGetVersion(int *version) { *version = VERSION; return 0; }
"""


class Machine:
    """A machine with a fake driver, and a virtual environment whose pip and pytest only record their calls."""

    def __init__(self, folder: Path) -> None:
        self.folder = folder
        libraries = os.pathsep.join(filter(None, [str(folder), os.environ.get("LD_LIBRARY_PATH")]))
        # The other variables are left out, because they may come from an outer `make` or from simulated GPUs.
        self.env = {"PATH": os.environ["PATH"], "LD_LIBRARY_PATH": libraries}
        self._log = folder / "calls"
        (folder / "bin").mkdir()
        for name in ("pip", "pytest"):
            self._write_program(f"bin/{name}", f'echo {name} >> "{self._log}"')
        self._write_program("python", f'[ "$2" = venv ] || exec "{sys.executable}" "$@"')

    def install_driver(self, *, gpus: int, version: int) -> None:
        compiler = ["gcc", "-shared", "-fPIC", f"-DGPUS={gpus}", f"-DVERSION={version}", "-xc", "-"]
        subprocess.run([*compiler, "-o", self.folder / "libcuda.so.1"], input=DRIVER, text=True, check=True)

    def make(self, target: str) -> subprocess.CompletedProcess[str]:
        self._log.write_text("")
        line = ["make", target, f"CUDA_VENV={self.folder}", f"PYTHON={self.folder / 'python'}"]
        return subprocess.run(line, cwd=ROOT, env=self.env, capture_output=True, text=True)

    def calls(self) -> list[str]:
        """Return the programs that the last `make` has called."""
        return self._log.read_text().split()

    def _write_program(self, name: str, line: str) -> None:
        path = self.folder / name
        path.write_text(f"#!/bin/sh\n{line}\n")
        path.chmod(0o755)


@pytest.fixture
def machine(tmp_path):
    return Machine(tmp_path)


@pytest.mark.parametrize(
    ("gpus", "version", "named"),
    [
        (2, 12080, ["12.8", "pytest -n auto tests/gpu"]),
        (0, 12040, ["12.4", "need a GPU"]),
        (0, 13000, ["make install-gpu-tests"]),
    ],
)
def test_an_unfit_machine_is_refused_before_the_installation(machine, gpus, version, named):
    machine.install_driver(gpus=gpus, version=version)
    result = machine.make("test-gpu")
    assert result.returncode != 0
    assert machine.calls() == []
    for text in named:
        assert text in result.stderr


@pytest.mark.parametrize(("gpus", "version"), [(1, 13000), (2, 13020), (8, 14000)])
def test_a_fit_machine_installs_and_tests(machine, gpus, version):
    machine.install_driver(gpus=gpus, version=version)
    assert machine.make("test-gpu").returncode == 0
    assert machine.calls() == ["pip", "pytest"]


def test_a_login_node_installs_for_a_compute_node(machine):
    assert machine.make("install-gpu-tests").returncode == 0
    assert machine.calls() == ["pip"]

    machine.install_driver(gpus=2, version=13000)
    assert machine.make("test-gpu").returncode == 0
    assert machine.calls() == ["pytest"]


def test_an_old_driver_is_accepted_for_the_users_own_torch(machine):
    machine.install_driver(gpus=2, version=12080)
    subprocess.run([sys.executable, ROOT / "tests/gpu/devices.py", "--any-driver"], env=machine.env, check=True)
