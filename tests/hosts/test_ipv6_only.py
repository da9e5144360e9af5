"""The private Ray of a host that has IPv4 only on loopback."""

from __future__ import annotations

import os
import subprocess
import sys

import pytest

pytestmark = [pytest.mark.nightly, pytest.mark.skipif(os.geteuid() != 0, reason="network namespaces need root")]

#: Runs its arguments on such a host. Both ends of the cable are in the namespace, so no packet leaves it.
ON_HOST = """
ip link set lo up
ip link add near type veth peer name far
ip address add fd00:6::1/64 dev near nodad
for end in near far; do ip link set $end up; done
ip -6 route add default dev near
mount --bind hosts /etc/hosts
exec "$@"
"""
#: Each rank records the addresses on which any process of the host listens.
TRAIN = """
import os, psutil, torch.distributed as dist, raylaunch

def train():
    url = "tcp://{MASTER_ADDR}:{MASTER_PORT}".format(**os.environ)
    dist.init_process_group("gloo", init_method=url, rank=int(os.environ["RANK"]), world_size=2)
    dist.barrier()
    listeners = {one.laddr.ip for one in psutil.net_connections("tcp") if one.status == "LISTEN"}
    with open(os.environ["LISTENERS"], "a") as file:
        print(*listeners, file=file)
    dist.barrier()
    dist.destroy_process_group()

if "RANK" in os.environ:
    train()
else:
    raylaunch.run(train, num_workers=2, backend=None, use_gpu=False, spares=0)
"""


@pytest.mark.parametrize(
    "launcher", [[], ["-m", "raylaunch", "run", "--no-use-gpu", "--nproc-per-node=2"]], ids=["function", "script"]
)
def test_a_run_trains_and_listens_only_on_loopback(tmp_path, launcher):
    (tmp_path / "hosts").write_text(f"127.0.0.1 localhost\n::1 localhost\nfd00:6::1 {os.uname().nodename}\n")
    (tmp_path / "train.py").write_text(TRAIN)
    listeners = tmp_path / "listeners"
    subprocess.run(
        ["unshare", "--net", "--mount", "sh", "-ec", ON_HOST, "sh", sys.executable, *launcher, "train.py"],
        cwd=tmp_path,
        env={**os.environ, "RAY_ADDRESS": "local", "LISTENERS": str(listeners)},
        check=True,
        timeout=150,
    )
    addresses = {address.removeprefix("::ffff:") for address in listeners.read_text().split()}
    assert "::1" in addresses
    assert addresses <= {"::1", "127.0.0.1"}
