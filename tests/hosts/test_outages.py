"""A healthy job outlasts an outage, and a job whose outage lasts too long goes on safely."""

from __future__ import annotations

import re
import signal
import subprocess
import sys
import time
from pathlib import Path

import pytest

from raylaunch._internal.core.system import own_ray
from tests.helpers.harness import eventually
from tests.helpers.several_hosts import Hosts
from tests.hosts.recorded_steps import PROGRAM, steps

#: How long the training may take to continue, in seconds. After a long cut, TCP retransmits only every two minutes.
PATIENCE = 180


class Job:
    """torchrun's usual line on the first two hosts."""

    def __init__(self, hosts: Hosts, *options: str) -> None:
        self.hosts = hosts
        self.folder = hosts.shared / "steps"
        self.folder.mkdir()
        self._options = options
        self.launchers = [self.start_launcher(host) for host in (1, 2)]
        # A node counts as unreachable only if it has accepted a probe before. The first probe comes within a second.
        self.wait_for_step(generation=1, count=60)

    def start_launcher(self, host: int) -> subprocess.Popen[str]:
        meeting = ["--nnodes=2", f"--master-addr={self.hosts.address(1)}", f"--node-rank={min(host - 1, 1)}"]
        command = ["raylaunch", "run", *meeting, *self._options, PROGRAM, str(self.folder)]
        return self.hosts.start(host, command, HOME=str(self.hosts.shared), RAY_AUTH_MODE="token")

    def wait_for_step(self, *, generation: int, count: int = 3) -> None:
        since = time.monotonic()
        path = self.folder / f"{generation}-0"

        def has_stepped() -> bool:
            head = self.launchers[0]
            assert head.poll() is None, head.communicate()[0]
            return path.exists() and sum(step.at > since for step in steps(path)) > count

        eventually(has_stepped, f"a step of generation {generation}", PATIENCE)

    def finish(self) -> str:
        """Let the training end, check that all launchers succeed, and return the head's output."""
        (self.folder / "enough").touch()
        outputs = [launcher.communicate(timeout=PATIENCE)[0] for launcher in self.launchers]
        assert not any(launcher.returncode for launcher in self.launchers), "\n".join(outputs)
        print(*outputs, sep="\n")
        return outputs[0]


def signal_processes(hosts: Hosts, host: int, name: str, *, containing: str = "") -> None:
    """Send a signal to all processes of a host, or to the processes whose name contains the given text."""
    pids = f"$(grep -l {containing} /proc/[0-9]*/comm | cut -d/ -f3)" if containing else "-1"
    hosts.run(host, ["bash", "-c", f"kill -{name} {pids}"])


@pytest.mark.parametrize("seconds", [15, 150])
@pytest.mark.nightly
def test_a_job_outlasts_a_cut(hosts, seconds):
    job = Job(hosts(2))
    job.hosts.cut(2)
    # The agent's kernel gives up a connection with undelivered output after 20 s, and the driver isn't told.
    (job.folder / "print").touch()
    time.sleep(seconds)
    job.hosts.heal(2)
    job.wait_for_step(generation=1)
    assert re.search(r"h2.* 2\d\d s", job.finish()), "the console names the host and the time that is left"


@pytest.mark.nightly
@pytest.mark.timeout(900)
@pytest.mark.parametrize(("seconds", "generation"), [(40, 1), (295, 2)])
def test_only_a_long_cut_costs_a_restart(hosts, seconds, generation):
    job = Job(hosts(2), "--max-restarts=1")
    job.hosts.cut(2)
    time.sleep(seconds)
    job.hosts.heal(2)
    job.wait_for_step(generation=generation)
    job.finish()


@pytest.mark.parametrize(
    ("options", "faults"),
    [
        pytest.param(["--unreachable-timeout=5"], [Hosts.cut, Hosts.kill], id="short limit"),
        pytest.param([], [Hosts.cut, Hosts.kill], id="default limit", marks=pytest.mark.nightly),
        pytest.param([], [Hosts.kill, Hosts.cut], id="the processes die first", marks=pytest.mark.nightly),
    ],
)
def test_a_vanished_host_is_replaced_before_rays_verdict(hosts, options, faults):
    """The job's own Ray needs over seven minutes to declare the host dead, which exceeds `PATIENCE`."""
    job = Job(hosts(3), "--max-restarts=1", *options)
    for fault in faults:
        fault(job.hosts, 2)
    job.launchers[1] = job.start_launcher(3)
    job.wait_for_step(generation=2)
    assert steps(job.folder / "2-1")[0].host == "h3"
    job.finish()


@pytest.mark.nightly
@pytest.mark.parametrize(
    ("host", "containing"), [(2, ""), (1, ""), (1, "gcs_server")], ids=["follower", "head", "control store"]
)
def test_a_job_outlasts_a_freeze(hosts, host, containing):
    job = Job(hosts(2), "--max-restarts=3", "--hang-timeout=30")
    signal_processes(job.hosts, host, "STOP", containing=containing)
    time.sleep(100)
    signal_processes(job.hosts, host, "CONT", containing=containing)
    job.launchers[host - 1].send_signal(signal.SIGCONT)  # nsenter stops itself when its child stops.
    job.wait_for_step(generation=1)
    output = job.finish()
    if host == 2:
        assert "h2" in output
    if containing:
        assert "control store" in output


@pytest.mark.nightly
def test_a_job_gives_up_after_its_limit(hosts):
    job = Job(hosts(2), "--unreachable-timeout=5")
    job.hosts.cut(2)
    output, _ = job.launchers[0].communicate(timeout=60)
    assert job.launchers[0].returncode != 0
    assert re.search("h2.*--unreachable-timeout", output)


@pytest.mark.nightly
def test_a_dead_host_is_replaced_without_the_long_wait(hosts):
    job = Job(hosts(3), "--max-restarts=1")
    job.hosts.kill(2)
    killed_at = time.monotonic()
    job.launchers[1] = job.start_launcher(3)
    job.wait_for_step(generation=2)
    assert time.monotonic() - killed_at < 60
    job.finish()


@pytest.mark.nightly
def test_cut_off_ranks_end_before_a_shared_cluster_replaces_them(hosts, tmp_path: Path):
    """Ray declares the node dead before the run's own limit has expired."""
    cluster = hosts(3)
    cluster.start_ray(1, RAY_health_check_timeout_ms="1000", RAY_health_check_period_ms="500")
    cluster.start_ray(2)
    options = ["--nnodes=2", "--max-restarts=1", "--unreachable-timeout=30"]
    driver = cluster.start(1, ["raylaunch", "run", *options, PROGRAM, str(tmp_path)], RAY_ADDRESS="auto")
    first_files = [tmp_path / f"1-{rank}" for rank in (0, 1)]
    eventually(lambda: all(path.exists() and steps(path) for path in first_files), "the first steps", PATIENCE)
    (pid,) = {step.pid for path in first_files for step in steps(path) if step.host == "h2"}
    cluster.start_ray(3)

    cluster.cut(2)
    eventually((tmp_path / "2-0").exists, "a step of the next generation", PATIENCE)
    cluster.run(2, ["sh", "-c", f"! kill -0 {pid}"])
    (tmp_path / "enough").touch()
    output, _ = driver.communicate(timeout=60)
    assert driver.returncode == 0, output


FUNCTION_WITH_ARGUMENTS = """
import pathlib, socket, sys, time
import numpy, ray, raylaunch

def train(folder, large, medium, reference):
    context = raylaunch.get_context()
    pathlib.Path(folder, f"rank-{context.rank}").touch()
    while context.generation == 1:
        time.sleep(1)
    return socket.gethostname(), int(large.sum() + medium.sum()) + ray.get(reference)

ray.init(address="auto")
arguments = (sys.argv[1], numpy.ones(2_000_000), numpy.ones(2_000), ray.put(7))
timeouts = raylaunch.Timeouts(unreachable=5)
result = raylaunch.run(train, args=arguments, num_workers=2, workers_per_node=1, timeouts=timeouts)
assert sorted(result) == [("h1", 2_002_007), ("h3", 2_002_007)], list(result)
"""


@pytest.mark.nightly
def test_a_replacement_gets_the_arguments_that_the_vanished_host_holds_too(hosts, tmp_path: Path):
    """With these variables, Ray neither declares the host dead nor repeats a request for an object in time."""
    variables = {**own_ray.VARIABLES, **own_ray.outage_variables(600), "RAY_object_manager_pull_timeout_ms": "600000"}
    cluster = hosts(3)
    cluster.start_ray(1, **variables)
    cluster.start_ray(2, **variables)
    driver = cluster.start(1, [sys.executable, "-c", FUNCTION_WITH_ARGUMENTS, str(tmp_path)])
    eventually(lambda: len(list(tmp_path.glob("rank-*"))) == 2, "both ranks", PATIENCE)
    cluster.cut(2)
    cluster.start_ray(3, **variables)
    output, _ = driver.communicate(timeout=PATIENCE)
    assert driver.returncode == 0, output
