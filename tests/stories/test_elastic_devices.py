"""Devices of an ElasticLauncher on nodes with four GPUs. The GPUs exist only as numbers in Ray: hence gloo."""

from __future__ import annotations

import os
import time

import pytest
from facts import facts
from launches import QUICK

from raylaunch import ConfigError, ElasticLauncher, RunFailedError, Timeouts
from raylaunch.driver import gpu_indices


@pytest.fixture(scope="module")
def gpu_nodes(clusters):
    """Two nodes with four GPUs each."""
    yield clusters.take({"nodes": 2, "cpus": 4, "gpus": 4})
    clusters.give_back()


def what_it_gets(launcher):
    visible = [int(index) for index in os.environ["CUDA_VISIBLE_DEVICES"].split(",")]
    return launcher.local_rank, str(launcher.assigned_device), [str(device) for device in launcher.devices], visible


def once_there_are_two(launcher):
    while launcher.world_size < 2 and launcher.between_steps():
        time.sleep(0.01)
    return os.environ["CUDA_VISIBLE_DEVICES"]


@pytest.fixture
def on_gpus(gpu_nodes, tmp_path):
    """Return what each rank gets: its local rank, its device, its node's devices, the GPUs that it sees."""

    def launch(devices, **parameters):
        given = {"dist_backend": "gloo", "log_dir": str(tmp_path), "run_options": QUICK, **parameters}
        launcher = ElasticLauncher(devices, **given)
        return launcher(what_it_gets, launcher)

    return launch


def free_gpus():
    import ray

    return ray.available_resources().get("GPU", 0)


@pytest.mark.slow
def test_all_gpus_of_a_node(on_gpus):
    values = on_gpus("cuda:*")
    devices = ["cuda:0", "cuda:1", "cuda:2", "cuda:3"]
    assert values == [(rank, f"cuda:{rank}", devices, [0, 1, 2, 3]) for rank in range(4)]


@pytest.mark.slow
def test_auto_is_cuda_where_there_are_gpus(on_gpus):
    ((local_rank, device, devices, visible),) = on_gpus("auto")
    assert (local_rank, device, devices, len(visible)) == (0, "cuda:0", ["cuda:0"], 1)


@pytest.mark.slow
def test_chosen_gpus_leave_the_others_free(on_gpus, gpu_nodes):
    from harness import eventually

    values = on_gpus("cuda:1,3", nnodes=2)
    assert [visible for *_, visible in values] == [[1, 3]] * 4
    assert [device for _, device, _, _ in values] == ["cuda:0", "cuda:1"] * 2
    eventually(lambda: free_gpus() == 8, "nothing is held")


@pytest.fixture
def taken(gpu_nodes):
    """GPUs 0 and 1 of the first node are in use by another job."""
    import ray
    from ray.util.placement_group import placement_group, remove_placement_group

    node = gpu_nodes.nodes[0].node_id
    group = placement_group([{"GPU": 2}], bundle_label_selector=[{"ray.io/node-id": node}])
    ray.get(group.ready(), timeout=60)
    yield node
    remove_placement_group(group)


@pytest.mark.slow
def test_gpus_of_others_are_refused(on_gpus, taken):
    with pytest.raises(ConfigError, match=rf"node {taken[:8]}: .*GPU 1; free: 2, 3"):
        on_gpus("cuda:1-2", nnodes=2)
    assert [visible for *_, visible in on_gpus("cuda:1-2")] == [[1, 2]] * 2  # on the other node they are free
    assert [visible for *_, visible in on_gpus("cuda:2-3", nnodes=2)] == [[2, 3]] * 4


@pytest.mark.slow
def test_growth_holds_the_chosen_gpus(gpu_nodes, tmp_path):
    """The minimum is one node; a group of one is re-formed when the other node joins."""
    timeouts = Timeouts(last_call=0, min_generation_age=0)
    launcher = ElasticLauncher("cuda:3", "gloo", "1:2", log_dir=str(tmp_path))
    launcher.update_params(run_options={**QUICK, "timeouts": timeouts})
    assert launcher(once_there_are_two, launcher) == ["3", "3"]


@pytest.mark.slow
def test_no_free_gpu_is_refused(on_gpus, gpu_nodes):
    import ray
    from ray.util.placement_group import placement_group, remove_placement_group

    group = placement_group([{"GPU": 4}, {"GPU": 4}])
    ray.get(group.ready(), timeout=60)
    try:
        with pytest.raises(ConfigError, match=r"not free on 1 node\. node .* GPU 0; free: none; node"):
            on_gpus("cuda:0")
    finally:
        remove_placement_group(group)
    label = {"ray.io/node-id": gpu_nodes.nodes[0].node_id}
    with pytest.raises(ConfigError, match="label_selector"):
        on_gpus("cuda:0", run_options={**QUICK, "label_selector": label})


@pytest.mark.slow
def test_repeated_gpus_are_shared_with_gloo(on_gpus):
    values = on_gpus("cuda:2,2", dist_backend="auto")
    assert values == [(0, "cuda:0", ["cuda:0", "cuda:0"], [2]), (1, "cuda:0", ["cuda:0", "cuda:0"], [2])]


@pytest.mark.slow
@pytest.mark.parametrize(
    ("devices", "parameters", "words"),
    [
        ("cuda:0,0", {"dist_backend": "nccl"}, "dist_backend='nccl': devices='cuda:0,0' ... 2 processes"),
        ("cuda:4", {}, "no node ... index 4 ... 4 ... 'auto'"),
        ("cuda:*", {"nnodes": 3}, "3 nodes ... GPU"),
    ],
)
def test_what_the_nodes_cannot_give_is_refused(on_gpus, devices, parameters, words):
    with pytest.raises(ConfigError, match=facts(words)):
        on_gpus(devices, **parameters)


@pytest.mark.slow
def test_a_rank_with_wrong_gpus_fails(on_gpus, monkeypatch):
    """Another job took a GPU in between: the driver's check against that is disabled here."""
    import contextlib

    monkeypatch.setattr(gpu_indices, "chosen_gpus", lambda options, *_: contextlib.nullcontext(options))
    with pytest.raises(RunFailedError, match=r"GPU 0,.*in use") as caught:
        on_gpus("cuda:3", max_restarts=5)
    assert isinstance(caught.value, ConfigError)


@pytest.mark.slow
def test_the_driver_knows_its_ranks_devices(gpu_nodes):
    assert [str(device) for device in ElasticLauncher("cuda:1,3").devices] == ["cuda:1", "cuda:3"]
    assert len(ElasticLauncher("auto:*", nnodes=2).devices) == 4
    assert ElasticLauncher("cuda:*").dist_backend == "nccl"
    assert ElasticLauncher("cuda:*,*").dist_backend == "gloo"
    assert ElasticLauncher("cpu").dist_backend == "gloo"
    assert str(ElasticLauncher("cpu").assigned_device) == "cpu"
