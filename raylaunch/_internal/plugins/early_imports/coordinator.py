"""Starts a generation again if its early imports have seen an outdated variable (see `rank_variables.py`)."""

from __future__ import annotations

from raylaunch._internal.core.coordinator.decisions import failures, formation
from raylaunch._internal.core.coordinator.hooks import CoordinatorHooks
from raylaunch._internal.core.coordinator.state import CoordinatorState, Phase
from raylaunch._internal.core.protocol.commands import Level
from raylaunch._internal.plugins.early_imports.events import VariableChanged


def hooks() -> CoordinatorHooks[CoordinatorState]:
    return CoordinatorHooks(handlers={VariableChanged: variable_changed})


def variable_changed(state: CoordinatorState, event: VariableChanged) -> None:
    """End the generation without counting a restart, because the program hasn't failed."""
    if event.generation != state.generation.number or state.phase not in (Phase.FORMING, Phase.RUNNING):
        state.output.ignore("the generation is over")
        return
    state.log(
        f"ending generation {event.generation} and starting the ranks again, because a spare may have imported a"
        f" library with another value of {event.name} than the program sets. This doesn't count as a restart",
        Level.WARNING,
    )
    bundles = state.generation.world_size // state.spec.bounds.unit
    failures.end_generation(state)
    formation.begin_rendezvous(state, expected_bundles=bundles)
