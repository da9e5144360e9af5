"""A draining node is replaced during its warning, and a silent node is replaced before Ray declares it dead."""

from __future__ import annotations

from typing import Any

import pytest

from raylaunch._internal.core.coordinator.state import Phase
from raylaunch._internal.core.protocol import commands as c
from raylaunch._internal.core.protocol import events as e
from raylaunch._internal.core.protocol.commands import Outcome
from tests.helpers.scenario import CLOSED, NODE_LOST, Scenario
from tests.unit.core.coordinator.replacements import notices, offer, pending, reserved_nodes, restart, training

FIXED_AND_ELASTIC = pytest.mark.parametrize("num_workers", [2, (1, 2)])


def replace(scenario: Scenario, old: str, new: str) -> str:
    """Drain some nodes while other nodes are idle, and return the nodes of the next generation."""
    for node in old:
        scenario.send(e.NodeDraining, node, "spot", 30.0)
    for node in new:
        offer(scenario, node)
    scenario.wait(8)
    assert "exit" not in notices(scenario)
    scenario.start()
    scenario.start()  # A fixed run starts its missing spares when the replacement is ready.
    return restart(scenario)


@FIXED_AND_ELASTIC
@pytest.mark.parametrize("seconds", [30.0, None])
@pytest.mark.parametrize("grow", [True, False])
def test_the_ranks_save_at_the_notice_and_move_in_one_change(num_workers, seconds, grow):
    scenario = training(num_workers, "ab", grow=grow)
    scenario.send(e.NodeDraining, "a", "spot", seconds)
    assert notices(scenario) == ["save"]
    assert [request.avoid_nodes for request in scenario.new(c.RequestBundles)] == [("a",)]
    offer(scenario, "c")
    scenario.wait(10)
    assert notices(scenario) == ["save"]
    scenario.start()
    assert restart(scenario) == "cb"
    assert not pending(scenario)
    assert scenario.succeed().restart_count == 0


@FIXED_AND_ELASTIC
def test_a_program_that_ignores_notices_gets_sigterm_when_the_replacement_is_ready(num_workers):
    scenario = training(num_workers, "ab", asks=False)
    scenario.send(e.NodeDraining, "b", "spot", 30.0)
    offer(scenario, "c")
    scenario.wait(10)
    assert not scenario.new(c.StopWorkers)
    scenario.start()
    assert scenario.new(c.StopWorkers)
    assert restart(scenario) == "ac"


@FIXED_AND_ELASTIC
def test_all_nodes_are_replaced_and_released(num_workers):
    scenario = training(num_workers, "ab")
    scenario.send(e.FirstStep, 1)
    scenario.get_ready(scenario.spare_of(0), scenario.spare_of(1))
    assert replace(scenario, "ab", "cd") == "cd"
    assert "a" in reserved_nodes(scenario)
    scenario.send(e.FirstStep, 2)
    assert reserved_nodes(scenario) == "cd"
    assert not pending(scenario)


@FIXED_AND_ELASTIC
def test_nodes_are_replaced_one_after_another(num_workers):
    scenario = training(num_workers, "ab")
    assert replace(scenario, "a", "c") == "cb"
    assert replace(scenario, "c", "d") == "db"
    assert replace(scenario, "b", "e") == "de"
    assert reserved_nodes(scenario) == "de"


def test_the_run_waits_for_new_workers_in_the_slots_of_ranks_that_have_exited():
    scenario = training((1, 2), "ab", asks=False, spares=0)
    scenario.send(e.NodeDraining, "b", "spot", 30.0)
    offer(scenario, "c")
    scenario.start()
    scenario.fail(0, CLOSED)  # After SIGTERM, a rank may fail instead of returning.
    scenario.lose(scenario.rank(1))
    scenario.wait(scenario.spec.timeouts.last_call + 5)
    scenario.start()
    assert [node for node, *_ in scenario.ranks()] == ["a", "c"]
    assert "shrink" not in scenario.logged()


def test_a_replacement_keeps_a_listed_world_size():
    scenario = training((2, 4), "abcd", world_sizes=(2, 4))
    assert replace(scenario, "d", "e") == "abce"


def test_a_replacement_that_reaches_no_listed_size_is_not_awaited():
    scenario = training((2, 4), "abcd", world_sizes=(2, 4))
    scenario.send(e.NodeDraining, "c", "spot", 30.0)
    scenario.send(e.NodeDraining, "d", "spot", 30.0)
    offer(scenario, "e")
    scenario.wait(3)
    assert notices(scenario)[-1] == "exit"


@pytest.mark.parametrize(
    ("growth", "seconds", "waits_for"),
    [
        (e.Growth.BY_HAND, 30.0, 2),
        (e.Growth.BY_HAND, 120.0, 2),
        (e.Growth.BY_HAND, 3.0, 1.5),
        (e.Growth.MANAGED, 30.0, 2),
        (e.Growth.MANAGED, None, 2),
        (e.Growth.MANAGED, 120.0, 60),
    ],
)
def test_without_an_idle_node_only_an_autoscaler_with_enough_time_is_awaited(growth, seconds, waits_for):
    scenario = training((1, 2), "ab")
    scenario.send(e.ClusterMeasured, nodes=2, enough=True, growth=growth)
    scenario.send(e.NodeDraining, "a", "spot", seconds)
    scenario.wait(waits_for - 0.1)
    assert notices(scenario) == ["save"]
    scenario.wait(0.2)
    assert restart(scenario) == "b"
    assert reserved_nodes(scenario) == "b"
    assert len(pending(scenario)) == 1


def test_a_run_that_gives_way_to_other_jobs_shrinks_immediately():
    scenario = training((1, 2), "ab")
    scenario.send(e.OthersWaiting, True)
    scenario.send(e.NodeDraining, "b", "spot", 30.0)
    assert notices(scenario) == ["exit"]


def test_slow_replacements_get_half_of_the_first_warning():
    scenario = training((1, 3), "abc")
    scenario.send(e.NodeDraining, "c", "spot", 30.0)
    offer(scenario, "d")
    scenario.send(e.NodeDraining, "b", "spot", 30.0, after=10)
    offer(scenario, "e")
    scenario.wait(4.9)
    assert "exit" not in notices(scenario)
    scenario.wait(0.2)
    assert notices(scenario)[-1] == "exit"


def test_a_fixed_run_accepts_a_late_replacement():
    scenario = training(2, "ab")
    scenario.send(e.NodeDraining, "b", "spot", 30.0)
    scenario.wait(25)
    assert notices(scenario) == ["save", "save"]
    offer(scenario, "c")
    scenario.start()
    assert restart(scenario) == "ac"


def test_a_partly_replaced_run_needs_only_the_remaining_node():
    """Ray would wait for two nodes, because it places the lost bundles of a placement group together."""
    scenario = training(3, "abc")
    scenario.send(e.NodeDraining, "b", "spot", 30.0)
    scenario.send(e.NodeDraining, "c", "spot", 30.0)
    offer(scenario, "d")
    scenario.start()
    assert "exit" not in notices(scenario)
    scenario.send(e.NodeLost, "b", after=30)
    scenario.send(e.NodeLost, "c")
    scenario.wait(1)
    offer(scenario, "e")
    scenario.start(*[worker for worker in scenario.due() if scenario.starts[worker].node == "e"])
    assert (scenario.phase, scenario.generation) == (Phase.FORMING, 2)


def test_a_run_without_its_minimum_group_does_not_give_way_below_its_minimum():
    scenario = training(1, "a")
    assert replace(scenario, "a", "b") == "b"
    scenario.send(e.OthersWaiting, True)
    scenario.send(e.NodeDraining, "b")
    scenario.lose(scenario.rank(0), NODE_LOST)
    scenario.send(e.NodeLost, "b")
    scenario.wait(5)
    assert pending(scenario)


def test_a_run_that_is_pinned_to_nodes_requests_no_replacement():
    scenario = training(2, "ab", label_selector={"ray.io/node-id": "in(a,b)"})
    scenario.send(e.NodeDraining, "b", "spot", 30.0)
    assert not pending(scenario)


def test_a_drain_during_formation():
    scenario = Scenario((1, 2))
    scenario.asks = True
    scenario.place(1, "a")
    scenario.place(2, "b")
    scenario.start()
    scenario.send(e.NodeDraining, "b", "spot", 30.0)
    scenario.wait(3)
    scenario.join()
    assert replace(scenario, "", "c") == "ac"


def with_a_returned_bundle(saved: e.SaveProgress | None = None, **spec: Any) -> Scenario:
    """Return a run that has moved from node b to node c, after which Ray has placed b's bundle on node d."""
    scenario = training(2, "ab", **spec)
    replace(scenario, "b", "c")
    scenario.warm()
    scenario.send(e.StepReached, 50, scenario.generation, loaded=40, saved=saved)
    scenario.send(e.NodeLost, "b")
    scenario.move(1, 1, "d")
    scenario.wait(1)
    scenario.start()
    scenario.wait(scenario.spec.timeouts.min_generation_age)
    return scenario


@pytest.mark.parametrize("spares", [0, 8])
@pytest.mark.parametrize("saved", [None, e.SaveProgress(snapshot=50, checkpoint=40)])
def test_the_run_keeps_no_idle_node_when_a_replaced_bundle_returns(saved, spares):
    scenario = with_a_returned_bundle(saved, spares=spares)
    assert restart(scenario) == "ad"
    assert reserved_nodes(scenario) == "ad"
    assert not pending(scenario)


def test_a_state_that_is_only_in_memory_stays_on_its_nodes():
    scenario = with_a_returned_bundle(e.SaveProgress(snapshot=50, checkpoint=-1))
    assert not notices(scenario)
    scenario.send(e.NodeDraining, "a", "spot", 30.0)
    assert restart(scenario) == "dc"


def test_a_program_that_ignores_notices_is_not_restarted_for_a_returned_bundle():
    scenario = training(2, "ab", asks=False)
    scenario.send(e.NodeDraining, "b", "spot", 30.0)
    offer(scenario, "c")
    scenario.start()
    scenario.wait(31)
    scenario.join()
    scenario.send(e.NodeLost, "b")
    scenario.move(1, 1, "d")
    scenario.warm().warm().wait(60)
    assert (scenario.generation, reserved_nodes(scenario), notices(scenario)) == (2, "acd", [])


def without_minimum_group(staying: str, lost: str, **spec: Any) -> Scenario:
    """Return a run with one rank on each node, whose ranks have been promoted after the loss of its first nodes."""
    num_workers = (len(lost), len(lost + staying))
    scenario = training(num_workers, lost + staying, workers_per_node=1, max_restarts=2, **spec)
    scenario.send(e.StepReached, 50, 1, loaded=0)
    for index, node in enumerate(lost):
        scenario.send(e.NodeLost, node)
        del scenario.where[1, index]
    scenario.start()
    scenario.wait(1)
    assert scenario.phase is Phase.FORMING
    return scenario


@pytest.mark.parametrize("spares", [0, 8])
@pytest.mark.parametrize("has_joined", [False, True])
@pytest.mark.parametrize(("staying", "lost", "returned"), [("b", "a", "b"), ("cd", "ab", "cd"), ("cd", "ab", "ec")])
def test_a_minimum_group_that_returns_beside_the_ranks_is_released(staying, lost, returned, has_joined, spares):
    """The program may need the idle resources for its first step, as it does with Ray Data."""
    scenario = without_minimum_group(staying, lost, spares=spares)
    if has_joined:
        scenario.join()
    for index, node in enumerate(returned):
        scenario.move(1, index, node)
    while scenario.due():
        scenario.start(scenario.due()[0])
    if not has_joined:
        scenario.join()
    assert reserved_nodes(scenario) == staying

    scenario.send(e.StepReached, 51, scenario.generation, loaded=50)
    scenario.warm().wait(60)
    assert not notices(scenario)
    for node in "xy"[: len(lost)]:
        offer(scenario, node)
    scenario.start()
    scenario.wait(60)
    assert restart(scenario) == staying + "xy"[: len(lost)]


@pytest.mark.parametrize("num_workers", [3, (1, 3)])
@pytest.mark.parametrize("stop_position", [0, 1, 2])
def test_a_stop_at_the_same_moment_as_the_drains_saves(num_workers, stop_position):
    """When Slurm cancels a job, the driver is stopped and all other nodes are drained, in any order."""
    scenario = training(num_workers, "abc")
    events: list[tuple[Any, ...]] = [(e.NodeDraining, node, "SIGTERM", 30.0) for node in "bc"]
    events.insert(stop_position, (e.StopRequested, "SIGTERM"))
    for event in events:
        scenario.send(*event, after=0.1)
    scenario.wait(5)
    assert notices(scenario)[-1] == "exit"
    assert scenario.killed().isdisjoint(scenario.witness.members.values())
    for worker in list(scenario.witness.members.values()):
        scenario.send(e.WorkerReturned, worker, 1, True)
    assert scenario.finish.outcome is Outcome.STOPPED


# -- nodes that have vanished ----------------------------------------------------------------------------------------


def stay_silent(scenario: Scenario, node: str, seconds: range) -> None:
    for second in seconds:
        scenario.send(e.NodeUnreachable, node, float(second))
        scenario.wait(1)


def start_on(scenario: Scenario, nodes: str) -> None:
    """Start the workers that are due on some nodes, and let the ranks join if a generation forms."""
    for worker in scenario.due():
        if scenario.starts[worker].node in nodes:
            scenario.start(worker)
    if scenario.phase is Phase.FORMING:
        scenario.join()


def without_node_b(num_workers: int | tuple[int, int], nodes: str = "ab", **spec: Any) -> Scenario:
    """Return a run that has just given up node b."""
    scenario = training(num_workers, nodes, max_restarts=1, **{"has_own_ray": True, **spec})
    limit = int(scenario.spec.unreachable_seconds)
    stay_silent(scenario, "b", range(limit))
    assert not pending(scenario)
    stay_silent(scenario, "b", range(limit, limit + 2))
    start_on(scenario, "a")
    return scenario


def nodes_with_ranks(scenario: Scenario) -> str:
    assert scenario.phase is Phase.RUNNING
    return "".join(sorted(node for node, *_ in scenario.ranks()))


@pytest.mark.parametrize("do_others_wait", [False, True])
def test_a_fixed_run_replaces_a_silent_node(do_others_wait):
    scenario = without_node_b(2)
    scenario.send(e.OthersWaiting, do_others_wait)
    assert scenario.new(c.RequestBundles)[-1].avoid_nodes == ("b",)
    offer(scenario, "c")
    start_on(scenario, "c")
    scenario.send(e.NodeLost, "b", after=400)
    assert nodes_with_ranks(scenario) == "ac"
    assert scenario.succeed().restart_count == 1


@pytest.mark.parametrize("nodes", ["ab", "ba"], ids=["growth group", "minimum group"])
def test_an_elastic_run_shrinks_and_grows_onto_the_replacement(nodes):
    scenario = without_node_b((1, 2), nodes, has_own_ray=False)
    assert nodes_with_ranks(scenario) == "a"
    offer(scenario, "c")
    start_on(scenario, "c")
    stay_silent(scenario, "b", range(11, 23))
    start_on(scenario, "a")
    assert restart(scenario) == "ac"


def test_a_fixed_run_leaves_the_free_node_to_an_existing_ray_whose_verdict_is_due():
    scenario = without_node_b(2, has_own_ray=False)
    stay_silent(scenario, "b", range(52, 70))
    assert not pending(scenario)
    stay_silent(scenario, "b", range(70, 80))
    assert pending(scenario), "this cluster has raised Ray's limit"


def test_a_returning_node_cancels_the_request_for_its_replacement():
    scenario = without_node_b(2)
    scenario.wait(10)
    assert pending(scenario), "only a worker's start proves that the node has returned"
    start_on(scenario, "b")
    assert nodes_with_ranks(scenario) == "ab"
    assert not pending(scenario)


def test_a_start_that_hangs_on_a_returned_node_is_repeated():
    scenario = without_node_b(2)
    scenario.wait(1)
    hanging_workers = set(scenario.due())
    scenario.wait(scenario.spec.timeouts.start + 5)
    assert set(scenario.due()) - hanging_workers


def test_a_node_that_returns_after_its_replacement_was_placed_leaves_no_surplus():
    scenario = without_node_b((1, 2))
    offer(scenario, "c")
    scenario.wait(4)
    start_on(scenario, "bc")
    assert reserved_nodes(scenario) == "ab"
    assert not pending(scenario)


def test_a_program_that_answers_notices_leaves_no_returned_node_idle():
    scenario = without_node_b(2)
    offer(scenario, "c")
    start_on(scenario, "c")
    scenario.send(e.StepReached, 50, scenario.generation, loaded=40, answers_notices=True)
    scenario.wait_for_spares()
    scenario.start()
    assert restart(scenario) == reserved_nodes(scenario) == "ab"


@pytest.mark.parametrize(("strategy", "nodes", "seconds"), [("PACK", "ab", 600), ("STRICT_PACK", "bb", 56)])
def test_a_renewed_request_avoids_a_node_only_while_that_node_is_silent(strategy, nodes, seconds):
    scenario = without_node_b(2, nodes, placement_strategy=strategy)
    stay_silent(scenario, "b", range(52, seconds))
    scenario.wait(5)
    assert [request.avoid_nodes for request in scenario.new(c.RequestBundles) if request.minimum] == [("b",), ()]
    scenario.place(*pending(scenario), *nodes)
    start_on(scenario, nodes)
    assert scenario.succeed().restart_count == 1
