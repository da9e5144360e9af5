"""The Ray that raylaunch starts for one machine is closed to the network and to the machine's other users."""

from __future__ import annotations

import os
import subprocess
import sys

import pytest

from tests.helpers.harness import LONGEST

PRIVATE_RUN = """
import os, pathlib, subprocess, sys, psutil, raylaunch

def listeners(driver):
    processes = psutil.Process(driver).children(recursive=True)
    found = set()
    for process in [psutil.Process(driver), *processes]:
        try:
            found |= {one.laddr.ip for one in process.net_connections("tcp") if one.status == "LISTEN"}
        except psutil.NoSuchProcess:
            pass
    return {address.removeprefix("::ffff:") for address in found}

def train(driver):
    addresses = listeners(driver)
    command = [sys.executable, "-m", "raylaunch", "status", "private"]
    return addresses, subprocess.check_output(command, text=True)

os.umask(0o022)
root = pathlib.Path(os.environ["RAY_TMPDIR"])
secret = os.urandom(8).hex()
options = {"run_id": "private", "spares": 0, "backend": None, "preload": None}
addresses, status = raylaunch.run(train, args=(os.getpid(),), runtime_env={"env_vars": {"KEY": secret}}, **options)[0]
assert addresses == {"127.0.0.1"}, addresses
assert "private" in status
assert "RAY_ENABLE_WINDOWS_OR_OSX_CLUSTER" not in os.environ
assert os.environ["RAY_TMPDIR"] == str(root)

import ray

assert ray._private.ray_constants.ENABLE_RAY_CLUSTER
connects = '''
import sys, ray
from raylaunch._internal.core.driver.joining import check_cluster_access
with check_cluster_access(sys.argv[1]):
    ray.init(address=sys.argv[1])
'''
subprocess.run([sys.executable, "-c", connects, ray.get_runtime_context().gcs_address], check=True)
assert {entry.name: entry.stat().st_mode & 0o777 for entry in root.iterdir()} == {f"ray-{os.geteuid()}": 0o700}
"""


def test_a_private_ray_is_on_loopback_in_a_private_directory_and_is_still_found(empty_machine, tmp_path):
    empty_machine.chmod(0o1777)  # like /tmp
    environment = {**os.environ, "RAY_ADDRESS": "local"}
    subprocess.run([sys.executable, "-c", PRIVATE_RUN], cwd=tmp_path, env=environment, check=True, timeout=2 * LONGEST)
    subprocess.run([sys.executable, "-m", "raylaunch", "report", "private"], cwd=tmp_path, check=True, timeout=LONGEST)
    assert (tmp_path / "private.html").exists()


ASKS_FOR_NODES = """
import os, subprocess, sys, ray, raylaunch

assert list(raylaunch.run(int, args=("7",), spares=0, backend=None, preload=None)) == [7]
client = "import sys, ray; ray._raylet.GcsClient(address=sys.argv[1]).get_all_node_info(timeout=10)"
command = [sys.executable, "-c", client, ray.get_runtime_context().gcs_address]
subprocess.run(command, check=True)
stranger = {**os.environ, "RAY_AUTH_MODE": "disabled", "RAY_py_gcs_connect_timeout_s": "3"}
print(subprocess.run(command, env=stranger, stderr=subprocess.STDOUT).returncode)
"""


@pytest.mark.nightly
@pytest.mark.parametrize("is_disabled", [False, True])
def test_a_private_ray_refuses_a_client_without_the_token(empty_machine, tmp_path, monkeypatch, is_disabled):
    monkeypatch.delenv("RAY_AUTH_MODE", raising=False)
    environment = {**os.environ, "RAY_ADDRESS": "local", "RAY_AUTH_TOKEN_PATH": str(tmp_path / "token")}
    environment |= {"RAY_AUTH_MODE": "disabled"} if is_disabled else {}
    command = [sys.executable, "-c", ASKS_FOR_NODES]
    output = subprocess.check_output(command, cwd=tmp_path, env=environment, text=True, timeout=2 * LONGEST)
    assert (output.splitlines()[-1] == "0") == is_disabled, output
    assert ("token" in output.lower()) != is_disabled, output


@pytest.mark.nightly
def test_a_local_cluster_keeps_its_files_in_a_private_directory(empty_machine):
    empty_machine.chmod(0o1777)
    program = "from raylaunch.testing import LocalCluster; LocalCluster(nodes=2).shutdown()"
    subprocess.run([sys.executable, "-c", program], check=True, timeout=2 * LONGEST)
    modes = {entry.name: entry.stat().st_mode & 0o777 for entry in empty_machine.iterdir()}
    assert modes == {f"ray-{os.geteuid()}": 0o700}
