"""Which addresses the command connects to; an impossible one is refused before Ray is called."""

from __future__ import annotations

import subprocess
import sys

import pytest

from raylaunch.core.driver import connection
from raylaunch.core.driver.connection import connected
from raylaunch.errors import ConfigError


def connect(address: str | None) -> None:
    with connected(address, standalone=False, cpus=1, min_nodes=1, before_start=lambda: None, log=lambda _: None):
        pass


@pytest.mark.parametrize("how", ["--address", "RAY_ADDRESS"])
@pytest.mark.parametrize(
    ("address", "message"),
    [
        ("nonsense", "must be HOST:PORT"),
        (":6379", "must be HOST:PORT"),
        ("head:", "must be HOST:PORT"),
        ("head:port", "must be HOST:PORT"),
        ("1.2.3.4:99999", "must be HOST:PORT"),
        ("ray://head:10001", "Ray Client"),
        ("http://head:8265", "dashboard"),
    ],
)
def test_an_impossible_address_is_refused(monkeypatch, how, address, message):
    monkeypatch.setenv("RAY_ADDRESS", address if how == "RAY_ADDRESS" else "")
    with pytest.raises(ConfigError) as refused:
        connect(address if how == "--address" else None)
    assert str(refused.value).startswith(f"{how}={address}: ")
    assert message in str(refused.value)


def test_a_missing_cluster_is_named_at_once():
    with pytest.raises(ConnectionError, match=r"--address=\[::1\]:1:.*cluster"):
        connect("[::1]:1")


def test_if_ray_cannot_start_a_remedy_is_named(monkeypatch, tmp_path):
    monkeypatch.setenv("RAY_AUTH_MODE", "disabled")  # otherwise ray.init changes the mode of this process
    monkeypatch.setenv("RAY_TMPDIR", str(tmp_path / ("x" * 100)))
    with pytest.raises(ConnectionError, match=r"AF_UNIX path length.*RAY_TMPDIR"):
        connect("local")


@pytest.mark.parametrize(("mode", "wanted"), [("token", True), ("disabled", False)])
def test_a_cluster_that_wants_a_token_is_recognised(mode, wanted):
    """`ray start` chooses this by itself if the user has a token, and only tells Ray's own processes."""
    raylet = ["--raylet_socket_name=/nowhere", "--gcs-address=10.0.0.1:1", "--head"]
    program = [sys.executable, "-c", "print(flush=True); input()", *raylet]
    with subprocess.Popen(program, env={"RAY_AUTH_MODE": mode}, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as fake:
        fake.stdout.readline()
        assert connection._requires_token("head:1") is wanted
        assert not connection._requires_token("head:11")
        fake.communicate(b"\n")
