"""On which nodes a group may be: the user's condition combined with the coordinator's."""

from __future__ import annotations

import asyncio
import contextlib
from types import SimpleNamespace

import pytest
import ray
from ray.util.placement_group import placement_group_table

from raylaunch._internal.core.driver import placement
from raylaunch._internal.core.driver.executor import Executor
from raylaunch._internal.core.driver.placement import _cluster_growth, node_condition, survey
from raylaunch._internal.core.protocol.commands import RequestBundles, StartWorker
from raylaunch._internal.core.protocol.events import Growth
from raylaunch._internal.core.system.background import Background
from raylaunch._internal.failures.errors import ConfigError
from raylaunch._internal.options.node_names import matching_exclusion
from raylaunch._internal.options.resources import count_fitting
from raylaunch._internal.private_apis import ray_private
from tests.helpers.specs import make_spec


@pytest.mark.parametrize(
    ("own", "only", "avoid", "condition"),
    [
        (None, (), (), None),
        (None, ("a", "b"), (), "in(a,b)"),
        (None, (), ("a",), "!in(a)"),
        (None, ("a",), ("b",), "in(a)"),
        ("in(a,b,c)", (), (), "in(a,b,c)"),
        ("in(a,b,c)", (), ("a",), "in(b,c)"),
        ("in(a,b,c)", ("b", "d"), (), "in(b)"),
        ("in(a)", (), ("a",), "in(a)"),  # no other node is left: only the user's condition
        ("a", (), ("b",), "in(a)"),
        ("!in(a)", (), ("b",), "!in(a,b)"),
        ("!a", (), ("a", "b"), "!in(a,b)"),
        ("!a", ("b",), (), "in(b)"),
        ("!a", (), (), "!a"),
        ("in(a, b)", (), ("b",), "in(a)"),
    ],
)
def test_the_nodes_of_a_group(own, only, avoid, condition):
    assert node_condition(own, only, avoid) == condition


@pytest.mark.parametrize(
    ("name", "excluded"),
    [
        ("3f2a90c1d4", True),
        ("3F2A90C1", True),
        ("3f2a90c", False),  # too short
        ("10.0.0.7", True),
        ("10.0.0.70", False),
        ("10", False),
        ("gpu-12", True),
        ("GPU-12.cluster.example", True),
        ("gpu-12.other.example", False),
        ("gpu-1", False),
        ("gpu-12/3f2a90c1", True),
        ("gpu-12/00000000", False),
    ],
)
def test_the_names_of_a_node(name, excluded):
    assert bool(matching_exclusion([name], "3f2a90c1d4e5", "10.0.0.7", "gpu-12.cluster.example")) == excluded


def test_a_name_has_the_id_only_if_nodes_share_the_host():
    hosts = {"a": "gpu-1", "b": "gpu-2", "c": "gpu-2"}
    nodes = [{"NodeID": node, "NodeManagerHostname": host} for node, host in hosts.items()]
    assert [placement.node_names(nodes)[node] for node in "abc"] == ["gpu-1", "gpu-2/b", "gpu-2/c"]


def test_a_full_name_means_a_short_hostname_too():
    assert matching_exclusion(["x", "gpu-12.cluster.example"], "3f2a90c1d4e5", "10.0.0.7", "gpu-12")


@pytest.mark.parametrize(
    ("wanted", "there", "bundles"),
    [({"CPU": 0.1}, {"CPU": 1.0}, 10), ({"CPU": 2, "GPU": 1}, {"CPU": 8, "GPU": 3}, 3), ({"GPU": 1}, {"CPU": 8}, 0)],
)
def test_how_many_bundles_an_empty_node_holds(wanted, there, bundles):
    assert count_fitting(wanted, there) == bundles


@pytest.mark.parametrize(("workers", "enough"), [(4, True), (5, False)])
def test_only_nodes_with_the_selected_labels_count_as_capacity(monkeypatch, workers, enough):
    node = {"Alive": True, "NodeManagerAddress": "10.0.0.7", "NodeManagerHostname": "gpu", "Resources": {"CPU": 4.0}}
    nodes = [{**node, "NodeID": model, "Labels": {"model": model}} for model in ("a", "b")]
    answers = {ray.nodes: nodes, placement_group_table: {}, ray_private.draining_nodes: {}}
    monkeypatch.setattr(placement, "ask_ray", answers.get)
    monkeypatch.setattr(placement, "_cluster_growth", lambda _: Growth.BY_HAND)  # it would start Ray
    assert survey(make_spec(num_workers=workers, label_selector={"model": "a"})).enough == enough


@pytest.mark.parametrize(
    ("options", "needed"),
    [
        ({"num_workers": 2}, ""),
        ({"num_workers": 5}, "a"),
        ({"num_workers": 7}, "abc"),
        ({"num_workers": 9}, ""),  # it can't start, and must not keep nodes from an autoscaler
        ({"num_workers": (2, 100)}, "abc"),
        ({"num_workers": (2, 100), "grow": False}, ""),
        ({"num_workers": (2, 100), "spares": 0}, ""),
        ({"num_workers": (2, 100), "placement_strategy": "STRICT_PACK"}, ""),
        ({"num_workers": 3, "workers_per_node": 1}, "abc"),
        ({"num_workers": 1, "label_selector": {"name": "b"}}, "b"),
        ({"num_workers": (1, 9), "label_selector": {"name": "!b", "other": "!x"}}, "ac"),
        ({"num_workers": (1, 9), "label_selector": {"name": "in(b, c)"}}, "bc"),
        ({"num_workers": (1, 9), "label_selector": {"name": "!in(b,c)"}}, "a"),
    ],
)
def test_the_nodes_that_a_run_needs(options, needed):
    sizes = {"head": 0, "a": 4, "b": 2, "c": 2}
    nodes = [{"NodeID": name, "Resources": {"CPU": cpus}, "Labels": {"name": name}} for name, cpus in sizes.items()]
    assert placement.needed_nodes(make_spec(**options), nodes) == set(needed)


@pytest.mark.parametrize(
    ("gpus", "labels", "growth", "refused"),
    [
        pytest.param(8, {"rack": "1"}, Growth.NONE, False, id="one node has it"),
        pytest.param(8, {"racks": "1"}, Growth.MANAGED, True, id="misspelt"),
        pytest.param(0, {}, Growth.MANAGED, False, id="an autoscaler has yet to add the nodes"),
        pytest.param(0, {}, Growth.NONE, True, id="no node will join"),
    ],
)
def test_a_topology_label_that_no_node_has_is_refused(monkeypatch, gpus, labels, growth, refused):
    nodes = [
        {"NodeID": "head", "Alive": True, "Resources": {"CPU": 8}, "Labels": {}},
        {"NodeID": "dead", "Alive": False, "Resources": {}, "Labels": {"rack": "1"}},
        {"NodeID": "a", "Alive": True, "Resources": {"CPU": 8, "GPU": gpus}, "Labels": labels},
    ]
    monkeypatch.setattr(placement, "ask_ray", lambda _: nodes)
    monkeypatch.setattr(placement, "_cluster_growth", lambda _: growth)
    with pytest.raises(ConfigError, match="topology_label='rack'") if refused else contextlib.nullcontext():
        placement.check_topology_label(make_spec(num_workers=8, use_gpu=True, topology_label="rack"))


def test_a_cluster_with_node_groups_is_managed():
    assert _cluster_growth([{"Labels": {}}, {"Labels": {"ray.io/node-group": "workers"}}]) is Growth.MANAGED


def test_ray_is_asked_once_where_a_group_is(monkeypatch):
    """Not for each of its workers."""
    reads, events, orders = [], [], []

    async def ready() -> None:
        pass

    def table(group):
        reads.append(group)
        return {"bundles_to_node_id": dict.fromkeys(range(4), "a")}

    monkeypatch.setattr(placement, "create_group", lambda *_: SimpleNamespace(ready=ready))
    monkeypatch.setattr(placement, "ask_ray", lambda _, group: table(group))
    executor = object.__new__(Executor)
    executor._spec, executor._post = make_spec(), events.append
    executor._background, executor._groups, executor._bundle_nodes, executor._worker_nodes = Background(), {}, {}, {}
    executor._previously_used_nodes, executor._prestarted_nodes, executor._claimed = set(), set(), None
    executor.hooks = ()
    executor._worker_groups = {}
    executor._nodes = SimpleNamespace(send=lambda *order, **_: orders.append(order), names={"a": "a"}, name_of=str)

    async def main() -> None:
        executor.carry_out([RequestBundles(group=1, bundles=4, minimum=True)])
        await executor._background.finish(60)
        executor.carry_out([StartWorker(worker=worker, group=1, bundle=worker, node="a") for worker in range(4)])
        await executor._background.finish(60)

    asyncio.run(main())
    assert [event.nodes for event in events[1:]] == [("a",) * 4]
    assert len(orders) == len(reads) == 1
