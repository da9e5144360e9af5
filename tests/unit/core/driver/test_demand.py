"""The estimate of what other jobs' requests need from a run. Each letter is a node."""

from __future__ import annotations

import pytest

from raylaunch._internal.core.driver.demand import Request, Reservation, Shape, assess, changed, fits
from raylaunch._internal.core.protocol.events import OthersWaiting
from tests.helpers.specs import make_spec

WORKER = {"CPU": 1, "GPU": 1}
TOTAL = {node: {"CPU": 16, "GPU": 4} for node in "abc"}


def gpus(per_bundle: int, *, count: int = 1, on: str = "abc") -> Shape:
    return Shape(resources={"CPU": 1, "GPU": per_bundle}, count=count, nodes=frozenset(on))


def job(*shapes: Shape, strategy: str = "PACK") -> Request:
    return Request(name="theirs", shapes=shapes, strategy=strategy)


def estimate(
    *requests: Request, ours: str, theirs: str = "", usable: str = "abc", use_gpu: bool = True, unused: str = ""
) -> OthersWaiting:
    """Assess the requests for a run with one bundle for each letter in `ours`. The first bundle is its minimum."""
    spec = make_spec(run_id="ours", num_workers=(1, 12), use_gpu=use_gpu)
    reservations = [Reservation(node=node, resources=WORKER) for node in theirs]
    for index, node in enumerate(ours):
        reservations.append(Reservation(node=node, resources=spec.bundle_resources, run="ours", growth_group=index))
    free = changed(TOTAL, taken=reservations)
    return assess(
        spec,
        requests,
        reservations=reservations,
        total=TOTAL,
        free=free,
        capacities=dict.fromkeys(usable, 4),
        used_groups=[index for index, node in enumerate(ours) if node not in unused],
    )


@pytest.mark.parametrize(
    ("requests", "ours", "theirs", "released"),
    [
        pytest.param([job(gpus(1))], "aaaabbbb", "cccc", "b", id="one GPU"),
        pytest.param([job(gpus(1, count=3))], "aaaabbbb", "cc", "b", id="free GPUs count"),
        pytest.param([job(gpus(4))], "aaaabbbbcc", "", "cc", id="the node that is partly free"),
        pytest.param([job(gpus(4))], "aaabbbbcc", "c", "bbbb", id="the only node that can become free"),
        pytest.param([job(gpus(1, on="a"))], "aaaabbbb", "", "a", id="labels"),
        pytest.param([job(gpus(1, count=2), strategy="STRICT_SPREAD")], "aaaabbbb", "cccc", "ab", id="spread"),
        pytest.param([job(gpus(1, count=3), strategy="STRICT_PACK")], "aaabbbb", "cc", "aa", id="packed"),
        pytest.param([job(gpus(1))] * 3, "aaaa", "bbbbcccc", "aaa", id="several requests"),
        pytest.param([job(gpus(4, count=2))], "aaaabbbb", "c", "", id="it needs the minimum"),
        pytest.param([job(gpus(1))], "aaaabbbb", "", "", id="it fits already"),
    ],
)
def test_the_run_releases_no_more_than_is_needed(requests, ours, theirs, released):
    others = estimate(*requests, ours=ours, theirs=theirs)
    assert sorted(ours[group] for request in others.requests for group in request.needed_groups) == list(released)


@pytest.mark.parametrize(
    ("wanted", "released"),
    [pytest.param(gpus(1), "c", id="they suffice"), pytest.param(gpus(4, count=2), "cc", id="nothing suffices")],
)
def test_unused_bundles_go_back_first(wanted, released):
    ours = "aaaabbbbcc"
    [request] = estimate(job(wanted), ours=ours, theirs="cc", unused="c").requests
    assert "".join(ours[group] for group in request.needed_groups) == released


def test_a_request_that_cannot_use_the_runs_resources_has_no_effect():
    nothing = OthersWaiting(waiting=False)
    trial_driver = Shape(resources={"CPU": 1}, count=1, nodes=frozenset("abc"))
    assert estimate(job(trial_driver, gpus(1, on="c")), ours="aa", theirs="cccc", usable="ab") == nothing
    assert estimate(job(gpus(4)), ours="aa", theirs="abc", use_gpu=False) == nothing
    assert estimate(job(gpus(4, count=3)), ours="aa") == nothing, "it needs the run's minimum"


def test_growth_gives_way_on_the_nodes_that_a_request_could_use():
    assert estimate(job(gpus(4, count=2)), ours="a", theirs="c").waiting
    others = estimate(job(gpus(1, on="c")), ours="a", theirs="cccc")
    assert (others.waiting, others.nodes) == (False, ("c",))


@pytest.mark.parametrize(
    ("bundles", "nodes", "expected"),
    [([3, 3], [4, 4], True), ([3, 3], [4, 2], False), ([5, 5, 6], [10, 6], True), ([1] * 100, [50, 49], False)],
)
def test_a_bundle_cannot_span_nodes(bundles, nodes, expected):
    free = {node: {"CPU": cpus} for node, cpus in zip("ab", nodes, strict=True)}
    shapes = [Shape(resources={"CPU": cpus}, count=1, nodes=frozenset(free)) for cpus in bundles]
    assert fits(job(*shapes), free) == expected


def waiting_runs(*runs: tuple[str, str, int], nodes: str, for_damaged: str = "abc") -> dict[str, OthersWaiting]:
    """Return each run's estimate. The runs are in Ray's order, each with its id, its nodes and its missing nodes.

    A neighbor trains on the node c.
    """
    whole_node = {"CPU": 1, "GPU": 4}
    total = {node: TOTAL[node] for node in nodes}
    reservations = [Reservation(node=node, resources=whole_node, run=run) for run, held, _ in runs for node in held]
    reservations += [Reservation(node=node, resources=whole_node) for node in nodes if node == "c"]
    requests = [
        Request(
            name=run,
            run=run,
            shapes=(gpus(4, count=count, on=for_damaged if held else nodes),),
            is_rescheduling=bool(held),
        )
        for run, held, count in runs
    ]
    facts = {"reservations": reservations, "total": total, "free": changed(total, taken=reservations)}
    return {
        run: assess(make_spec(run_id=run, use_gpu=True), requests, capacities={}, used_groups=[], **facts)
        for run, _, _ in runs
    }


@pytest.mark.parametrize(("nodes", "fits_later"), [("ac", True), ("a", False)])
def test_a_damaged_run_learns_whether_it_could_train_again_and_who_came_later(nodes, fits_later):
    others = waiting_runs(("early", "", 1), ("damaged", "a", 1), ("late", "", 1), nodes=nodes)["damaged"]
    assert {request.name: request.is_younger for request in others.requests} == {"early": False, "late": True}
    assert (others.fits_later, others.stalls_others) == (fits_later, False)


@pytest.mark.parametrize(("usable", "stalls"), [("ac", True), ("abc", False)])
def test_a_damaged_run_stalls_another_run_only_if_it_has_no_use_for_the_free_node(usable, stalls):
    estimates = waiting_runs(("damaged", "a", 2), ("late", "", 1), nodes="abc", for_damaged=usable)
    assert estimates["damaged"].stalls_others == stalls


@pytest.mark.parametrize("position", range(3))
def test_a_queued_run_does_not_hide_that_two_damaged_runs_block_each_other(position):
    runs = [("older", "a", 1), ("younger", "b", 1)]
    runs.insert(position, ("queued", "", 1))
    estimates = waiting_runs(*runs, nodes="abc")
    releasing = [run for run, others in estimates.items() if any(each.holds_workers for each in others.requests)]
    assert releasing == ["younger"]
