"""Finds the network interface for gloo: the one with the address that Ray uses for the node.

gloo (torch 2.13) uses the first address of the interface in GLOO_SOCKET_IFNAME. Without that variable it uses the
address of the host's name, which is 127.0.1.1 on Debian. Only this variable affects all groups of a rank, also those
that a script creates.
"""

from __future__ import annotations

import ipaddress
import socket

import psutil

Interface = ipaddress.IPv4Interface | ipaddress.IPv6Interface


def gloo_interface(host: str, *, nodes: int) -> str:
    """Return the GLOO_SOCKET_IFNAME with which gloo can connect ranks on different nodes.

    Args:
        host: the address that Ray uses for this node.
        nodes: the number of nodes in the group.
    """
    address = ipaddress.ip_address(socket.getaddrinfo(host, None)[0][4][0])
    if address.is_loopback:
        return "lo"
    known = addresses()
    name = next((name for name, own in known if own.ip == address), "")
    if not name:
        return ""  # no store can listen at this address either, and that error says why
    first = next(own for other, own in known if other == name)
    if nodes == 1 or address in first.network:  # nodes that reach one address reach the other
        return name
    by_name = _address_of_own_name()
    if by_name == address:
        return ""  # gloo's default works
    # No interface is known to work. gloo's error message contains the variable's value, so the value explains the
    # problem. Only groups that use gloo fail. The text has no comma, which would separate two interfaces.
    here = socket.gethostname()
    return (
        f"{here}. Ray uses its address {address} but gloo can only use {first.ip} (the first address of {name}) or"
        f" {by_name} (the address of the name {here}). Start Ray there with --node-ip-address={first.ip}; or map the"
        f" name to {address} in its /etc/hosts; or set GLOO_SOCKET_IFNAME={name} if all nodes reach {first.ip}"
    )


def addresses() -> list[tuple[str, Interface]]:
    """Return this machine's addresses with the names of their interfaces. An interface's come in gloo's order.

    An IPv4 address may have a label (`eth0:1`), which counts as an interface.
    """
    found = []
    for name, entries in psutil.net_if_addrs().items():
        for entry in entries:
            if entry.family in (socket.AF_INET, socket.AF_INET6) and entry.netmask:
                address = entry.address.partition("%")[0]  # without IPv6's zone
                prefix_length = int(ipaddress.ip_address(entry.netmask)).bit_count()
                found.append((name, ipaddress.ip_interface((address, prefix_length))))
    return found


def _address_of_own_name() -> ipaddress.IPv4Address | ipaddress.IPv6Address:
    """Return the address of this machine's name, or the loopback address if it has none, as torch 2.13 does."""
    try:
        return ipaddress.ip_address(socket.getaddrinfo(socket.gethostname(), None)[0][4][0])
    except OSError:
        return ipaddress.ip_address("127.0.0.1")
