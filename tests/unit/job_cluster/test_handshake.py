"""A follower accepts only the head of its own job, whatever another user's program at the endpoint does."""

from __future__ import annotations

import contextlib
import select
import socket
from concurrent.futures import ThreadPoolExecutor

import pytest

from raylaunch._internal.core.system import auth_token
from raylaunch._internal.failures.errors import ConfigError
from raylaunch._internal.job_cluster import handshake
from raylaunch._internal.job_cluster.handshake import HandshakeServer, Invitation, request_invitation
from raylaunch._internal.job_cluster.job import Endpoint
from tests.helpers.harness import eventually

SECRET = "5" * 64


@pytest.fixture
def messages():
    return []


@pytest.fixture
def head(monkeypatch, messages):
    """Start the server of a head, and return its endpoint."""
    monkeypatch.delenv("RAY_AUTH_MODE", raising=False)
    monkeypatch.setenv("RAY_AUTH_TOKEN", SECRET)
    with socket.create_server(("", 0)) as probe:
        endpoint = Endpoint("127.0.0.1", probe.getsockname()[1])
    with contextlib.closing(HandshakeServer(SECRET, messages.append)) as server:
        server.invitation = Invitation(cluster_address="head:1", job_nonce="nonce")
        server.listen(endpoint, port=endpoint.port)
        yield endpoint


def ask_impostor(endpoint, answer, challenge=b"challenge"):
    """Request an invitation from a program that replies with `answer(request)`."""
    with socket.create_server((endpoint.host, 0)) as listener, ThreadPoolExecutor() as pool:
        result = pool.submit(request_invitation, endpoint, challenge, port=listener.getsockname()[1])
        with listener.accept()[0] as connection:
            request = connection.recv(4096)
            assert SECRET.encode() not in request
            connection.sendall(answer(request))
        return result.result()


def forward(request, head):
    with socket.create_connection((head.host, head.port)) as connection:
        connection.sendall(request)
        return connection.recv(4096)


def test_a_follower_may_use_another_name_of_the_head_and_is_not_delayed_by_a_silent_client(head):
    with socket.create_connection((head.host, head.port)):
        invitation = request_invitation(Endpoint("localhost", head.port), b"challenge", port=head.port)
    assert invitation.cluster_address == "head:1"


def is_closed(connection):
    readable, _, _ = select.select([connection], [], [], 0)
    return bool(readable)


@pytest.mark.slow
def test_a_follower_gets_in_although_strangers_exceed_the_limit_of_connections(head, monkeypatch):
    monkeypatch.setattr(handshake, "LINE_TIMEOUT", 1000.0)
    with contextlib.ExitStack() as stack:
        strangers = [
            stack.enter_context(socket.create_connection((head.host, head.port)))
            for _ in range(2 * handshake.MAX_CONNECTIONS)
        ]
        assert request_invitation(head, b"challenge", port=head.port).cluster_address == "head:1"
        open_connections = [stranger for stranger in strangers if not is_closed(stranger)]
        assert len(open_connections) <= handshake.MAX_CONNECTIONS


def test_a_stranger_cannot_extend_the_deadline_by_trickling_bytes(head, monkeypatch):
    monkeypatch.setattr(handshake, "LINE_TIMEOUT", 0.5)
    with socket.create_connection((head.host, head.port)) as stranger:

        def trickle():
            with contextlib.suppress(ConnectionError):
                stranger.sendall(b"1")
            return is_closed(stranger)

        eventually(trickle, "the head has closed the connection", seconds=20)


def test_a_reflected_request_is_no_invitation(head):
    with pytest.raises(ConnectionError):
        ask_impostor(head, lambda request: request.partition(b" ")[2])


def test_an_invitation_cannot_be_replayed(head):
    recorded = []

    def replay_first_answer(request):
        recorded.append(forward(request, head))
        return recorded[0]

    ask_impostor(head, replay_first_answer, challenge=b"first")
    with pytest.raises(ConnectionError):
        ask_impostor(head, replay_first_answer, challenge=b"second")


def test_a_request_cannot_be_forwarded_to_another_job_of_the_user(head):
    with pytest.raises(ConfigError, match="same endpoint"):
        ask_impostor(Endpoint("127.0.0.2", head.port), lambda request: forward(request, head))
    with pytest.raises(ConfigError, match="another port"):
        ask_impostor(Endpoint(head.host, 1), lambda request: forward(b"%d" % head.port + request[1:], head))


@pytest.mark.parametrize("variables", [{}, {"RAY_AUTH_TOKEN": "wrong"}, {"RAY_AUTH_MODE": "disabled"}])
def test_both_sides_say_how_to_provide_the_token(head, messages, variables, monkeypatch, tmp_path):
    monkeypatch.setattr(auth_token, "FILE_TIMEOUT", 0.0)
    for name, value in {"RAY_AUTH_TOKEN": "", "RAY_AUTH_TOKEN_PATH": str(tmp_path / "missing"), **variables}.items():
        monkeypatch.setenv(name, value)
    with pytest.raises(ConfigError, match="RAY_AUTH_TOKEN"):
        request_invitation(head, b"challenge", port=head.port)
    assert "RAY_AUTH_TOKEN" in messages[0]
