"""`topology_label` on a cluster with labels. The order itself is tested in test_ranks.py."""

from __future__ import annotations

import pytest

import raylaunch
from raylaunch import ConfigError
from tests.helpers.harness import light_forks
from tests.integration.programs.steps import wait_for_file

pytestmark = pytest.mark.nightly


def test_the_nodes_of_a_rack_have_neighboring_ranks(raylaunch_cluster_factory, gate):
    cluster = raylaunch_cluster_factory(nodes=1, cpus=1)
    with pytest.raises(ConfigError, match="topology_label='rack'"):
        raylaunch.run(print, topology_label="rack")
    racks = {cluster.add_node(labels={"rack": rack}).node_id: rack for rack in "aba"}

    run = cluster.start_run(
        wait_for_file,
        args=(gate("enough"),),
        num_workers=3,
        label_selector={"rack": "in(a,b)"},
        topology_label="rack",
        spares=0,
        **light_forks(),
    )
    members = run.running()._details.members
    gate("enough").touch()
    run.result()

    assert "".join(racks[members[rank].node] for rank in range(3)) in ("aab", "baa")
