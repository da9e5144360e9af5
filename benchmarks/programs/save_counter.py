"""Lets a benchmark see State's saves through the public API."""

from __future__ import annotations


class SaveCounter:
    """An empty entry of a State, which counts the snapshots and checkpoints."""

    def __init__(self) -> None:
        self.count = 0

    def state_dict(self) -> dict[str, int]:
        self.count += 1
        return {}

    def load_state_dict(self, _state: dict[str, int]) -> None:
        pass
