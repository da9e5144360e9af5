"""Requests to pause, save and stop (`ElasticLauncher.events`), and the ranks' acknowledgements.

They are monotonic counters, so events and notices may be duplicated or reordered:

    pause     odd while a pause is requested; resuming makes it even
    save      the number of checkpoints requested
    stop      1 if all ranks are to leave their loops
    paused    the value of `pause` at which the ranks wait. Each generation starts with 0
    saved     the value of `save` that the ranks have completed
    debugged  the number of the last `set_trace` that has continued

The counters last as long as the run: a generation that forms during a pause is paused from its first step.
"""

from __future__ import annotations

from raylaunch.coordinator.commands import Notify
from raylaunch.coordinator.events import CountersRaised
from raylaunch.coordinator.state import State


def counters_raised(state: State, event: CountersRaised) -> None:
    """Record requests or acknowledgements, and notify the ranks."""
    if 0 < event.generation < state.run.first_generation:
        return state.output.ignore("the launcher's earlier run is over")
    raised = {name: value for name, value in event.counters.items() if value > state.run.requests.get(name, 0)}
    if event.generation != state.generation.number:  # a checkpoint outlasts its generation, but waiting ranks don't
        raised.pop("paused", None)
    if not raised:
        return state.output.ignore("no counter has risen")
    state.run.requests = {**state.run.requests, **raised}  # a copy: earlier decisions refer to the old one
    state.output.explain("; ".join(_describe(name, value) for name, value in raised.items()))
    return _notify(state)


def ranks_promoted(state: State) -> None:
    """Pass the run's requests on to a new generation, before its first step."""
    state.run.requests = {name: value for name, value in state.run.requests.items() if name != "paused"}
    _notify(state)


def _notify(state: State) -> None:
    generation = state.generation
    if generation.members and state.run.requests:
        state.output.add(Notify(tuple(generation.members.values()), generation.number, requests=state.run.requests))


def _describe(name: str, value: int) -> str:
    return {
        "pause": "the ranks are to pause" if value % 2 else "the ranks are to resume",
        "save": f"checkpoint {value} is requested",
        "stop": "the ranks are to stop",
        "paused": "the ranks have paused",
        "saved": f"checkpoint {value} is saved",
        "debugged": "the debugged rank continues",
    }[name]
