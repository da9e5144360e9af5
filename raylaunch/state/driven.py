"""An internal subclass of `State` for frameworks, such as Lightning, that decide themselves when training ends."""

from __future__ import annotations

from collections.abc import Collection, Iterator, Mapping
from typing import Any

from raylaunch.state.state import State


class DrivenState(State):
    """A `State` that is driven by the hooks of a framework.

    Args:
        entries: See `State`.
        restored_properties: The names of the properties that the integration restores itself, such as "requires_grad".
            State doesn't warn when they change.
        options: The other arguments of `State`.
    """

    def __init__(self, entries: Mapping[str, Any], *, restored_properties: Collection[str], **options: Any) -> None:
        super().__init__(entries, **options)
        self._contents.restored_properties = restored_properties
        self._loop.omission_check.is_enabled = False  # The integration saves the schedulers in its own entry.

    def steps_until_closed(self, *, expected_total: int | None) -> Iterator[int]:
        """Yield step numbers, like `steps`, until `close` is called.

        Unlike `steps`, this method continues a saved loop that was marked as complete. `expected_total` is used only to
        report progress.
        """
        return self._loop.start_open_ended(expected_total)

    def abort(self) -> None:
        """Release the State's threads without saving."""
        self._loop.abort()
