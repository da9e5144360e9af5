"""Tests of the search for a cluster when no address is given. Plain processes and sockets imitate the clusters."""

from __future__ import annotations

import os
import select
import shutil
import socket
import subprocess
import sys
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from pathlib import Path

import pytest

import raylaunch
from raylaunch._internal import cli
from raylaunch._internal.cli.clusters import ended_clusters, running_clusters
from raylaunch._internal.cli.doctor import run_checks
from raylaunch._internal.core.driver import discovery, joining
from raylaunch._internal.plugins.status import driver_files as status_files
from tests.helpers.specs import make_status

#: The id of the user `nobody`.
OTHER_USER = 65534
needs_root = pytest.mark.skipif(os.geteuid() != 0, reason="only root can act as a second user")

#: Takes the real, effective and saved user ids from its first three arguments, and waits until its input is closed.
WAIT_AS_USER = "import os, sys; os.setresuid(*map(int, sys.argv[1:4])); print(flush=True); sys.stdin.read()"


@dataclass
class FakeCluster:
    listener: socket.socket
    address: str

    def was_contacted(self) -> bool:
        readable, _, _ = select.select([self.listener], [], [], 0)
        return bool(readable)


def as_user(real: int, effective: int) -> list[str]:
    return [sys.executable, "-S", "-c", WAIT_AS_USER, str(real), str(effective), str(effective)]


@pytest.fixture
def rays_folder(empty_machine: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    folder = empty_machine / "ray"
    folder.mkdir()
    folder.chmod(0o777)
    monkeypatch.setenv("RAY_AUTH_MODE", "disabled")  # Otherwise ray.init changes the mode of this process.
    return folder


@pytest.fixture
def ray_cannot_start(empty_machine: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Give RAY_TMPDIR a name that is too long for sockets. A subcommand would then find the machine's jobs."""
    long_name = empty_machine / ("x" * 100)
    long_name.symlink_to(empty_machine)
    monkeypatch.setenv("RAY_TMPDIR", str(long_name))


@pytest.fixture
def fake_cluster(rays_folder: Path) -> Iterator[Callable[..., FakeCluster]]:
    """Start a program with the arguments of a raylet, and listen on the address in these arguments."""
    started: list[tuple[subprocess.Popen[bytes], socket.socket]] = []

    def start(
        program: list[str] | None = None, *, ray_session_dir: Path = rays_folder / "session_2", **env: str
    ) -> FakeCluster:
        listener = socket.create_server(("127.0.0.1", 0))
        address = f"127.0.0.1:{listener.getsockname()[1]}"
        program = program or as_user(real=os.geteuid(), effective=os.geteuid())
        arguments = ["--raylet_socket_name=/dev/null", f"--gcs-address={address}", f"--session_dir={ray_session_dir}"]
        process = subprocess.Popen(
            [*program, *arguments], stdin=subprocess.PIPE, stdout=subprocess.PIPE, env={**os.environ, **env}
        )
        started.append((process, listener))
        assert process.stdout.readline() == b"\n"
        return FakeCluster(listener=listener, address=address)

    yield start
    for process, listener in started:
        process.communicate()
        listener.close()


@pytest.fixture
def foreign(fake_cluster) -> FakeCluster:
    """A cluster of another user, who has also written Ray's address file."""
    cluster = fake_cluster(as_user(real=OTHER_USER, effective=OTHER_USER))
    discovery.address_file().write_text(cluster.address)
    os.chown(discovery.address_file(), OTHER_USER, OTHER_USER)
    return cluster


@needs_root
@pytest.mark.parametrize("variable", ["", "auto"])
@pytest.mark.parametrize("command", ["status", "logs", "stop", "stacks", "report"])
def test_a_command_only_names_another_users_cluster(foreign, monkeypatch, capsys, command, variable):
    monkeypatch.setenv("RAY_ADDRESS", variable)
    assert cli.main([command]) != 0
    assert f"RAY_ADDRESS={foreign.address}" in "".join(capsys.readouterr())
    assert not foreign.was_contacted()


@needs_root
@pytest.mark.parametrize("variable", ["", "auto"])
def test_the_doctor_only_names_another_users_cluster(foreign, ray_cannot_start, monkeypatch, variable):
    monkeypatch.setenv("RAY_ADDRESS", variable)
    monkeypatch.setattr(discovery, "own_clusters", dict)  # hides the jobs of other tests
    output = "\n".join(map(str, run_checks()))
    assert f"RAY_ADDRESS={foreign.address}" in output
    assert not foreign.was_contacted()


@pytest.mark.slow
@needs_root
def test_a_run_only_names_another_users_cluster(foreign, ray_cannot_start, monkeypatch, caplog):
    with pytest.raises(ConnectionError, match="Ray can't start"):  # The driver has tried to start its own Ray.
        raylaunch.run(print)
    assert f"RAY_ADDRESS={foreign.address}" in caplog.text
    with pytest.raises(ConnectionError, match=f"RAY_ADDRESS={foreign.address}"):
        raylaunch.run(print, num_workers=2, workers_per_node=1)
    monkeypatch.setenv("RAY_ADDRESS", "auto")
    with pytest.raises(ConnectionError, match=f"RAY_ADDRESS={foreign.address}"):
        raylaunch.run(print)
    assert not foreign.was_contacted()


@needs_root
def test_root_does_not_trust_a_set_user_id_program(fake_cluster, tmp_path):
    """Any user can choose the arguments of such a program. Some of them, such as sudo, take root's real id too."""
    like_sudo = Path(shutil.copy("/bin/sh", tmp_path))
    like_sudo.chmod(0o4700)
    fake_cluster([str(like_sudo), "-c", "echo; read line"])
    fake_cluster(as_user(real=OTHER_USER, effective=0))
    assert running_clusters() == []


@needs_root
def test_another_users_session_is_not_read(rays_folder):
    ray_session_dir = rays_folder / "session_2026-01-01_1"
    ray_session_dir.mkdir()
    status_files.write(str(ray_session_dir), make_status("run"))
    assert len(ended_clusters()) == 1
    os.chown(ray_session_dir, OTHER_USER, OTHER_USER)
    assert ended_clusters() == []


def test_a_job_outside_of_ray_tmpdir_is_hidden(fake_cluster, tmp_path):
    """The tests rely on this to stay away from the machine's other runs."""
    assert discovery.job_directory_roots() == [os.environ["RAY_TMPDIR"]]
    fake_cluster(ray_session_dir=tmp_path / "raylaunch.job" / "ray" / "session_2")
    assert running_clusters() == []


def test_an_address_file_without_a_raylet_is_ignored(rays_folder):
    """The user's cluster was killed, so any user may listen on its port now."""
    with socket.create_server(("127.0.0.1", 0)) as listener:
        discovery.address_file().write_text(f"127.0.0.1:{listener.getsockname()[1]}")
        assert running_clusters() == []
        assert discovery.cluster_to_join(below=str(rays_folder)) == ""


def test_a_dead_cluster_is_skipped_unless_the_user_insists(fake_cluster, ray_cannot_start, monkeypatch, caplog):
    cluster = fake_cluster()
    cluster.listener.close()
    with pytest.raises(ConnectionError, match="Ray can't start"):  # The driver has tried to start its own Ray.
        raylaunch.run(print)
    assert cluster.address in caplog.text
    monkeypatch.setenv("RAY_ADDRESS", "auto")
    with pytest.raises(ConnectionError, match=cluster.address):
        raylaunch.run(print)


def test_the_address_file_chooses_among_the_users_clusters(fake_cluster, rays_folder, tmp_path):
    inside = fake_cluster()
    outside = fake_cluster(ray_session_dir=tmp_path / "session_2")
    assert discovery.cluster_to_join(below=str(rays_folder)) == inside.address
    discovery.address_file().write_text(outside.address)
    assert discovery.cluster_to_join(below=str(rays_folder)) == outside.address
    assert [cluster.address for cluster in running_clusters()] == [outside.address, inside.address]


@needs_root
def test_another_user_cannot_switch_on_tokens(fake_cluster, monkeypatch):
    monkeypatch.delenv("RAY_AUTH_MODE", raising=False)
    calls = []
    monkeypatch.setattr(joining.ray_private, "use_own_token", lambda: calls.append(True))
    cluster = fake_cluster(as_user(real=OTHER_USER, effective=OTHER_USER), RAY_AUTH_MODE="token")
    joining._adopt_credentials(cluster.address)
    assert not calls
