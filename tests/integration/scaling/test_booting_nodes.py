"""Runs on a cluster that starts without worker nodes. Ray's autoscaler adds them, and the test ends their boots."""

from __future__ import annotations

import os
import subprocess
import sys

import pytest

from tests.helpers.autoscaler import autoscaled_cluster
from tests.helpers.harness import LONGEST, eventually

#: Trains with one rank on each node, until the file "finish" exists. Each generation leaves a file with its size.
DRIVER = """
import itertools, pathlib, sys, time, raylaunch

def is_finished(folder):
    import torch.distributed as dist

    answer = [(folder / "finish").exists()]
    dist.broadcast_object_list(answer)  # A rank that left the loop alone would leave the others in a collective.
    return answer[0]

def train(folder):
    context = raylaunch.get_context()
    (folder / f"generation-{context.generation}-size-{context.world_size}").touch()
    steps = itertools.count()
    while not is_finished(folder) and context.between_steps(next(steps)):
        time.sleep(0.2)

sizes = int(sys.argv[1]), int(sys.argv[2])
raylaunch.run(train, args=(pathlib.Path.cwd(),), num_workers=sizes, workers_per_node=1, spares=0, log_dir="runs")
"""


class Driver:
    def __init__(self, cluster, folder, *, minimum, maximum):
        self.folder = folder
        with (folder / "output").open("w") as output:
            self.process = subprocess.Popen(
                [sys.executable, "-c", DRIVER, str(minimum), str(maximum)],
                env=os.environ | {"RAY_ADDRESS": cluster.address},
                cwd=folder,
                stdout=output,
                stderr=output,
            )

    def output(self):
        return (self.folder / "output").read_text()

    def wait_until(self, condition, what):
        eventually(lambda: self.process.poll() is not None or condition(), what)
        assert self.process.poll() is None, f"the run has ended before {what}"

    def wait_for_generation(self, *, generation="*", size):
        pattern = f"generation-{generation}-size-{size}"
        self.wait_until(lambda: any(self.folder.glob(pattern)), pattern)

    def finish(self):
        (self.folder / "finish").touch()
        assert self.process.wait(LONGEST) == 0


@pytest.fixture
def cluster(request, monkeypatch):
    """A cluster with an autoscaler. The parameter is the number of CPUs of each node."""
    monkeypatch.setenv("RAY_AUTH_MODE", "disabled")  # Otherwise Ray 2.60 writes a token into the home folder.
    with autoscaled_cluster(cpus=getattr(request, "param", 1)) as cluster:
        yield cluster


@pytest.fixture
def launch(cluster, tmp_path):
    drivers = []

    def launch(**sizes):
        drivers.append(Driver(cluster, tmp_path, **sizes))
        return drivers[-1]

    yield launch
    for driver in drivers:
        driver.process.kill()
        driver.process.wait()
        print(driver.output())


@pytest.mark.nightly
def test_a_run_starts_from_zero_nodes_and_then_requests_all_others_at_once(cluster, launch):
    driver = launch(minimum=1, maximum=4)
    driver.wait_until(lambda: "waiting for the cluster's autoscaler" in driver.output(), "the message about the wait")
    assert "fewer workers" not in driver.output()

    cluster.finish_boot(1)
    driver.wait_for_generation(generation=1, size=1)
    driver.wait_until(lambda: cluster.nodes() == {1, 2, 3, 4}, "three nodes boot together")
    driver.finish()


@pytest.mark.nightly
def test_nodes_that_boot_together_cost_one_restart_and_are_removed_after_the_run(cluster, launch, tmp_path):
    cluster.finish_boot(1)
    driver = launch(minimum=1, maximum=3)
    driver.wait_for_generation(size=1)
    driver.wait_until(lambda: cluster.nodes() == {1, 2, 3}, "two nodes boot together")

    cluster.finish_boot(2, 3)
    driver.wait_for_generation(size=3)
    assert (tmp_path / "generation-2-size-3").exists()

    driver.finish()
    eventually(lambda: not cluster.nodes(), "the autoscaler has removed all nodes")


@pytest.mark.nightly
@pytest.mark.parametrize("cluster", [2], indirect=True)
def test_a_run_reaches_its_size_on_nodes_with_room_for_two_bundles(cluster, launch):
    """The autoscaler expects that one new node serves both requests, and Ray places both there."""
    cluster.finish_boot(1, 2, 3, 4)
    driver = launch(minimum=1, maximum=3)
    driver.wait_for_generation(size=3)
    driver.finish()


@pytest.mark.nightly
def test_a_crashed_node_is_replaced(cluster, launch):
    cluster.finish_boot(1, 2)
    driver = launch(minimum=2, maximum=2)
    driver.wait_for_generation(generation=1, size=2)

    cluster.crash(2)
    driver.wait_until(lambda: 3 in cluster.nodes(), "a replacement boots")
    cluster.finish_boot(3)
    driver.wait_for_generation(generation=2, size=2)
    driver.finish()
