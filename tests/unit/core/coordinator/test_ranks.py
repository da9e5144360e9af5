"""Which slot gets which rank, from one generation to the next."""

from __future__ import annotations

import pytest

from raylaunch._internal.core.coordinator.cluster_state import ClusterState
from raylaunch._internal.core.coordinator.ranks import RankOrder
from raylaunch._internal.core.protocol import commands as c
from raylaunch._internal.core.protocol import events as e
from raylaunch._internal.core.system.env import node_sort_name
from tests.helpers.scenario import Scenario


def assign(order, bundles, nodes):
    assigned = order.order(bundles, nodes)
    order.commit()
    return assigned


@pytest.mark.parametrize(
    "generations",
    [
        pytest.param("aabbcc aaddcc", id="a replacement"),
        pytest.param("aabb ccbb", id="of rank 0"),
        pytest.param("abbcd feecg", id="several, matched by size"),
        pytest.param("aabb cdbb", id="two small nodes for a large one"),
        pytest.param("abcc ddcc", id="a large node for two small ones"),
        pytest.param("abc dbc dac", id="a node returns in another place"),
        pytest.param("abc dbc dc dcef", id="other sizes keep the order"),
        pytest.param("abcd ad aefd", id="a smaller generation in between"),
        pytest.param("abc bc bcd", id="growth doesn't move rank 0"),
        pytest.param("abc bbc", id="a survivor takes over the bundle"),
    ],
)
def test_nodes_keep_their_ranks(generations: str):
    """Each word is a generation, and each letter the node of a rank. Bundles are placed in alphabetical order."""
    cluster, order = ClusterState(slots_per_bundle=1), RankOrder()
    for expected in generations.split():
        group = cluster.add_group(len(expected), minimum=True)
        for bundle, node in zip(group.bundles, sorted(expected), strict=True):
            cluster.place(bundle, node)
        assigned = assign(order, group.bundles, cluster.nodes)
        assert "".join(bundle.node for bundles in assigned for bundle in bundles) == expected


@pytest.mark.parametrize(
    "generations",
    [
        pytest.param("a1 a3 b2 b4", id="the first generation"),
        pytest.param("a1 a2 b3 b4, a1 a6 b3 b5", id="replacements in the same racks keep all ranks"),
        pytest.param("a1 a2 b3 b4 c5, a1 b3 b4 c6 c5", id="a replacement in another rack"),
        pytest.param("a1 a2 b3 b4, a1 b5 b3 b4", id="or at the border of its own"),
        pytest.param("a1 a2 a3 b4, a1 a3 c5 b4", id="a new rack splits no other"),
        pytest.param("a1 a2 b3, a2 b4 b3", id="rank 0 is replaced in another rack"),
        pytest.param("a1 b2, a1 a4 b2 c3", id="growth"),
        pytest.param("a1 a2 b3 b4, a1 b4, a1 a6 b5 b4", id="growth back to the largest size"),
        pytest.param("a1 a2 b3, a2 b3, a2 a4 b3", id="growth doesn't move rank 0"),
        pytest.param("a1 a3 2 4", id="nodes without the label"),
    ],
)
def test_the_nodes_of_a_rack_have_neighboring_ranks(generations: str):
    """Each node is named after its rack, and numbered in the order of first use."""
    cluster, order = ClusterState(slots_per_bundle=1), RankOrder()
    for expected in map(str.split, generations.split(",")):
        order.record_domains({node: node[:-1] for node in expected})
        group = cluster.add_group(len(expected), minimum=True)
        for bundle, node in zip(group.bundles, sorted(expected, key=lambda node: node[-1]), strict=True):
            cluster.place(bundle, node)
        assert [bundle.node for (bundle,) in assign(order, group.bundles, cluster.nodes)] == expected


def test_a_late_node_gets_the_rank_that_it_has_requested():
    cluster, order = ClusterState(slots_per_bundle=1), RankOrder()
    for arrivals in ("20", "201"):
        group = cluster.add_group(len(arrivals), minimum=True)
        for bundle, node in zip(group.bundles, arrivals, strict=True):
            cluster.place(bundle, node)
            cluster.nodes[node].requested_rank = int(node)
        assert [bundle.node for (bundle,) in assign(order, group.bundles, cluster.nodes)] == sorted(arrivals)


def ordered_hosts(order: RankOrder, cluster: ClusterState, arrivals: str) -> str:
    """Form a generation on nodes that are named after their hosts, and return the hosts in the order of their ranks."""
    group = cluster.add_group(len(arrivals.split()), minimum=True)
    for bundle, host in zip(group.bundles, arrivals.split(), strict=True):
        cluster.place(bundle, host)
        order.sort_names.setdefault(host, node_sort_name({}, hostname=host))
    return " ".join(bundle.node for (bundle,) in assign(order, group.bundles, cluster.nodes))


@pytest.mark.parametrize("expected", ["h1 h2 h9 h10", "r2n10 r10n2 r10n10", "10.0.0.9 10.0.0.10 gpu gpu07 gpu8"])
def test_a_new_run_sorts_its_nodes_by_name(expected: str):
    arrivals = " ".join(reversed(expected.split()))
    assert ordered_hosts(RankOrder(), ClusterState(slots_per_bundle=1), arrivals) == expected


def test_survivors_and_racks_take_precedence_over_names():
    cluster, order = ClusterState(slots_per_bundle=1), RankOrder()
    assert ordered_hosts(order, cluster, "h6 h5") == "h5 h6"
    assert ordered_hosts(order, cluster, "h5 h1") == "h5 h1"
    assert ordered_hosts(order, cluster, "h3 h2 h1 h5") == "h5 h1 h2 h3"

    cluster, order = ClusterState(slots_per_bundle=1), RankOrder()
    order.record_domains({"h1": "odd", "h2": "even", "h3": "odd", "h4": "even"})
    assert ordered_hosts(order, cluster, "h4 h3 h2 h1") == "h1 h3 h2 h4"


@pytest.mark.parametrize("steps", ["h3,h1,h2", "h2,h1 h4,h3", "h8 h9 h10"])
def test_slurms_order_takes_precedence_over_names(steps: str):
    """Each word lists the nodes of one `srun`."""
    order = RankOrder()
    for step in steps.split():
        for index, host in enumerate(step.split(",")):
            environ = {"SLURM_STEP_NODELIST": step, "SLURM_NODEID": str(index)}
            order.sort_names[host] = node_sort_name(environ, hostname=host)
    expected = steps.replace(",", " ")
    assert ordered_hosts(order, ClusterState(slots_per_bundle=1), " ".join(sorted(expected.split()))) == expected


def test_the_predicted_ranks_follow_the_names_too():
    scenario = Scenario(3)
    scenario.send(e.NodesFound, domains={}, names={"a": "h10", "b": "h9/ff", "c": "h9/00"})
    scenario.place(1, "a", "b", "c")
    assert labels(scenario) == [(False, 2, 3), (False, 0, 3), (False, 1, 3)]
    scenario.start()
    assert [scenario.rank(rank) for rank in range(3)] == [2, 3, 1]


def test_a_new_bundle_takes_the_rank_of_a_released_one_on_its_node():
    cluster, order = ClusterState(slots_per_bundle=1), RankOrder()
    first, released, last, new = bundles = cluster.add_group(4, minimum=True).bundles
    for bundle in bundles:
        cluster.place(bundle, "a")
    assign(order, [first, released, last], cluster.nodes)
    assert assign(order, [first, last, new], cluster.nodes) == [[first, new, last]]


def labels(scenario: Scenario) -> list[tuple[bool, int | None, int]]:
    found = [(start.spare, start.rank, start.world_size) for start in scenario.new(c.StartWorker)]
    scenario.mark()
    return found


def test_workers_are_started_with_the_rank_that_they_will_get():
    scenario = Scenario(3)
    scenario.place(1, "a", "b", "a")
    assert labels(scenario) == [(False, 0, 3), (False, 2, 3), (False, 1, 3)]
    scenario.start()
    assert [scenario.rank(rank) for rank in range(3)] == [1, 3, 2]
    scenario.join()
    scenario.wait_for_spares()
    assert sorted(labels(scenario)) == [(True, 0, 3), (True, 1, 3), (True, 2, 3)]
    scenario.send(e.NodeLost, "b")
    scenario.wait(1)
    assert labels(scenario) == [(False, None, 0)]  # Ray hasn't placed the bundle again


def test_an_elastic_run_predicts_ranks_after_its_first_generation():
    scenario = Scenario((2, 4), spares=0)
    scenario.place(1, "a", "b")
    assert labels(scenario) == [(False, None, 0)] * 2
    scenario.start()
    scenario.wait(3)
    scenario.join()
    scenario.fail(0)
    assert labels(scenario) == [(False, 0, 2), (False, 1, 2)]


def test_ranks_follow_the_gpus_that_ray_gave_their_actors():
    scenario = Scenario(2, workers_per_node=2, use_gpu=True, spares=0)
    scenario.place(1, "a")

    def start(gpus: dict[int, str]) -> None:
        for worker, gpu in gpus.items():
            scenario.send(e.WorkerStarted, worker, "a", "host", 1000 + worker, 7, {}, ("9", "10"), (gpu,))
        scenario.get_ready(*gpus)

    start({1: "10", 2: "9"})
    assert [(scenario.rank(rank), scenario.assignment(rank).own_devices) for rank in range(2)] == [(2, (0,)), (1, (1,))]
    scenario.join()
    scenario.fail(0)
    start({3: "9", 4: "10"})
    for rank, worker in enumerate((3, 4)):
        assert scenario.rank(rank) == worker
        assert {process.pid for process in scenario.assignment(rank).predecessors} == {1001, 1002}


@pytest.mark.parametrize("mask", [("GPU-f1", "GPU-0a", "GPU-9c", "GPU-3e"), ("3", "0", "2", "1")])
@pytest.mark.parametrize("unit", [1, 4])
def test_local_ranks_follow_the_order_of_the_nodes_mask(mask: tuple[str, ...], unit: int):
    scenario = Scenario(4, workers_per_node=unit if unit > 1 else None, use_gpu=True)
    scenario.place(1, *"a" * (4 // unit))
    for worker, gpu in enumerate(sorted(mask), 1):
        devices = tuple(sorted(mask)) if unit > 1 else (gpu,)
        scenario.send(e.WorkerStarted, worker, "a", "host", 1000 + worker, 7, {}, devices, (), mask)
    scenario.get_ready(1, 2, 3, 4)
    for rank in range(4):
        assert (scenario.assignment(rank).devices, scenario.assignment(rank).own_devices) == (mask, (rank,))
