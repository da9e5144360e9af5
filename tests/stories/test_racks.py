"""`topology_label` on a cluster with labels. The order itself is tested in tests/core/coordinator/test_ranks.py."""

from __future__ import annotations

import pytest
import ray

import raylaunch
from raylaunch import ConfigError


def rack_of_this_node() -> str:
    return ray.get_runtime_context().get_node_labels()["rack"]


def test_the_nodes_of_a_rack_have_neighbouring_ranks(raylaunch_cluster_factory):
    cluster = raylaunch_cluster_factory(nodes=1, cpus=1)
    with pytest.raises(ConfigError, match="topology_label='rack'"):
        raylaunch.run(print, topology_label="rack")
    for rack in "abab":
        cluster.add_node(labels={"rack": rack})

    racks = raylaunch.run(
        rack_of_this_node,
        num_workers=4,
        label_selector={"rack": "in(a,b)"},
        topology_label="rack",
        spares=0,
        backend=None,
        preload=(),
    )

    assert "".join(racks) in ("aabb", "bbaa")
