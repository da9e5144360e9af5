"""Which interface gloo is given, on different machines."""

from __future__ import annotations

import ipaddress
import socket

import pytest

from raylaunch.core.rank import network_interface
from raylaunch.core.rank.network_interface import addresses, gloo_interface

#: A machine whose first interface has addresses in two networks, one of them labelled.
MACHINE = """
lo      127.0.0.1/8
eth0    10.0.0.5/24
eth0    10.0.0.100/24
eth0    192.168.5.2/24
eth0:1  172.16.0.2/16
eth1    10.0.0.6/24
lo      ::1/128
eth0    fd00::5/64
eth2    fd01::5/64
eth2    fe80::5/64
"""


@pytest.fixture
def machine(monkeypatch):
    lines = [line.split() for line in MACHINE.split("\n") if line]
    monkeypatch.setattr(network_interface, "addresses", lambda: [(n, ipaddress.ip_interface(a)) for n, a in lines])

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


def test_the_addresses_are_the_kernels():
    found = addresses()
    assert ("lo", ipaddress.ip_interface("127.0.0.1/8")) in found
    assert {name.partition(":")[0] for name, _ in found} <= {name for _, name in socket.if_nameindex()}
