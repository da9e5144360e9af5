"""How many workers a node gets depends on the cluster's nodes, never on the launcher's machine."""

from __future__ import annotations

import pytest

from raylaunch._internal.failures.errors import ConfigError
from raylaunch._internal.torchrun.execution import with_unreserved_gpus
from raylaunch._internal.torchrun.parser import parse
from raylaunch._internal.torchrun.plan import Size, SizeRequest, plan, size_for

GPU_NODES = [{"CPU": 16, "GPU": 8}, {"CPU": 16, "GPU": 8}, {"CPU": 16, "GPU": 4}, {"CPU": 4}]
CPU_NODES = [{"CPU": 4}, {"CPU": 2}]
NPU_NODES = [{"CPU": 32}, {"CPU": 16, "NPU": 8}]


def request(per_node, *, use_gpu=None, min_nodes=1, **resources) -> SizeRequest:
    return SizeRequest(per_node, use_gpu, resources, min_nodes)


@pytest.mark.parametrize(
    ("asked", "nodes", "size"),
    [
        (request("gpu", use_gpu=True), GPU_NODES, Size(8, use_gpu=True)),
        (request("gpu", use_gpu=True, min_nodes=2), GPU_NODES, Size(8, use_gpu=True)),
        (request("gpu", use_gpu=True, min_nodes=3), GPU_NODES, Size(4, use_gpu=True)),
        (request("gpu", use_gpu=True, min_nodes=9), GPU_NODES, Size(4, use_gpu=True)),  # it will wait for more nodes
        (request("gpu"), GPU_NODES, Size(8, use_gpu=True)),
        (request("cpu"), GPU_NODES, Size(16, use_gpu=False)),
        (request("auto"), GPU_NODES, Size(8, use_gpu=True)),
        (request("auto"), CPU_NODES, Size(4, use_gpu=False)),
        (request("auto", use_gpu=False), GPU_NODES, Size(16, use_gpu=False)),
        (request("cpu", use_gpu=False), GPU_NODES, Size(16, use_gpu=False)),
        (request("cpu", use_gpu=False, min_nodes=2), CPU_NODES, Size(2, use_gpu=False)),
        (request("cpu", use_gpu=False, CPU=2), CPU_NODES, Size(2, use_gpu=False)),
        (request("gpu", use_gpu=True, CPU=4), GPU_NODES, Size(4, use_gpu=True)),  # the CPUs are the limit
        (request("gpu", use_gpu=True, GPU=0.5), GPU_NODES, Size(16, use_gpu=True)),
        (request(4), GPU_NODES, Size(4, use_gpu=True)),
        (request(4), CPU_NODES, Size(4, use_gpu=False)),
        (request(None), GPU_NODES, Size(None, use_gpu=True)),
        (request(None), CPU_NODES, Size(None, use_gpu=False)),
        (request(4, use_gpu=True), CPU_NODES, Size(4, use_gpu=True)),  # it will wait for them
        (request("auto"), NPU_NODES, Size(8, use_gpu=False, accelerator="NPU")),
        (request("auto"), [{"CPU": 8, "neuron_cores": 2}], Size(2, use_gpu=False, accelerator="neuron_cores")),
        (request(4), NPU_NODES, Size(4, use_gpu=False, accelerator="NPU")),
        (request("cpu"), NPU_NODES, Size(32, use_gpu=False)),
        (request("auto", use_gpu=False), NPU_NODES, Size(32, use_gpu=False)),
        (request("auto", NPU=0), NPU_NODES, Size(32, use_gpu=False)),
        (request("auto"), NPU_NODES + GPU_NODES, Size(8, use_gpu=True)),
        (request("auto", NPU=2), NPU_NODES + GPU_NODES, Size(4, use_gpu=False, accelerator="NPU")),
        (request(4, TPU=1), CPU_NODES, Size(4, use_gpu=False, accelerator="TPU")),  # it will wait for them
    ],
)
def test_size(asked, nodes, size):
    assert size_for(asked, nodes) == size


@pytest.mark.parametrize(("keyword", "resource"), [("xpu", "GPU"), ("npu", "NPU")])
def test_torchruns_other_keywords_start_a_worker_for_each_device(keyword, resource):
    asked = plan(parse([f"--nproc-per-node={keyword}", "train.py"]), {}, "/")
    options = asked.options_for(size_for(asked.size_request, NPU_NODES + GPU_NODES))
    assert options.spec("run").bundle_resources == {"CPU": 8, resource: 8}


@pytest.mark.parametrize(
    ("per_node", "ray_gpus", "mask", "owns_cluster", "outcomes"),
    [
        ("1", 2, "0,1", True, {"shown"}),
        ("1", 2, "", False, {"reported"}),
        ("2", 2, "0,1", False, set()),
        ("gpu", 1, "0,1", False, {"reported"}),
        ("cpu", 2, "0,1", True, {"reported"}),
        ("2", 0, "0,1", False, {"reported", "refused"}),
        ("2", 0, "", True, set()),
        ("2", 0, "-1", False, set()),
    ],
)
def test_no_gpu_is_hidden_silently(monkeypatch, *, per_node, ray_gpus, mask, owns_cluster, outcomes):
    monkeypatch.setenv("CUDA_VISIBLE_DEVICES", mask)
    asked = plan(parse([f"--nproc-per-node={per_node}", "train.py"]), {}, "/")
    size = size_for(asked.size_request, [{"CPU": 4, "GPU": ray_gpus}])
    notes = []
    command = with_unreserved_gpus(asked, size, node_gpus=ray_gpus, owns_cluster=owns_cluster, log=notes.append).command
    assert bool(command.visible_gpus) == ("shown" in outcomes)
    assert bool(notes) == ("reported" in outcomes)
    assert command.refuses_gpu_nodes == ("refused" in outcomes)


@pytest.mark.parametrize(
    ("asked", "nodes"), [(request("gpu", use_gpu=True), CPU_NODES), (request("cpu", CPU=9), CPU_NODES)]
)
def test_nothing_to_count_is_refused(asked, nodes):
    with pytest.raises(ConfigError, match="no node"):
        size_for(asked, nodes)
