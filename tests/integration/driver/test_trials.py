"""A run in the bundles of a Tune trial, on several nodes."""

from __future__ import annotations

import re
import subprocess
import sys
import time

import pytest
import ray
from ray.util.placement_group import placement_group, remove_placement_group
from ray.util.scheduling_strategies import PlacementGroupSchedulingStrategy

import raylaunch
from tests.helpers.harness import eventually, nothing_is_left

pytestmark = pytest.mark.nightly

QUICK = {"spares": 0, "backend": None, "preload": None}


@pytest.mark.frameworks  # Tune needs pandas and pyarrow.
def test_a_trial_that_reserves_what_the_message_says_runs_there(raylaunch_cluster_factory, tmp_path):
    from ray import tune

    raylaunch_cluster_factory(nodes=2, cpus=3, gpus=2)  # Tune's default strategy puts all bundles on one node

    def trial(config):
        groups = raylaunch.run(
            lambda: ray.util.get_current_placement_group().id.hex(),
            num_workers=2,
            workers_per_node=1,
            use_gpu=True,
            timeouts=raylaunch.Timeouts(placement=config["patience"]),
            **QUICK,
        )
        assert list(groups) == [ray.util.get_current_placement_group().id.hex()] * 2

    def error_with(resources, patience):
        where = tune.RunConfig(verbose=0, storage_path=str(tmp_path))
        tuner = tune.Tuner(tune.with_resources(trial, resources), param_space={"patience": patience}, run_config=where)
        return tuner.fit()[0].error

    message = str(error_with(tune.PlacementGroupFactory([{"GPU": 2}] * 2), 0))
    advice = re.search(r"reserve (tune\.PlacementGroupFactory.*\))", message)
    assert advice, message
    assert error_with(eval(advice[1], {"tune": tune}), 60) is None


@pytest.mark.frameworks
def test_only_a_relative_path_of_a_state_is_refused_in_a_trial(raylaunch_cluster_factory, tmp_path):
    from ray import tune

    raylaunch_cluster_factory(nodes=1, cpus=2)

    def train(absolute_path):
        with pytest.raises(raylaunch.StateError, match="Tune trial"):
            raylaunch.State({"best": 0}, path="relative")
        raylaunch.State({"best": 0}, path=absolute_path).close()
        return tune.get_context().get_trial_id()

    def trial(config):
        path = f"{tmp_path}/{tune.get_context().get_trial_id()}"
        assert list(raylaunch.run(train, args=(path,), num_workers=1, use_gpu=False, **QUICK)) == [None]

    where = tune.RunConfig(verbose=0, storage_path=str(tmp_path))
    assert tune.Tuner(trial, run_config=where).fit()[0].error is None


def test_a_run_survives_a_lost_bundle_and_grows_when_ray_has_replaced_it(raylaunch_cluster_factory, tmp_path):
    cluster = raylaunch_cluster_factory(nodes=1, cpus=2)
    doomed = cluster.add_node(cpus=1)
    here = {"ray.io/node-id": cluster.nodes[0].node_id}
    group = placement_group([{"CPU": 1}] * 3, bundle_label_selector=[here, here, {}])

    def train():
        context = raylaunch.get_context()
        (tmp_path / f"{context.rank} of {context.world_size}").touch()
        while context.world_size == 1 or not (tmp_path / "0 of 1").exists():
            time.sleep(0.05)
        return ray.util.get_current_placement_group().id

    def trial():
        timeouts = raylaunch.Timeouts(last_call=60, save=1, shutdown=1, min_generation_age=0)
        return list(raylaunch.run(train, num_workers=(1, 2), timeouts=timeouts, log_dir=tmp_path / "runs", **QUICK))

    where = PlacementGroupSchedulingStrategy(group, 0, placement_group_capture_child_tasks=True)
    task = ray.remote(num_cpus=1, scheduling_strategy=where)(trial).remote()
    eventually((tmp_path / "1 of 2").exists, "both ranks run")
    cluster.kill_node(doomed)
    eventually((tmp_path / "0 of 1").exists, "one rank continues")
    cluster.add_node(cpus=1)
    assert ray.get(task, timeout=180) == [group.id] * 2
    remove_placement_group(group)
    nothing_is_left(tmp_path / "runs")


CALLS_RUN_IN_A_TASK = """
import ray, raylaunch

def trial():
    raylaunch.run(lambda: None, num_workers=2, spares=1, backend=None, preload=None)

ray.init(address="auto")
for _ in range(3):  # Ray's messages about one run arrive during the next run.
    ray.get(ray.remote(num_cpus=0)(trial).remote())
"""


def test_ray_reports_no_deaths_for_a_healthy_run_in_a_task(raylaunch_cluster_factory):
    cluster = raylaunch_cluster_factory(nodes=1, cpus=2)
    program = CALLS_RUN_IN_A_TASK.replace("auto", cluster.address)
    done = subprocess.run([sys.executable, "-c", program], capture_output=True, text=True, check=True)
    assert "worker died" not in done.stdout + done.stderr
