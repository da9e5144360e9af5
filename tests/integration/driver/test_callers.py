"""A run that a Ray task or actor starts: `ray.cancel`, the caller's own placement group, and its lost node."""

from __future__ import annotations

import contextlib
import os
import signal
import subprocess
import sys
import time
from pathlib import Path

import pytest
import ray
import ray.cloudpickle
from ray.util.placement_group import placement_group, placement_group_table, remove_placement_group
from ray.util.scheduling_strategies import PlacementGroupSchedulingStrategy

import raylaunch
from raylaunch._internal.core.driver.caller import CLAIMS_NAMESPACE
from raylaunch._internal.private_apis import ray_private
from tests.helpers.harness import LONGEST, eventually, nothing_is_left

pytestmark = pytest.mark.nightly

QUICK = {"spares": 0, "backend": None, "preload": None}


@pytest.fixture(scope="module")
def gpu_node(clusters):
    """A cluster of one node with two fake GPUs, for the module."""
    ray.cloudpickle.register_pickle_by_value(sys.modules[__name__])  # so that Ray's tasks needn't import pytest
    yield clusters.take({"nodes": 1, "cpus": 4, "gpus": 2})
    ray.cloudpickle.unregister_pickle_by_value(sys.modules[__name__])
    clusters.give_back()


@pytest.fixture
def in_group(gpu_node):
    """Call a function as a task in the first bundle of a new placement group, which must outlive it."""
    groups = []

    def call(function, bundles):
        groups.append(placement_group(bundles))
        where = PlacementGroupSchedulingStrategy(groups[-1], 0, placement_group_capture_child_tasks=True)
        value = ray.get(ray.remote(num_cpus=1, scheduling_strategy=where)(function).remote())
        assert placement_group_table(groups[-1])["state"] == "CREATED"
        return value

    yield call
    for group in groups:
        remove_placement_group(group)


def sleeps(mark: Path) -> None:
    """Write the id of the rank's placement group into the file `mark`, and sleep."""
    partial = mark.with_suffix(".part")
    partial.write_text(ray.util.get_current_placement_group().id.hex())
    partial.rename(mark)
    time.sleep(600)


def cancel_when_running(task: ray.ObjectRef, mark: Path) -> None:
    """Cancel a task as soon as its rank has created `mark`, and wait until the task has ended."""
    eventually(lambda: mark.exists() or ray.wait([task], timeout=0)[0], "the rank runs")
    ray.cancel(task)
    with pytest.raises(ray.exceptions.TaskCancelledError):
        ray.get(task, timeout=LONGEST)


def test_a_run_reserves_its_own_bundles_and_ray_cancel_stops_it(gpu_node, gate, tmp_path):
    """The caller is a task, whose placement group has a free bundle, but is not for child tasks."""
    mark = gate("running")
    callers_group = placement_group([{"CPU": 1}] * 2)
    where = PlacementGroupSchedulingStrategy(callers_group, 0, placement_group_capture_child_tasks=False)

    @ray.remote(num_cpus=1, scheduling_strategy=where)
    def caller():
        raylaunch.run(sleeps, args=(mark,), log_dir=tmp_path, **QUICK)

    try:
        cancel_when_running(caller.remote(), mark)
        nothing_is_left(tmp_path)
        assert mark.read_text() not in ("", callers_group.id.hex())
        assert placement_group_table(callers_group)["state"] == "CREATED"
    finally:
        remove_placement_group(callers_group)


def test_ray_cancel_stops_the_run_of_an_actor(gpu_node, gate, tmp_path):
    mark = gate("running")

    @ray.remote
    class Caller:
        def call(self):
            raylaunch.run(sleeps, args=(mark,), log_dir=tmp_path, **QUICK)

    actor = Caller.remote()
    cancel_when_running(actor.call.remote(), mark)
    nothing_is_left(tmp_path)


def place(crash: bool = False) -> tuple[str, str]:
    context = raylaunch.get_context()
    if crash and context.generation == 1:
        os.kill(os.getpid(), signal.SIGKILL)
    gpus = ray.get_runtime_context().get_accelerator_ids()["GPU"]
    return ray.util.get_current_placement_group().id.hex(), "".join(gpus)


def test_runs_use_the_callers_bundles_one_after_another(in_group, tmp_path):
    def trial():
        options = {**QUICK, "use_gpu": True, "log_dir": tmp_path, "timeouts": raylaunch.Timeouts(last_call=60)}
        first = raylaunch.run(place, args=(True,), **{**options, "spares": "auto"})
        next_trial = placement_group([{"GPU": 2}])  # it waits, and must not block growth
        second = raylaunch.run(place, num_workers=(1, 8), **options)
        remove_placement_group(next_trial)
        return ray.util.get_current_placement_group().id.hex(), first.restart_count, first[0], sorted(second)

    group, restarts, first, second = in_group(trial, [{"CPU": 1}] + [{"CPU": 1, "GPU": 1}] * 2)
    assert restarts == 1
    assert second == [(group, "0"), (group, "1")]
    assert first in second
    assert not ray_private.keys(group.encode(), CLAIMS_NAMESPACE)
    nothing_is_left(tmp_path)


def test_two_runs_at_once_get_different_bundles(in_group, tmp_path):
    def visible_gpus() -> str:
        return os.environ["CUDA_VISIBLE_DEVICES"]

    def waits_for_second_run() -> str:
        raylaunch.get_context().report({"is_running": True})
        while not (tmp_path / "second has ended").exists():
            time.sleep(0.05)
        return visible_gpus()

    def trial():
        options = {**QUICK, "use_gpu": True, "isolation": "process"}  # forks take none of a bundle's resources
        gpus = []

        def run_second(_):  # Ray shows a task's placement group only to the task's own thread.
            gpus.extend(raylaunch.run(visible_gpus, **options))
            (tmp_path / "second has ended").touch()

        gpus.extend(raylaunch.run(waits_for_second_run, on_report=run_second, **options))
        return sorted(gpus)

    assert in_group(trial, [{"CPU": 1}] + [{"CPU": 1, "GPU": 1}] * 2) == ["0", "1"]


def test_the_message_says_what_the_caller_holds(in_group):
    """The caller's bundles are too few for the run, which then finds no room for its own bundles."""

    def waits():
        with pytest.raises(raylaunch.PlacementTimeoutError) as caught:
            raylaunch.run(place, num_workers=4, timeouts=raylaunch.Timeouts(placement=0), **QUICK)
        return str(caught.value)

    assert "placement group holds {CPU: 2}" in in_group(waits, [{"CPU": 1}] * 2)


@pytest.mark.parametrize("kind", ["task", "actor", pytest.param("trial", marks=pytest.mark.matrix)])
def test_a_launcher_names_the_parent_that_holds_its_resources(gpu_node, kind):
    address = gpu_node.address

    def launch(*options: str) -> subprocess.CompletedProcess[str]:
        line = [sys.executable, "-m", "raylaunch", "run", *options, "--no-python", "true"]
        return subprocess.run(line, capture_output=True, text=True, check=False, timeout=LONGEST)

    def follow_advice() -> None:
        assert "--standalone" in launch(f"--address={address}", "--rdzv-conf=join_timeout=1").stderr
        assert launch("--standalone").returncode == 0

    class Parent:
        def call(self):
            follow_advice()

    if kind == "task":
        ray.get(ray.remote(num_cpus=4)(follow_advice).remote())
        return
    with contextlib.ExitStack() as cleanup:
        where = None
        if kind == "trial":
            where = PlacementGroupSchedulingStrategy(placement_group([{"CPU": 4}]))
            cleanup.callback(remove_placement_group, where.placement_group)
        parent = ray.remote(num_cpus=4, scheduling_strategy=where)(Parent).remote()
        cleanup.callback(ray.kill, parent)
        ray.get(parent.call.remote())


def test_a_callers_lost_node_leaves_nothing_reserved(gpu_node, tmp_path, gate):
    """The coordinator, which should remove the placement groups, was on the same node."""
    node = gpu_node.add_node(cpus=0, gpus=0, resources={"driver": 1})
    mark = gate("running")
    options = {"resources_per_worker": {"CPU": 4}, **QUICK}

    @ray.remote(num_cpus=0, resources={"driver": 1}, max_retries=0)
    def caller():
        raylaunch.run(sleeps, args=(mark,), log_dir=tmp_path / "lost", **options)

    caller.remote()
    eventually(mark.exists, "the rank runs")
    gpu_node.kill_node(node)
    assert len(raylaunch.run(os.getpid, log_dir=tmp_path / "runs", **options)) == 1
    nothing_is_left(tmp_path / "runs")
