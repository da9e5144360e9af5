"""Which interface gloo is given, on different machines."""

from __future__ import annotations

import ipaddress
import socket

import pytest

from raylaunch._internal.core.rank import network_interface
from raylaunch._internal.core.rank.network_interface import addresses, gloo_interface

#: A machine whose first interface has addresses in two networks, one of them labeled.
MACHINE = """
lo      127.0.0.1/8
eth0    10.0.0.5/24
eth0    10.0.0.100/24
eth0    192.168.5.2/24
eth0:1  172.16.0.2/16
eth1    10.0.0.6/24
usb0    169.254.3.1/24
ib0     10.1.0.5/24
ib10    10.2.0.5/24
ib1     10.3.0.5/24
lo      ::1/128
eth0    fd00::5/64
eth2    fd01::5/64
eth2    fe80::5/64
"""


@pytest.fixture
def machine(monkeypatch):
    lines = [line.split() for line in MACHINE.split("\n") if line]
    monkeypatch.setattr(network_interface, "addresses", lambda: [(n, ipaddress.ip_interface(a)) for n, a in lines])
    monkeypatch.setattr(network_interface, "_is_running", lambda name: name != "ib0")
    monkeypatch.delenv("NCCL_SOCKET_IFNAME", raising=False)

    def name_means(address):
        monkeypatch.setattr(network_interface, "_address_of_own_name", lambda: ipaddress.ip_address(address))

    name_means("127.0.1.1")
    return name_means


@pytest.mark.parametrize(
    ("address", "interface"),
    [
        ("10.0.0.5", "eth0"),
        ("10.0.0.100", "eth0"),  # its first address is in the same network
        ("172.16.0.2", "eth0:1"),
        ("10.0.0.6", "eth1"),
        ("fd01::5", "eth2"),
        ("127.0.0.1", "lo"),
        ("127.0.0.2", "lo"),
        ("203.0.113.9", ""),  # no interface has it
    ],
)
def test_gloo_is_given_the_interface_of_rays_address(machine, address, interface):
    assert gloo_interface(address, nodes=2) == interface


@pytest.mark.parametrize("address", ["192.168.5.2", "fd00::5"])
def test_an_address_that_gloo_cannot_take_is_refused(machine, address):
    reason = gloo_interface(address, nodes=2)
    for part in (socket.gethostname(), address, "10.0.0.5", "127.0.1.1", "GLOO_SOCKET_IFNAME=eth0"):
        assert part in reason
    assert "," not in reason  # gloo would split the name there
    assert gloo_interface(address, nodes=1) == "eth0"  # on one node every address does
    machine(address)
    assert gloo_interface(address, nodes=2) == ""  # gloo finds it by the host's name


@pytest.mark.parametrize(
    ("value", "interface"),
    [
        ("ib", "ib10"),  # ib0 is down
        ("ib1", "ib10"),
        ("=ib1", "ib1"),
        ("=bond0,ib1:5000,", "ib1"),
        ("^lo,eth", "ib10"),
        ("^=lo,eth1,eth", "eth0"),
        # These values allow Ray's interface.
        ("eth", "eth1"),
        ("^docker", "eth1"),
        # These values allow no interface that can reach another node.
        *((value, "eth1") for value in ("", "bond0", "=ib", "ib0", "usb", "lo")),
    ],
)
def test_gloo_follows_nccls_interface(machine, monkeypatch, value, interface):
    monkeypatch.setenv("NCCL_SOCKET_IFNAME", value)
    assert gloo_interface("10.0.0.6", nodes=2) == interface


def test_the_addresses_are_the_kernels():
    found = addresses()
    assert ("lo", ipaddress.ip_interface("127.0.0.1/8")) in found
    assert {name.partition(":")[0] for name, _ in found} <= {name for _, name in socket.if_nameindex()}
