"""Steps of scenarios in which a run that is training requests other nodes, and restarts on them as planned."""

from __future__ import annotations

from typing import Any

from raylaunch._internal.core.coordinator.state import Phase
from raylaunch._internal.core.protocol import commands as c
from raylaunch._internal.core.protocol import events as e
from tests.helpers.scenario import Scenario


def training(num_workers: int | tuple[int, int], nodes: str, *, asks: bool = True, **spec: Any) -> Scenario:
    """Return a run with one rank and one ready spare on each node. Each letter is a node."""
    scenario = Scenario(num_workers, **{"max_restarts": 0, "spares": 8, **spec})
    scenario.asks = asks
    minimum = scenario.spec.bounds.min_units
    scenario.place(1, *nodes[:minimum])
    for node in nodes[minimum:]:
        offer(scenario, node)
    scenario.start()
    scenario.wait(3)
    scenario.join()
    return scenario.warm()


def pending(scenario: Scenario) -> list[int]:
    """Return the placement groups that the run has requested, and that aren't placed."""
    return [group for group in scenario.witness.groups if (group, 0) not in scenario.where]


def offer(scenario: Scenario, node: str) -> None:
    """Place the run's oldest request on a node."""
    scenario.place(pending(scenario)[0], node)


def reserved_nodes(scenario: Scenario) -> str:
    return "".join(sorted(node for (group, _), node in scenario.where.items() if group in scenario.witness.groups))


def notices(scenario: Scenario) -> list[str]:
    return ["exit" if notice.leaves else "save" for notice in scenario.new(c.Notify)]


def restart(scenario: Scenario) -> str:
    """Let the ranks exit as they were asked to, and return the nodes of the next generation."""
    assert notices(scenario)[-1] == "exit"
    generation = scenario.generation
    for worker in list(scenario.witness.members.values()):
        scenario.send(e.WorkerReturned, worker, generation, True)
    if scenario.phase is Phase.RENDEZVOUS:
        scenario.start()
        scenario.wait(3)
    scenario.join()
    assert scenario.generation == generation + 1
    scenario.mark()
    return "".join(node for node, *_ in scenario.ranks())
