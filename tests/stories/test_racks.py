"""`topology_label` on a cluster with labels. The order itself is tested in tests/coordinator/test_ranks.py."""

from __future__ import annotations

import pytest
from steps import step_until

import raylaunch
from raylaunch import ConfigError

pytestmark = pytest.mark.slow


def test_a_rack_has_neighbouring_ranks_also_after_a_recovery(changing_nodes, start, gate):
    def add_node(rack: str) -> None:
        racks[changing_nodes.add_node(cpus=1, labels={"rack": rack}).node_id] = rack

    def ranks(generation: int) -> list[str]:
        return [member.node for _, member in sorted(run.running(generation).members.items())]

    with pytest.raises(ConfigError, match="topology_label='rack'"):
        raylaunch.run(print, topology_label="rack")
    racks: dict[str, str] = {}
    for rack in "abab":
        add_node(rack)
    options = {"label_selector": {"rack": "in(a,b)"}, "topology_label": "rack", "isolation": "process"}
    run = start(step_until, args=(gate("open"),), num_workers=4, **options)
    first = ranks(1)
    assert "".join(map(racks.get, first)) in ("aabb", "bbaa")

    add_node(racks[first[0]])  # it replaces the last rank, which is in the other rack
    changing_nodes.kill_node(next(node for node in changing_nodes.nodes if node.node_id == first[3]))
    assert ranks(2) == [first[0], first[1], list(racks)[-1], first[2]]
    gate("open").touch()
    run.result()
