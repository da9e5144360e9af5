"""Hosts with common setups: which address gloo takes, which Ray is found, and what only one host has."""

from __future__ import annotations

import os
import re
import shlex
import sys

import pytest

from tests.helpers.advice import command_in
from tests.helpers.messages import message_pattern
from tests.helpers.several_hosts import AS_NOBODY, Hosts

pytestmark = pytest.mark.nightly

#: Prints the sum over two nodes, or why there is none.
TRAIN = """
import raylaunch

def train():
    import torch, torch.distributed as dist
    total = torch.ones(1)
    dist.all_reduce(total)
    dist.all_reduce(total, group=dist.new_group())
    return int(total)

try:
    print("RESULT", list(raylaunch.run(train, num_workers=2, workers_per_node=1, spares=0)))
except raylaunch.RaylaunchError as error:
    print("ERROR", error)
"""
TOKEN = {"RAY_AUTH_MODE": "token", "RAY_AUTH_TOKEN": "5" * 32}


def train(hosts: Hosts, host: int, *user: str, **environment: str) -> str:
    """Return what TRAIN prints on a host."""
    (hosts.shared / "train.py").write_text(TRAIN)
    return hosts.run(host, [*user, sys.executable, str(hosts.shared / "train.py")], 120, **environment)


@pytest.fixture(scope="module")
def debian(tmp_path_factory):
    """Two hosts whose names mean 127.0.1.1. An ordinary user has started Ray, with a token and a --temp-dir."""
    if os.geteuid():
        pytest.skip("network namespaces need root")
    # With these addresses gloo fails if one host takes 127.0.1.1; with smaller ones it doesn't.
    hosts = Hosts(2, tmp_path_factory.mktemp("debian"), net="192.168.77")
    try:
        for host in (1, 2):
            hosts.run(host, ["sh", "-c", f"printf '127.0.0.1 localhost\\n127.0.1.1 h{host}\\n' >/etc/hosts"])
            options = ["--temp-dir=/tmp/elsewhere"] if host == 1 else []
            hosts.start_ray(host, *options, user=AS_NOBODY, HOME="/tmp", **TOKEN)
        yield hosts
    finally:
        hosts.down()


def test_roots_driver_trains_on_another_users_ray(debian):
    """The driver is on another host than the head."""
    assert "RESULT [4, 4]" in train(debian, 2, RAY_ADDRESS=f"{debian.address(1)}:6379", **TOKEN)


def test_a_script_on_one_host_is_named(debian):
    debian.run(1, ["sh", "-c", "mkdir /tmp/mine; echo >/tmp/mine/script.py"])
    line = f"cd /tmp/mine && raylaunch run --address={debian.address(1)}:6379 --nnodes=2 script.py"
    output, _ = debian.start(1, ["sh", "-c", line], **TOKEN).communicate(timeout=120)
    assert re.search(message_pattern(f"on h2 ({debian.address(2)}) ... /tmp/mine/script.py"), output)
    advice = shlex.join(command_in(output, "--runtime-env"))
    debian.run(1, ["sh", "-c", line.replace("script.py", f"{advice} ./script.py")], **TOKEN)


def test_a_refused_driver_gets_the_reason(debian):
    quick = {"RAY_ADDRESS": f"{debian.address(1)}:6379", "RAY_NUM_REDIS_GET_RETRIES": "1"}
    assert "set RAY_AUTH_MODE=token" in train(debian, 1, **quick)
    other = [word.replace("65534", "65533") for word in AS_NOBODY]
    assert re.search("user.*65534", train(debian, 1, *other, HOME="/tmp", **quick, **TOKEN))


@pytest.mark.parametrize(
    ("setup", "variables", "reason"),
    [
        ("pass", {}, "token"),
        ("pass", {"RAY_AUTH_MODE": "token"}, "token"),
        ("ray.__version__ = '2.9.3'", TOKEN, "2.9.3"),
    ],
)
def test_a_found_cluster_that_refuses_the_driver_is_skipped(debian, setup, variables, reason):
    program = f"import ray, raylaunch; {setup}; raylaunch.run(print, num_workers=2, workers_per_node=1)"
    driver = debian.start(1, [*AS_NOBODY, sys.executable, "-c", program], HOME="/tmp", **variables)
    output, _ = driver.communicate(timeout=120)
    assert re.search(f"skipping.*{debian.address(1)}:6379.*{reason}", output), output
    assert "needs 2 nodes" in output


def test_another_ray_on_the_machine_is_named(debian):
    options = "resources_per_worker={'disk': 1}, timeouts=raylaunch.Timeouts(placement=0)"
    program = f"import raylaunch; raylaunch.run(print, {options})"
    driver = debian.start(1, [*AS_NOBODY, sys.executable, "-c", program], HOME="/tmp", RAY_ADDRESS="local")
    output, _ = driver.communicate(timeout=120)
    assert f"set RAY_ADDRESS={debian.address(1)}:6379" in output


def test_a_launcher_ends_with_its_nodes_ray(debian):
    (debian.shared / "waits.py").write_text("import time; print('up', flush=True); time.sleep(1000)")
    line = ["raylaunch", "run", f"--address={debian.address(1)}:6379", str(debian.shared / "waits.py")]
    launcher = debian.start(2, line, **TOKEN)
    assert "up\n" in iter(launcher.stdout.readline, "")
    debian.run(2, ["pkill", "-KILL", "raylet"])
    output, _ = launcher.communicate(timeout=60)
    assert re.search("Ray.*ended.*this node", output)
    assert launcher.returncode == 1


#: Each rank joins a group by a URL, and then by the variables.
JOINS_TWICE = """
import os, torch.distributed as dist
rank, size = int(os.environ["RANK"]), int(os.environ["WORLD_SIZE"])
url = f"tcp://{os.environ['MASTER_ADDR']}:{os.environ['MASTER_PORT']}"
for method in (url, "env://"):
    store, _, _ = next(dist.rendezvous(method, rank, size))
    store.add("arrivals", 1)
print(f"rank {rank} has {os.environ['MASTER_ADDR']};", flush=True)
"""


def master_addresses(hosts: Hosts, *options: str) -> list[str]:
    """Run two ranks on the cluster of host 1, and return their values of MASTER_ADDR."""
    script = hosts.shared / "joins_twice.py"
    script.write_text(JOINS_TWICE)
    output = hosts.run(1, ["raylaunch", "run", "--address=auto", "--spares=0", *options, str(script)])
    return re.findall(r"rank \d has (\S+);", output)


def test_the_users_master_addr_applies_if_it_leads_all_ranks_to_rank_0(hosts):
    both = hosts(2)
    both.run(1, ["sh", "-c", "printf '127.0.0.1 localhost\\n127.0.1.1 h1 private\\n' >/etc/hosts"])
    for host in (1, 2):
        both.start_ray(host)
    assert master_addresses(both, "--nnodes=2", "--master-addr=h1") == ["h1", "h1"]
    assert master_addresses(both, "--nproc-per-node=2", "--master-addr=localhost") == ["localhost", "localhost"]
    for address in ("localhost", "private", both.address(2)):
        assert master_addresses(both, "--nnodes=2", f"--master-addr={address}") == [both.address(1)] * 2


@pytest.mark.parametrize(("heads_choice", "expected"), [("h1", "h1"), ("localhost", "10.77.0.1")])
def test_the_launchers_of_two_nodes_pass_master_addr_on(hosts, tmp_path, heads_choice, expected):
    both = hosts(2)
    script = tmp_path / "joins_twice.py"
    script.write_text(JOINS_TWICE)
    launchers = []
    for host, address in ((1, heads_choice), (2, "h1")):
        both.add_default_route(host)
        line = ["raylaunch", "run", "--nnodes=2", f"--node-rank={host - 1}", "--spares=0", str(script)]
        launchers.append(both.start(host, line, PET_MASTER_ADDR=address))
    outputs = [launcher.communicate(timeout=120)[0] for launcher in launchers]
    assert re.findall(r"rank \d has (\S+);", outputs[0]) == [expected, expected], outputs


def test_on_ipv6_master_addr_fits_into_a_url(hosts):
    both = hosts(2)
    both.add_addresses("fd00:")
    for host in (1, 2):
        both.run(host, ["sh", "-c", "printf '127.0.0.1 localhost\\nfd00::1 h1\\nfd00::2 h2\\n' >/etc/hosts"])
        both.start_ray(host)
    assert master_addresses(both, "--nnodes=2") == ["h1", "h1"]
    assert master_addresses(both, "--nproc-per-node=2") == ["localhost", "localhost"]


def test_ipv6_works_where_gloo_can_take_it(hosts):
    """The interface has an IPv4 address before Ray's, and then it doesn't."""
    both = hosts(2)
    old = [both.address(host) for host in (1, 2)]
    both.add_addresses("fd00:")
    for host in (1, 2):
        both.start_ray(host)
    refused = train(both, 1, RAY_ADDRESS="auto")
    assert re.search("fd00::.*gloo", refused)
    assert "set GLOO_SOCKET_IFNAME=eth0" in refused
    for host in (1, 2):
        both.run(host, ["ip", "address", "delete", f"{old[host - 1]}/24", "dev", "eth0"])
    assert "RESULT [4, 4]" in train(both, 2, RAY_ADDRESS="auto")
