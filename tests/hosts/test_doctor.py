"""`raylaunch doctor` finds faulty links and lost nodes among three hosts."""

from __future__ import annotations

import json
import re

import pytest

from tests.helpers.several_hosts import Hosts

pytestmark = [pytest.mark.nightly, pytest.mark.timeout(900)]


@pytest.fixture
def cluster(hosts) -> Hosts:
    three_hosts = hosts(3)
    for host in (1, 2, 3):
        three_hosts.start_ray(host)
    return three_hosts


def failed_checks(cluster: Hosts) -> dict[str, str]:
    doctor = cluster.start(1, ["raylaunch", "doctor", "--json"])
    output, _ = doctor.communicate()  # The doctor has its own time limit.
    print(output)
    checks = [json.loads(line) for line in output.splitlines() if line.startswith("{")]
    failed = {check["name"]: check["found"] for check in checks if not check["ok"]}
    assert doctor.returncode == bool(failed)
    return failed


def limit_link(cluster: Hosts, host: int, rate: str) -> None:
    cluster.run(host, f"tc qdisc add dev eth0 root tbf rate {rate} burst 128k latency 50ms".split())


def test_a_link_that_drops_large_packets_is_named(cluster):
    for host in (2, 3):  # The switch between the hosts keeps the usual MTU of 1500.
        cluster.run(host, "ip link set eth0 mtu 9000".split())
    doctor = cluster.start(1, ["raylaunch", "doctor"])
    line = next(line for line in doctor.stdout if "TCP" in line)
    assert line.startswith("FAILED")
    assert "MTU" in line
    assert set(re.findall(r"\bh\d\b", line)) == {"h2", "h3"}


@pytest.mark.parametrize("fault", [Hosts.kill, Hosts.cut])
def test_a_node_that_is_lost_during_the_checks_is_named(cluster, fault):
    doctor = cluster.start(1, ["raylaunch", "doctor"])
    next(line for line in doctor.stdout if line.startswith("(training"))
    fault(cluster, 3)
    (failure,) = [line for line in doctor.stdout if line.startswith("FAILED")]
    assert re.findall(r"\bh\d\b", failure) == ["h3"]
    assert doctor.wait() == 1


def test_equal_hosts_on_a_busy_machine_pass(cluster):
    for host in (2, 3):
        cluster.start(host, ["sh", "-c", "while :; do :; done"])
    assert failed_checks(cluster) == {}


def test_the_host_with_a_slow_link_is_named(cluster):
    limit_link(cluster, 2, "100mbit")
    (found,) = failed_checks(cluster).values()
    assert re.findall(r"\bh\d\b", found) == ["h2"]


def test_an_all_reduce_that_does_not_finish_is_named(cluster):
    limit_link(cluster, 3, "4mbit")
    (found,) = failed_checks(cluster).values()
    assert "h3" in found
    assert len(re.findall(r"\bh\d\b", found)) == 2
