"""A run owns its minimum size, and borrows the rest. test_demand.py has the estimate on which these decisions rest."""

from __future__ import annotations

import random
from typing import Any

import pytest

from raylaunch._internal.core.coordinator.state import Phase
from raylaunch._internal.core.protocol import commands as c
from raylaunch._internal.core.protocol import events as e
from raylaunch._internal.options import RunSpec
from tests.helpers.scenario import Scenario
from tests.helpers.specs import make_spec
from tests.simulator.shared_cluster import SharedCluster
from tests.unit.core.coordinator.test_replacements import notices, pending, reserved_nodes, restart, training

IN_MEMORY = e.StateReport(snapshot=5)


def elastic(nodes: str, *, asks: bool = True, saved: e.StateReport | None = None, **spec: Any) -> Scenario:
    """Return a run with a minimum of one rank, which has grown to one rank on each node."""
    scenario = training((1, len(nodes)), nodes, asks=asks, **spec)
    scenario.send(e.FirstStep, 1)
    scenario.send(e.StepReached, 5, 1, answers_notices=asks, saved=saved)
    scenario.wait_for_spares()
    scenario.get_ready(*[command.worker for command in scenario.all(c.ImportEarly)])
    return scenario


def request(scenario: Scenario, nodes: str) -> None:
    """Let another job wait for the run's bundles on these nodes."""
    groups = tuple(group for (group, _), node in scenario.where.items() if node in nodes)
    scenario.send(e.OthersWaiting, True, (e.WaitingRequest(name="their-job", needed_groups=groups),))


def test_a_run_gives_back_after_a_minute_and_grows_again():
    scenario = elastic("abc")
    request(scenario, "c")
    scenario.wait(59)
    assert not notices(scenario)
    scenario.wait(2)
    assert reserved_nodes(scenario) == "abc", "the ranks haven't saved yet"
    assert restart(scenario) == reserved_nodes(scenario) == "ab"
    assert "their-job" in scenario.logged()

    scenario.send(e.OthersWaiting, False)
    assert not pending(scenario), "the other job gets the resources first"
    scenario.wait(11)
    assert pending(scenario)


@pytest.mark.parametrize("options", [{"asks": False}, {"grow": False}, {"timeouts": {"min_generation_age": 3600}}])
def test_runs_that_keep_their_size(options):
    scenario = elastic("ab", **options)
    request(scenario, "b")
    scenario.wait(1800)
    assert not notices(scenario)
    assert reserved_nodes(scenario) == "ab"


@pytest.mark.parametrize(("pause", "expected"), [(3, ["exit"]), (30, [])])
def test_a_request_that_is_renewed_at_once_continues_its_wait(pause, expected):
    scenario = elastic("ab")
    request(scenario, "b")
    scenario.wait(58)
    scenario.send(e.OthersWaiting, False)
    scenario.wait(pause)
    assert not notices(scenario)
    request(scenario, "b")
    assert notices(scenario) == expected


def test_a_run_keeps_its_bundles_if_the_request_is_placed_while_the_ranks_save():
    scenario = elastic("ab")
    request(scenario, "b")
    scenario.wait(61)
    scenario.send(e.OthersWaiting, False)
    scenario.wait(20)
    assert restart(scenario) == "ab"


def test_a_run_shrinks_to_a_listed_size():
    scenario = elastic("abcd", world_sizes=(1, 2, 4))
    request(scenario, "d")
    scenario.wait(61)
    assert len(restart(scenario)) == 2


def test_a_run_shrinks_further_from_a_size_that_its_program_does_not_support():
    scenario = elastic("abcd")
    request(scenario, "d")
    scenario.wait(61)
    assert restart(scenario) == "abc"
    scenario.fail(0)
    scenario.start()
    scenario.wait(10)
    scenario.join()
    assert (scenario.phase, len(scenario.ranks())) == (Phase.RUNNING, 2)


@pytest.mark.parametrize(("path", "checkpoint", "remaining"), [("", -1, "abd"), ("/a", 6, "ab"), ("/a", 2, "abd")])
def test_a_snapshot_keeps_its_mirrors_unless_a_checkpoint_has_the_last_step(path, checkpoint, remaining):
    scenario = elastic("abcd", saved=IN_MEMORY)
    scenario.send(e.StateUsed, 1, e.StateAction.BEGAN, path)
    request(scenario, "cd")
    scenario.wait(61)
    scenario.send(e.StepReached, 6, 1, answers_notices=True, saved=e.StateReport(snapshot=6, checkpoint=checkpoint))
    assert restart(scenario) == remaining


def test_a_run_stays_if_its_next_size_cannot_hold_the_snapshot():
    scenario = elastic("abcd", saved=IN_MEMORY, world_sizes=(1, 4))
    request(scenario, "d")
    scenario.wait(600)
    assert not notices(scenario)
    assert "path" in scenario.logged()


@pytest.mark.parametrize(("checkpoint", "remaining"), [(-1, True), (5, False)])
def test_a_waiting_run_does_not_risk_its_only_copy_for_a_queued_run(checkpoint, remaining):
    scenario = Scenario(2).run("a", "b")
    scenario.send(e.StepReached, 5, 1, saved=e.StateReport(snapshot=5, checkpoint=checkpoint))
    scenario.send(e.NodeLost, "b")
    scenario.send(e.OthersWaiting, True, (e.WaitingRequest(name="run queued", needs_all=True),))
    scenario.wait(70)
    assert bool(reserved_nodes(scenario)) == remaining


def test_growth_avoids_only_the_nodes_for_which_others_wait():
    scenario = training((1, 2), "a")
    scenario.send(e.OthersWaiting, False, nodes=("b",))
    assert [request.avoid_nodes for request in scenario.new(c.RequestBundles)] == [("b",)]


# -- several runs ----------------------------------------------------------------------------------------------------


def start_in_turn(cluster: SharedCluster, *sizes: int | tuple[int, int], **options: Any) -> None:
    for size in sizes:
        cluster.start(make_spec(run_id=f"run{len(cluster.runs)}", num_workers=size, **options))
        cluster.wait(30)


def test_the_older_of_two_runs_that_block_each_other_trains():
    cluster = SharedCluster([2, 2], random.Random(0))
    start_in_turn(cluster, 2, 2, placement_strategy="SPREAD")
    cluster.lose("node1")
    cluster.wait(16)
    assert [run.size for run in cluster.runs] == [2, 0]


def test_only_one_of_two_elastic_runs_gives_back():
    cluster = SharedCluster([4], random.Random(0))
    start_in_turn(cluster, (1, 2), (1, 2), 1)
    cluster.wait(300)
    assert [(run.size, run.coordinator.generation.number) for run in cluster.runs] == [(1, 2), (2, 1), (1, 1)]


@pytest.mark.parametrize("wanted", [1, 4])
def test_a_run_gives_back_after_it_has_lost_the_node_of_its_minimum(wanted):
    cluster = SharedCluster([4, 4, 4], random.Random(0))
    start_in_turn(cluster, (4, 12))
    cluster.lose("node0")
    start_in_turn(cluster, wanted)
    cluster.wait(70)
    assert [run.size for run in cluster.runs] == [8 - wanted, wanted]


def draw_spec(rng: random.Random, run_id: str) -> RunSpec:
    per_node = rng.choice([None, None, None, 1, 2])
    minimum = rng.randint(1, 4) * (per_node or 1)
    maximum = minimum + rng.choice([0, 1, 2, 6]) * (per_node or 1)
    options = {"workers_per_node": per_node} if per_node else {"placement_strategy": rng.choice(["PACK", "SPREAD"])}
    if rng.random() < 0.2:
        options["world_sizes"] = tuple(sorted({minimum, maximum}))
    return make_spec(run_id=run_id, num_workers=(minimum, maximum), grow=rng.random() < 0.9, **options)


def would_fit(spec: RunSpec, cpus: list[int]) -> bool:
    bundles = (
        sum(count >= spec.bounds.unit for count in cpus) if spec.placement_strategy == "STRICT_SPREAD" else sum(cpus)
    )
    return bundles >= spec.bounds.min_units


def check_shared_cluster(seed: int) -> None:
    rng = random.Random(seed)
    cluster = SharedCluster([rng.randint(1, 4) for _ in range(rng.randint(3, 5))], rng)
    for index in range(rng.randint(2, 3)):
        cluster.start(draw_spec(rng, f"run{index}"), answers_notices=rng.random() < 0.8)
        cluster.wait(rng.choice([0, 10, 64, 100]))
    for name in rng.sample(sorted(cluster.nodes), rng.randint(0, 2)):
        cluster.wait(rng.choice([0, 6, 62]))
        cluster.lose(name)

    cluster.wait(100)
    if any(would_fit(run.spec, list(cluster.cpus.values())) for run in cluster.runs):
        assert any(run.size for run in cluster.runs), f"seed {seed}: no run trains"

    cluster.wait(800)  # A waiting run renews its request once, after up to 540 s.
    generations = [run.coordinator.generation.number for run in cluster.runs]
    cluster.wait(200)
    assert [run.coordinator.generation.number for run in cluster.runs] == generations, f"seed {seed}: the sizes change"


@pytest.mark.parametrize("seeds", [range(20), pytest.param(range(20, 200), marks=pytest.mark.nightly)])
def test_some_run_trains_whenever_one_would_fit_and_the_sizes_settle(seeds):
    for seed in seeds:
        check_shared_cluster(seed)
