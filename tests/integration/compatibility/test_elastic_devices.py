"""Devices of an ElasticLauncher on nodes with four GPUs. The GPUs exist only as numbers in Ray: hence gloo."""

from __future__ import annotations

import contextlib
import os
import socket
import time

import pytest
import ray
from ray.util.placement_group import placement_group, remove_placement_group

from raylaunch import ConfigError, RaylaunchError, RunFailedError, Timeouts
from raylaunch.elastic import ElasticLauncher, _gpu_indices
from tests.helpers.advice import keyword_in
from tests.helpers.harness import eventually

pytestmark = pytest.mark.nightly

NO_SPARES = {"spares": 0}


@pytest.fixture(scope="module")
def gpu_nodes(clusters):
    """Two nodes with four GPUs each."""
    yield clusters.take({"nodes": 2, "cpus": 4, "gpus": 4})
    clusters.give_back()


def what_it_gets(launcher):
    visible = [int(index) for index in os.environ["CUDA_VISIBLE_DEVICES"].split(",")]
    return launcher.local_rank, str(launcher.assigned_device), [str(device) for device in launcher.devices], visible


def what_it_gets_on_two_nodes(launcher):
    step = 0
    while launcher.group_world_size < 2 and launcher.between_steps(step):
        step += 1
        time.sleep(0.01)
    place = (launcher.rank, launcher.world_size, launcher.group_rank, launcher.local_world_size)
    return place, what_it_gets(launcher)


@pytest.fixture
def on_gpus(gpu_nodes, tmp_path):
    """Return what each rank gets: its local rank, its device, its node's devices, the GPUs that it sees."""

    def launch(devices, **parameters):
        given = {"dist_backend": "gloo", "log_dir": str(tmp_path), "run_options": NO_SPARES, **parameters}
        launcher = ElasticLauncher(devices, **given)
        return launcher(what_it_gets, launcher)

    return launch


@contextlib.contextmanager
def used_by_another_job(bundles, **options):
    group = placement_group(bundles, **options)
    try:
        ray.get(group.ready(), timeout=60)
        yield
    finally:
        remove_placement_group(group)


def test_chosen_gpus_are_taken_from_a_node_where_they_are_free(on_gpus, gpu_nodes):
    node = gpu_nodes.nodes[0].node_id
    with used_by_another_job([{"GPU": 2}], bundle_label_selector=[{"ray.io/node-id": node}]):  # GPUs 0 and 1
        with pytest.raises(ConfigError, match=rf"node {socket.gethostname()}\S*: .*GPU 1; free: 2, 3"):
            on_gpus("cuda:1,3", nnodes=2)
        values = on_gpus("cuda:1,3")
    devices = ["cuda:0", "cuda:1"]
    assert values == [(0, "cuda:0", devices, [1, 3]), (1, "cuda:1", devices, [1, 3])]
    eventually(lambda: ray.available_resources().get("GPU") == 8, "all GPUs are free again")


def test_growth_holds_a_chosen_gpu_that_two_ranks_share(gpu_nodes, tmp_path):
    """The minimum is one node, and the group is re-formed when the other node joins."""
    timeouts = Timeouts(last_call=0, min_generation_age=0)
    run_options = {**NO_SPARES, "timeouts": timeouts}
    launcher = ElasticLauncher("cuda:3,3", nnodes="1:2", log_dir=str(tmp_path), run_options=run_options)
    places, devices = zip(*launcher(what_it_gets_on_two_nodes, launcher), strict=True)
    assert list(places) == [(0, 4, 0, 2), (1, 4, 0, 2), (2, 4, 1, 2), (3, 4, 1, 2)]
    assert list(devices) == [(local_rank, "cuda:0", ["cuda:0", "cuda:0"], [3]) for local_rank in (0, 1, 0, 1)]


def test_a_rank_with_wrong_gpus_fails_without_a_restart(on_gpus, monkeypatch):
    """Another job took a GPU in between: the driver's check against that is disabled here."""
    monkeypatch.setattr(_gpu_indices, "steer_to_gpus", lambda options, *_: contextlib.nullcontext(options))
    with pytest.raises(RunFailedError, match=r"GPU 0,.*in use") as caught:
        on_gpus("cuda:3", max_restarts=5)
    assert not isinstance(caught.value, ConfigError)
    assert caught.value.root_cause.generation == 1


def test_a_torch_without_cuda_is_sent_to_cpus(gpu_nodes):
    import torch

    if torch.backends.cuda.is_built():
        pytest.skip("needs torch's CPU build")
    real = {"runtime_env": {"env_vars": {"RAYLAUNCH_FAKE_GPUS": ""}}, **NO_SPARES}
    with pytest.raises(RaylaunchError) as raised:
        ElasticLauncher("cuda", None, run_options=real)(int)
    message = getattr(raised.value, "message", str(raised.value))
    assert keyword_in(message, "devices") == {"devices": "cpu"}
    assert keyword_in(message, "use_gpu") == {"use_gpu": False}  # the default of `elastic_launch` is to use GPUs


def test_impossible_devices_are_refused_before_the_start(on_gpus, gpu_nodes):
    with pytest.raises(ConfigError, match="dist_backend='nccl'"):
        on_gpus("cuda:0,0", dist_backend="nccl")
    with pytest.raises(ConfigError, match="3 nodes"):
        on_gpus("cuda:*", nnodes=3)
    label = {"ray.io/node-id": gpu_nodes.nodes[0].node_id}
    with pytest.raises(ConfigError, match="label_selector"):
        on_gpus("cuda:0", run_options={"label_selector": label})


def test_the_driver_knows_its_ranks_devices(gpu_nodes):
    assert [str(device) for device in ElasticLauncher("cuda:1,3").devices] == ["cuda:1", "cuda:3"]
    assert [device.type for device in ElasticLauncher("auto:*", nnodes=2).devices] == ["cuda"] * 4
    assert ElasticLauncher("cuda:*").dist_backend == "nccl"
    assert ElasticLauncher("cuda:*,*").dist_backend == "gloo"
