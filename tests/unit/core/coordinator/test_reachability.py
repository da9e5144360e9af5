"""Whether nodes can be reached, with sockets in place of their raylets."""

from __future__ import annotations

import errno
import socket
from types import SimpleNamespace

import pytest

from raylaunch._internal.core.coordinator import liveness
from raylaunch._internal.core.coordinator.liveness import Reachability


@pytest.mark.parametrize("host", ["127.0.0.1", "::1"])
def test_only_a_reachable_node_can_be_lost(monkeypatch, host: str):
    family = socket.AF_INET6 if ":" in host else socket.AF_INET
    with socket.create_server((host, 0), family=family) as raylet, socket.socket(family) as firewall:
        firewall.bind((host, 0))  # no process listens there
        addresses = {"a": raylet.getsockname()[:2], "b": firewall.getsockname()[:2]}
        monkeypatch.setattr(liveness, "raylet_addresses", lambda: addresses)
        nodes = Reachability()
        assert nodes.check({"a": -1, "b": -1}, ["a", "b"]) == []
        assert nodes.check({"a": -1, "b": -1}, []) == []
    (first,) = nodes.check({"a": -1, "b": -1}, ["a", "b"])
    assert (first.node, first.refused) == ("a", True)
    (later,) = nodes.check({}, ["a"])
    assert later.seconds > first.seconds >= 0


def test_a_slow_probe_doesnt_lengthen_an_outage(monkeypatch):
    clock = SimpleNamespace(now=0.0)
    errors = [0]

    def slow_connect(addresses):
        clock.now += 20
        return errors * len(addresses)

    monkeypatch.setattr(liveness, "time", SimpleNamespace(monotonic=lambda: clock.now))
    monkeypatch.setattr(liveness, "connect", slow_connect)
    monkeypatch.setattr(liveness, "raylet_addresses", lambda: {"a": ("127.0.0.1", 0)})
    nodes = Reachability()
    assert nodes.check({"a": -1}, []) == []
    errors[0] = errno.ETIMEDOUT
    (event,) = nodes.check({"a": -1}, ["a"])
    assert event.seconds == liveness.CONNECT_TIMEOUT


def test_a_node_unreachable_at_first_is_known_later(monkeypatch):
    with socket.socket() as raylet:
        raylet.bind(("127.0.0.1", 0))
        monkeypatch.setattr(liveness, "raylet_addresses", lambda: {"a": raylet.getsockname()})
        nodes = Reachability()
        assert nodes.check({"a": -1}, []) == []
        raylet.listen()
        assert nodes.check({"a": -1}, []) == []
    (event,) = nodes.check({"a": -1}, ["a"])
    assert event.node == "a"


def test_a_node_that_accepts_connections_is_reported_after_a_long_silence(monkeypatch):
    with socket.create_server(("127.0.0.1", 0)) as raylet:
        monkeypatch.setattr(liveness, "raylet_addresses", lambda: {"a": raylet.getsockname()})
        nodes = Reachability()
        assert nodes.check({"a": -1}, []) == []
        assert nodes.check({"a": 2}, []) == []
        (event,) = nodes.check({"a": 20}, [])
    assert (event.node, event.seconds, event.accepted) == ("a", 20, True)
