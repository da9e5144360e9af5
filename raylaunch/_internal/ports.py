"""Reserves a free port for a server that another process will start."""

from __future__ import annotations

import socket


def reserve_port() -> socket.socket:
    """Return a socket that keeps a free port until the socket is closed.

    Linux gives a bound port to no other program, but torch's store and Ray's agents can share the port, because they
    also set SO_REUSEADDR. The store listens on all addresses, in IPv4 and IPv6 (torch 2.13), so the port must be free
    on all.
    """
    if socket.has_dualstack_ipv6():
        reservation = socket.socket(socket.AF_INET6)
        reservation.setsockopt(socket.IPPROTO_IPV6, socket.IPV6_V6ONLY, 0)
    else:
        reservation = socket.socket(socket.AF_INET)
    reservation.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
    reservation.bind(("", 0))
    return reservation
