"""Refuses a saved state whose models had other settings. `settings.py` reads and compares the rows."""

from __future__ import annotations

from collections.abc import Collection

import torch

from raylaunch._internal.failures.errors import StateError
from raylaunch.state._checks.experiment import settings
from raylaunch.state._checks.experiment.table import Table, refuses
from raylaunch.state._entries import tree
from raylaunch.state._entries.capture import EntryTraversal
from raylaunch.state._format import Structure
from raylaunch.state._run.messages import FRESH_START_ADVICE, Messages
from raylaunch.state._run.peers import PeerGroup


class ModelCheck:
    """The settings of one State's models, which are read before anything is loaded."""

    def __init__(self, *, peers: PeerGroup, messages: Messages, is_pipeline: bool, is_driven: bool) -> None:
        self._peers = peers
        self._messages = messages
        self._is_pipeline = is_pipeline
        self._is_driven = is_driven
        self.rows: Table = {}
        #: The form of `rows` that is saved, which includes the other loaded rows.
        self.packed_rows = ""

    def describe(self, traversal: EntryTraversal, names: Collection[str]) -> Table:
        """Add the rows of the models in these entries, and return the new rows."""
        rows: Table = {}
        for key, model in find_models(traversal, names).items():
            is_local = self._is_pipeline or tree.belongs_to(key, traversal.per_rank)
            rows |= settings.describe_model(key, model, world_size=self._peers.size, is_local=is_local)
        self.rows |= rows
        return rows

    def compare(self, rows: Table, saved: Structure, *, is_collective: bool) -> None:
        """Raise `StateError` if the saved rows differ, with advice for the user of State or of a framework."""
        if not refuses("settings", ignored=self._messages.ignored):
            return
        problem = settings.find_other_settings(rows, saved=settings.unpack(saved.model_settings))
        if is_collective:  # Stages have other modules.
            problem = next(iter(self._peers.gather_texts(problem)), None)
        if problem and self._is_driven:
            advice = 'To accept the new settings, pass ignore_warnings=["settings"] to Snapshots or train'
            raise StateError(f"{problem}. {FRESH_START_ADVICE}, or another output_dir for Trainer. {advice}")
        if problem:
            harmless_if = "the saved weights should continue with the new settings"
            self._messages.refuse_at_once("settings", f"{problem}. {FRESH_START_ADVICE}", harmless_if=harmless_if)

    def accept(self, traversal: EntryTraversal, names: Collection[str], *, saved: Structure | None) -> None:
        """Make the present rows those that are saved, and mark the models of these entries as used."""
        saved_rows = {} if saved is None else settings.unpack(saved.model_settings)
        self.packed_rows = settings.pack(settings.update_rows(saved_rows, self.rows))
        for model in find_models(traversal, names).values():
            settings.mark_as_used(model)


def find_models(traversal: EntryTraversal, names: Collection[str]) -> dict[str, torch.nn.Module]:
    pairs = traversal.stateful.items()
    return {key: value for key, value in pairs if isinstance(value, torch.nn.Module) and tree.belongs_to(key, names)}
