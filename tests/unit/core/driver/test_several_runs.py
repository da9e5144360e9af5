"""Several coordinators, each with the driver's real survey, on one simulated cluster."""

from __future__ import annotations

import random
from typing import Any

import pytest

from raylaunch._internal.options.run_spec import RunSpec
from tests.helpers.specs import make_spec
from tests.simulator.shared_cluster import SharedCluster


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
    fitting_runs = [run for run in cluster.runs if would_fit(run.spec, list(cluster.cpus.values()))]
    # The cluster seems to have an autoscaler, so an older run that is too large keeps its workers for a while.
    awaits_nodes = any(run.coordinator.cluster.reserved for run in cluster.runs if run not in fitting_runs)
    if fitting_runs and not awaits_nodes:
        assert any(run.size for run in cluster.runs), f"seed {seed}: no run trains"

    cluster.wait(800)  # A waiting run renews its request once, after up to 540 s.
    if fitting_runs:
        assert any(run.size for run in cluster.runs), f"seed {seed}: no run ever trains"
    generations = [run.coordinator.generation.number for run in cluster.runs]
    cluster.wait(200)
    assert [run.coordinator.generation.number for run in cluster.runs] == generations, f"seed {seed}: the sizes change"


@pytest.mark.slow
@pytest.mark.parametrize("seeds", [range(5), pytest.param(range(5, 200), marks=pytest.mark.nightly)])
def test_some_run_trains_whenever_one_would_fit_and_the_sizes_settle(seeds):
    for seed in seeds:
        check_shared_cluster(seed)
