"""A follower learns the job's exit code soon after an outage of the network."""

from __future__ import annotations

import contextlib
import select
import socket
import socketserver
import threading

import pytest

from raylaunch._internal.job_cluster.board import Board, JobRecord, is_listening
from raylaunch._internal.job_cluster.handshake import Invitation
from raylaunch._internal.job_cluster.job import Endpoint
from tests.helpers.harness import eventually


class Relay(socketserver.ThreadingTCPServer):
    """Forwards connections to a server. After a cut, the earlier connections stay open, but carry no more data."""

    daemon_threads = True

    def __init__(self, target: Endpoint) -> None:
        super().__init__(("127.0.0.1", 0), socketserver.BaseRequestHandler)
        self._target = target
        self._cut_count = 0
        self.address = Endpoint.parse(f"127.0.0.1:{self.server_address[1]}")

    def start(self) -> None:
        threading.Thread(target=self.serve_forever, daemon=True).start()

    def cut(self) -> None:
        """Fall silent until the next `start`. Linux ignores new connections while the backlog is full."""
        self._cut_count += 1
        self.shutdown()
        while is_listening(self.address):
            pass

    def finish_request(self, request, client_address) -> None:
        earlier_cuts = self._cut_count
        with contextlib.suppress(OSError), socket.create_connection((self._target.host, self._target.port)) as server:
            while True:
                (source, *_), _, _ = select.select([request, server], [], [])
                data = source.recv(65536)
                if not data:
                    return
                if self._cut_count == earlier_cuts:
                    (server if source is request else request).sendall(data)


def test_a_follower_does_not_wait_for_its_old_connection(one_node):
    """After a long cut, TCP takes up to two minutes to retransmit, but the head waits only for seconds."""
    invitation = Invitation(cluster_address=one_node.address, job_nonce="nonce")
    record = JobRecord(id=None, slurm_job=None, size_options="", identity="", directory="", exit_code=0)
    Board(invitation, "secret").write_job(record)

    with Relay(Endpoint.parse(one_node.address)) as relay:
        relay.start()
        board = Board(invitation._replace(cluster_address=str(relay.address)), "secret")
        relay.cut()
        with pytest.raises(ConnectionError):
            board.read_job()

        relay.start()
        eventually(lambda: is_listening(relay.address), "the relay accepts connections")
        assert board.read_job() == record
        relay.shutdown()
