"""Measures the CPU time, the I/O and the TCP traffic of a rank and its child processes.

The agent compares two such samples to decide whether a rank is idle (`agent.py`). All figures come from the kernel, so
the rank doesn't have to cooperate. psutil provides CPU time and I/O on files and pipes. It has no byte counts for
sockets, so this module requests them through netlink, as `ss --info` does. `man sock_diag` describes that protocol.
"""

from __future__ import annotations

import contextlib
import socket
import struct
from collections.abc import Iterator, Mapping
from dataclasses import dataclass, field
from typing import NamedTuple

import psutil

from raylaunch._internal.core.system.procfs import open_files

# These constants and layouts come from the Linux headers netlink.h, sock_diag.h, inet_diag.h and tcp_states.h.
_NETLINK_SOCK_DIAG = 4
_SOCK_DIAG_BY_FAMILY = 20
_REQUEST_DUMP = 0x301
_INET_DIAG_INFO = 2
_TCP_TIME_WAIT = 6
_TCP_LISTEN = 10
#: A mask of the TCP states to list. A socket in TIME_WAIT has no process, and a listening socket has no traffic.
_STATES = 0xFFF & ~(1 << _TCP_TIME_WAIT | 1 << _TCP_LISTEN)
_HEADER = struct.Struct("=IHH8x")  # nlmsghdr: length, type, flags
_REQUEST = struct.Struct("=BBBxI48x")  # inet_diag_req_v2: family, protocol, extensions, states
_SOCKET = struct.Struct("=4xH62xI")  # inet_diag_msg: local port in network byte order, inode
_ATTRIBUTE = struct.Struct("=HH")  # rtattr: length, type
_TCP_INFO = struct.Struct("=120xQQ")  # tcp_info: bytes acknowledged, bytes received


class TcpConnection(NamedTuple):
    """A TCP connection's local port, and the bytes that it has sent and received."""

    port: int
    transferred: int


@dataclass(frozen=True)
class Usage:
    """The cumulative resource usage of a process and its children."""

    #: The CPU time of the process itself, in seconds.
    cpu: float = 0.0
    #: The CPU time of all its descendants, in seconds.
    children_cpu: float = 0.0
    #: The bytes read and written according to /proc/PID/io, which doesn't count `send` and `recv`.
    io_bytes: int = 0
    #: The bytes transferred on each TCP connection, by the socket's inode.
    tcp_bytes: Mapping[int, int] = field(default_factory=dict)

    def transferred_since(self, before: Usage) -> int:
        """Return the number of bytes that were read, written, sent and received since an earlier sample."""
        traffic = sum(total - before.tcp_bytes.get(inode, 0) for inode, total in self.tcp_bytes.items())
        return max(0, self.io_bytes - before.io_bytes) + traffic

    def has_connected_since(self, before: Usage) -> bool:
        """Return whether a connection was opened and used since an earlier sample.

        Even a little traffic on a new connection matters, because more connections may have been opened and closed
        unseen between the samples.
        """
        # The SYN packet counts as one byte.
        return any(total > 1 and inode not in before.tcp_bytes for inode, total in self.tcp_bytes.items())


def measure_usage(pid: int, store_port: int) -> Usage:
    """Return the usage of a process and its descendants, including descendants that have been reaped.

    The traffic of the `TCPStore` server on `store_port` is left out. NCCL's monitor thread in every rank keeps polling
    that store during a hang, which would make rank 0 look active.
    """
    try:
        rank = psutil.Process(pid)
        processes = [rank, *rank.children(recursive=True)]
    except psutil.Error:  # The process has exited.
        return Usage()

    cpu = 0.0
    children_cpu = 0.0
    io_bytes = 0
    for process in processes:
        # On a kernel without I/O accounting, `io_counters` doesn't exist, which raises AttributeError.
        with contextlib.suppress(psutil.Error, AttributeError):
            times = process.cpu_times()
            children_cpu += times.children_user + times.children_system
            if process is rank:
                cpu += times.user + times.system
            else:
                children_cpu += times.user + times.system
            io = process.io_counters()
            io_bytes += io.read_chars + io.write_chars
            io_bytes += io.read_bytes + io.write_bytes  # Only these counters include memory-mapped files.

    files = {path for process in processes for path in open_files(process.pid)}
    tcp_bytes = {}
    for inode, connection in tcp_connections().items():
        if f"socket:[{inode}]" not in files:
            continue
        if connection.port == store_port:
            # The store's server uses libuv, which calls `read` and `write`, so this traffic was counted as I/O above.
            io_bytes -= connection.transferred
        else:
            tcp_bytes[inode] = connection.transferred
    return Usage(cpu=cpu, children_cpu=children_cpu, io_bytes=io_bytes, tcp_bytes=tcp_bytes)


def tcp_connections() -> dict[int, TcpConnection]:
    """Return the TCP connections of this network namespace by inode. Without sock_diag, the result is empty."""
    connections = {}
    for family in (socket.AF_INET, socket.AF_INET6):
        with contextlib.suppress(OSError):
            for message in _query_sockets(family):
                port, inode = _SOCKET.unpack_from(message)
                transferred = _parse_transferred_bytes(message)
                if inode and transferred is not None:
                    connections[inode] = TcpConnection(port=socket.ntohs(port), transferred=transferred)
    return connections


def _parse_transferred_bytes(message: bytes) -> int | None:
    """Return the bytes sent and received according to a socket's message, or None if the message lacks the counts."""
    offset = _SOCKET.size
    while offset + _ATTRIBUTE.size <= len(message):
        length, kind = _ATTRIBUTE.unpack_from(message, offset)
        if kind == _INET_DIAG_INFO and length >= _ATTRIBUTE.size + _TCP_INFO.size:
            sent, received = _TCP_INFO.unpack_from(message, offset + _ATTRIBUTE.size)
            return int(sent + received)
        offset += _aligned(length)
    return None


def _query_sockets(family: int) -> Iterator[bytes]:
    """Yield the kernel's message about each TCP socket of an address family. Raise OSError if the query fails."""
    extensions = 1 << (_INET_DIAG_INFO - 1)
    request = _REQUEST.pack(family, socket.IPPROTO_TCP, extensions, _STATES)
    with socket.socket(socket.AF_NETLINK, socket.SOCK_DGRAM, _NETLINK_SOCK_DIAG) as netlink:
        netlink.settimeout(1.0)
        netlink.send(_HEADER.pack(_HEADER.size + len(request), _SOCK_DIAG_BY_FAMILY, _REQUEST_DUMP) + request)
        while True:
            data = netlink.recv(1 << 16)
            offset = 0
            while offset < len(data):
                length, kind, _ = _HEADER.unpack_from(data, offset)
                if kind != _SOCK_DIAG_BY_FAMILY:  # This message marks the end of the list, or an error.
                    return
                yield data[offset + _HEADER.size : offset + length]
                offset += _aligned(length)


def _aligned(length: int) -> int:
    """Round a length up to netlink's alignment of 4 bytes. The result is never 0, so parsing always advances."""
    return max(4, (length + 3) & ~3)
