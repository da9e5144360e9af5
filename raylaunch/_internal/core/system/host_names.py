"""Resolves the names of hosts, for the endpoint of a job and for MASTER_ADDR."""

from __future__ import annotations

import contextlib
import socket


def resolve(name: str) -> list[str]:
    """Return the IP addresses that a name or an address has on this host, IPv4 first. An unknown name has none."""
    try:
        candidates = socket.getaddrinfo(name, None, type=socket.SOCK_STREAM)
    except (OSError, UnicodeError):
        return []
    return [str(address[0]) for *_, address in sorted(candidates)]


def own_addresses(addresses: list[str]) -> list[str]:
    """Return those addresses that belong to this host. Only these addresses can be bound."""
    bound_addresses = []
    for address in addresses:
        family = socket.AF_INET6 if ":" in address else socket.AF_INET
        with contextlib.suppress(OSError), socket.socket(family) as probe:
            probe.bind((address, 0))
            bound_addresses.append(address)
    return bound_addresses


def is_this_host(name: str) -> bool | None:
    """Return whether a name or an address leads to this host, or None if this host can't resolve the name."""
    addresses = resolve(name) if name else []
    return bool(own_addresses(addresses)) if addresses else None


def name_for_url(address: str, *, hostname: str, is_only_node: bool) -> str:
    """Return a name by which this host reaches an IPv6 address, or the address itself if it has no name here.

    An IPv6 address needs brackets in `tcp://HOST:PORT`, whereas `env://` accepts none (torch 2.13). A name fits both.
    """
    if is_only_node:
        return "localhost"
    if address in resolve(hostname):
        return hostname
    registered_name = socket.getfqdn(address)
    return registered_name if address in resolve(registered_name) else address
