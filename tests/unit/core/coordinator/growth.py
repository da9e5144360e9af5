"""Steps of scenarios in which a run grows onto new nodes, and returns to its former size after a failure."""

from __future__ import annotations

from raylaunch._internal.core.coordinator.cluster_state import WorkerState
from raylaunch._internal.core.protocol import events as e
from tests.helpers.scenario import Scenario


def pending_groups(scenario: Scenario) -> list[int]:
    return [group.id for group in scenario.coordinator.cluster.groups.values() if not group.bundles[0].placed]


def add_bundles(scenario: Scenario, nodes: str) -> None:
    """Place one requested growth bundle on each of these nodes, and start the workers."""
    for node in nodes:
        scenario.place(pending_groups(scenario)[0], node)
    scenario.start()


def nodes_of_ranks(scenario: Scenario) -> str:
    return "".join(node for node, *_ in scenario.ranks())


def form(scenario: Scenario) -> str:
    """Let the next generation form, and return the nodes of its ranks."""
    generation = scenario.generation
    deadline = scenario.now + 60
    while scenario.generation == generation:
        assert scenario.now < deadline, "no generation is formed"
        scenario.start()
        workers = scenario.coordinator.cluster.workers.values()
        scenario.get_ready(*[spare.id for spare in workers if spare.state is WorkerState.WARMING])  # early imports
        scenario.wait(0.5)
    scenario.join()
    return nodes_of_ranks(scenario)


def step(scenario: Scenario) -> None:
    scenario.send(e.FirstStep, scenario.generation)


def grown(new_nodes: str = "c", *, maximum: int = 8, max_restarts: int = 0) -> Scenario:
    """Return a run that has trained on the nodes a and b, and has just grown onto the new nodes."""
    scenario = Scenario((2, maximum), max_restarts=max_restarts).run("a", "b")
    step(scenario)
    add_bundles(scenario, new_nodes)
    assert form(scenario) == f"ab{new_nodes}"
    return scenario


def returned(new_nodes: str = "c", *, maximum: int = 8) -> Scenario:
    scenario = grown(new_nodes, maximum=maximum)
    scenario.fail(0)
    assert form(scenario) == "ab"
    step(scenario)
    return scenario
