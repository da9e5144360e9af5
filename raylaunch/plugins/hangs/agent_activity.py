"""Measures what a rank and its children do, from outside: CPU time, I/O on files and pipes, and TCP traffic."""

from __future__ import annotations

import contextlib
import socket
import struct
from collections.abc import Iterator, Mapping
from dataclasses import dataclass, field
from typing import NamedTuple

import psutil

from raylaunch.core.system.linux import open_files

#: From Linux's headers: netlink.h, sock_diag.h and inet_diag.h. `man sock_diag` describes the protocol.
_NETLINK_SOCK_DIAG, _SOCK_DIAG_BY_FAMILY, _REQUEST_DUMP, _INET_DIAG_INFO = 4, 20, 0x301, 2
#: All TCP states except TIME_WAIT, in which a socket has no process, and LISTEN.
_STATES = 0xFFF & ~(1 << 6 | 1 << 10)
_HEADER = struct.Struct("=IHH8x")  # nlmsghdr: length, type, flags
_REQUEST = struct.Struct("=BBBxI48x")  # inet_diag_req_v2: family, protocol, extensions, states
_SOCKET = struct.Struct("=4xH62xI")  # inet_diag_msg: local port in network byte order, inode
_ATTRIBUTE = struct.Struct("=HH")  # rtattr: length, type
_TCP_INFO = struct.Struct("=120xQQ")  # tcp_info: bytes acknowledged, bytes received


class Connection(NamedTuple):
    """A TCP connection's local port, and the bytes that it has sent and received."""

    port: int
    transferred: int


@dataclass(frozen=True)
class Usage:
    """The cumulative resource usage of a process and its children."""

    #: The CPU seconds of the process itself, and of its children.
    cpu: float = 0.0
    children_cpu: float = 0.0
    #: Bytes read and written. /proc/PID/io doesn't count `send` and `recv`.
    io: int = 0
    #: The bytes of each TCP connection, by its socket's inode.
    connections: Mapping[int, int] = field(default_factory=dict)

    def transferred_since(self, before: Usage) -> int:
        """Return the bytes that were read, written, sent and received since an earlier sample."""
        traffic = sum(total - before.connections.get(inode, 0) for inode, total in self.connections.items())
        return max(0, self.io - before.io) + traffic

    def connected_since(self, before: Usage) -> bool:
        """Return whether there is a new connection with traffic. Others may have come and gone between the samples."""
        return any(total > 1 and inode not in before.connections for inode, total in self.connections.items())  # 1: SYN


def usage_of(pid: int, store_port: int) -> Usage:
    """Return the usage of a process and its descendants, including reaped ones.

    Traffic at `store_port` doesn't count: NCCL's monitor thread in every rank polls the store, also during a hang.
    """
    try:
        rank = psutil.Process(pid)
        tree = [rank, *rank.children(recursive=True)]
    except psutil.Error:  # it has ended
        return Usage()
    cpu, children_cpu, transferred = 0.0, 0.0, 0
    for member in tree:
        # AttributeError: psutil has no `io_counters` on a kernel without I/O accounting.
        with contextlib.suppress(psutil.Error, AttributeError):
            times = member.cpu_times()
            cpu += times.user + times.system if member is rank else 0.0
            children_cpu += times.children_user + times.children_system
            children_cpu += 0.0 if member is rank else times.user + times.system
            io = member.io_counters()
            transferred += io.read_chars + io.write_chars + io.read_bytes + io.write_bytes  # bytes: mapped files too
    files = {path for member in tree for path in open_files(member.pid)}
    own = {inode: connection for inode, connection in tcp_connections().items() if f"socket:[{inode}]" in files}
    # The store's server uses libuv, which calls `read` and `write`.
    transferred -= sum(connection.transferred for connection in own.values() if connection.port == store_port)
    others = {inode: connection.transferred for inode, connection in own.items() if connection.port != store_port}
    return Usage(cpu, children_cpu, transferred, others)


def tcp_connections() -> dict[int, Connection]:
    """Return the TCP connections of this network namespace by inode, as `ss --info` does. psutil has no byte counts.

    There are none on a kernel without sock_diag.
    """
    found = {}
    for family in (socket.AF_INET, socket.AF_INET6):
        with contextlib.suppress(OSError):
            for message in _dump(family):
                port, inode = _SOCKET.unpack_from(message)
                at = _SOCKET.size
                while at + _ATTRIBUTE.size <= len(message):
                    length, kind = _ATTRIBUTE.unpack_from(message, at)
                    if inode and kind == _INET_DIAG_INFO and length >= _ATTRIBUTE.size + _TCP_INFO.size:
                        transferred = sum(_TCP_INFO.unpack_from(message, at + _ATTRIBUTE.size))
                        found[inode] = Connection(socket.ntohs(port), transferred)
                    at += _aligned(length)
    return found


def _dump(family: int) -> Iterator[bytes]:
    """Yield the kernel's message about each TCP socket of an address family. Raises OSError."""
    request = _REQUEST.pack(family, socket.IPPROTO_TCP, 1 << _INET_DIAG_INFO - 1, _STATES)
    with socket.socket(socket.AF_NETLINK, socket.SOCK_DGRAM, _NETLINK_SOCK_DIAG) as netlink:
        netlink.settimeout(1.0)
        netlink.send(_HEADER.pack(_HEADER.size + len(request), _SOCK_DIAG_BY_FAMILY, _REQUEST_DUMP) + request)
        while True:
            data, at = netlink.recv(1 << 16), 0
            while at < len(data):
                length, kind, _ = _HEADER.unpack_from(data, at)
                if kind != _SOCK_DIAG_BY_FAMILY:  # the end, or an error
                    return
                yield data[at + _HEADER.size : at + length]
                at += _aligned(length)


def _aligned(length: int) -> int:
    return max(4, length + 3 & ~3)
