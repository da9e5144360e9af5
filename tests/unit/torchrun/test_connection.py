"""Which addresses raylaunch connects to; an impossible one is refused before Ray is called."""

from __future__ import annotations

import os
import subprocess
import sys

import pytest

import raylaunch
from raylaunch._internal.core.driver import connection, joining, private_ray
from raylaunch._internal.failures.errors import ConfigError
from raylaunch._internal.options.run_options import Options
from raylaunch.elastic import ElasticLauncher
from raylaunch.torchrun import LaunchConfig, elastic_launch


def connect(address: str | None) -> None:
    connection.connect(Options(), address=address)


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


@pytest.mark.parametrize(
    "launch",
    [
        pytest.param(lambda: raylaunch.run(print), id="run"),
        pytest.param(lambda: elastic_launch(LaunchConfig(1, 1, 1), print)(), id="elastic_launch"),
        pytest.param(lambda: ElasticLauncher("cpu:0-1")(print), id="ElasticLauncher"),
        pytest.param(lambda: ElasticLauncher("cuda:*")(print), id="ElasticLauncher-with-all-GPUs"),
    ],
)
def test_every_entry_point_names_a_stale_address(monkeypatch, launch):
    monkeypatch.setenv("RAY_ADDRESS", "127.0.0.1:1")
    with pytest.raises(ConnectionError, match="RAY_ADDRESS"):
        launch()


@pytest.mark.parametrize(
    ("options", "cpus"),
    [
        (Options(), 1),
        (Options(num_workers=20, resources_per_worker={"CPU": 1.5}), 30),
        (Options(num_workers=(20, 1000)), 20),
    ],
)
def test_a_private_ray_declares_the_usable_cpus_or_those_of_the_smallest_size(options, cpus):
    all_cpus = os.sched_getaffinity(0)
    os.sched_setaffinity(0, {min(all_cpus)})
    try:
        assert private_ray.cpus_to_declare(options.spec("")) == cpus
    finally:
        os.sched_setaffinity(0, all_cpus)


def test_if_ray_cannot_start_a_remedy_is_named(monkeypatch, tmp_path):
    monkeypatch.setenv("RAY_AUTH_MODE", "disabled")  # otherwise ray.init changes the mode of this process
    monkeypatch.setenv("RAY_TMPDIR", str(tmp_path / ("x" * 100)))
    with pytest.raises(ConnectionError, match=r"AF_UNIX path length.*RAY_TMPDIR"):
        connect("local")


@pytest.mark.parametrize(("mode", "wanted"), [("token", True), ("disabled", False)])
def test_a_cluster_that_wants_a_token_is_recognized(mode, wanted, monkeypatch):
    """`ray start` chooses this by itself if the user has a token, and only tells Ray's own processes."""
    monkeypatch.delenv("RAY_AUTH_MODE", raising=False)
    calls = []
    monkeypatch.setattr(joining.ray_private, "use_own_token", lambda: calls.append(True))
    raylet = ["--raylet_socket_name=/nowhere", "--gcs-address=10.0.0.1:1", "--head"]
    program = [sys.executable, "-c", "print(flush=True); input()", *raylet]
    with subprocess.Popen(program, env={"RAY_AUTH_MODE": mode}, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as fake:
        fake.stdout.readline()
        joining._adopt_credentials("head:11")
        assert not calls
        joining._adopt_credentials("head:1")
        assert bool(calls) is wanted
        fake.communicate(b"\n")
