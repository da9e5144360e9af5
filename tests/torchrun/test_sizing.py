"""How many workers a node gets depends on the cluster's nodes, never on the launcher's machine."""

from __future__ import annotations

import re

import pytest

from raylaunch.errors import ConfigError
from raylaunch.torchrun.plan import Size, SizeRequest, size_for

GPU_NODES = [{"CPU": 16, "GPU": 8}, {"CPU": 16, "GPU": 8}, {"CPU": 16, "GPU": 4}, {"CPU": 4}]
CPU_NODES = [{"CPU": 4}, {"CPU": 2}]


def request(per_node, *, use_gpu=None, min_nodes=1, **resources) -> SizeRequest:
    return SizeRequest(per_node, use_gpu, resources, min_nodes)


@pytest.mark.parametrize(
    ("asked", "nodes", "size"),
    [
        (request("gpu", use_gpu=True), GPU_NODES, Size(8, use_gpu=True)),
        (request("gpu", use_gpu=True, min_nodes=2), GPU_NODES, Size(8, use_gpu=True)),
        (request("gpu", use_gpu=True, min_nodes=3), GPU_NODES, Size(4, use_gpu=True)),
        (request("gpu", use_gpu=True, min_nodes=9), GPU_NODES, Size(4, use_gpu=True)),  # it will wait for more nodes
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
    ],
)
def test_size(asked, nodes, size):
    assert size_for(asked, nodes) == size


def test_too_few_gpus_are_not_used():
    size = size_for(request(16), GPU_NODES)
    assert not size.use_gpu
    assert re.search("16 GPUs.*8", size.note)


@pytest.mark.parametrize(
    ("asked", "nodes"), [(request("gpu", use_gpu=True), CPU_NODES), (request("cpu", CPU=9), CPU_NODES)]
)
def test_nothing_to_count_is_refused(asked, nodes):
    with pytest.raises(ConfigError, match="no node"):
        size_for(asked, nodes)
