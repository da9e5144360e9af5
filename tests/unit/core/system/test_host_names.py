"""How names lead to hosts, for MASTER_ADDR. tests/hosts/test_addresses.py has whole runs."""

from __future__ import annotations

import socket

import pytest

from raylaunch._internal.core.rank.process_group import open_store
from raylaunch._internal.core.system import host_names


@pytest.mark.parametrize(
    ("name", "expected"), [("localhost", True), ("127.0.1.1", True), ("192.0.2.77", False), ("", None), ("a..b", None)]
)
def test_a_name_leads_to_this_host_or_elsewhere_or_nowhere(name, expected):
    assert host_names.is_this_host(name) is expected


@pytest.mark.parametrize(
    ("known_names", "expected"),
    [
        ({"pod": ["fd00::1"]}, "pod"),
        ({"pod": ["127.0.1.1"], "pod.cluster": ["fd00::1"]}, "pod.cluster"),
        ({}, "fd00::1"),
    ],
)
def test_an_ipv6_address_is_replaced_only_by_a_name_that_leads_to_it(monkeypatch, known_names, expected):
    monkeypatch.setattr(host_names, "resolve", lambda name: known_names.get(name, []))
    monkeypatch.setattr(socket, "getfqdn", lambda _: "pod.cluster")
    assert host_names.name_for_url("fd00::1", hostname="pod", is_only_node=False) == expected


def test_a_store_listens_on_other_addresses_only_on_request():
    _narrow_store, narrow_port = open_store("127.0.0.1")
    with pytest.raises(ConnectionRefusedError):
        socket.create_connection(("127.0.1.1", narrow_port))

    _wide_store, wide_port = open_store("127.0.0.1", on_all_addresses=True)
    with socket.create_connection(("127.0.1.1", wide_port)) as connection:
        assert connection.getpeername() == ("127.0.1.1", wide_port)
