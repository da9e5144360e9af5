"""Captures and checks the state for both kinds of save, in `snapshotter.py` and `checkpointer.py`.

A `DrivenState` only warns if its state isn't finite or can't be captured. All ranks then skip that save, so the earlier
snapshot and checkpoints remain, and the next save is attempted as usual.
"""

from __future__ import annotations

import contextlib
from collections.abc import Iterator
from dataclasses import replace

from raylaunch._internal.failures.errors import NotFiniteError
from raylaunch.state._entries.captured import CapturedState
from raylaunch.state._format import Position
from raylaunch.state._run.messages import Messages
from raylaunch.state._saving.contents import CaptureError, StateContents


class Capturer:
    """Captures the contents of one State. All ranks must capture and check together."""

    def __init__(self, contents: StateContents, messages: Messages) -> None:
        self._contents = contents
        self._messages = messages
        #: The steps whose permanent checkpoints have failed while the training went on. Each capture records them.
        self.lost_steps: frozenset[int] = frozenset()
        #: The signature of the replicated tensors when they were last compared in full between the ranks.
        self.checked_signature: int | None = None

    def capture(self, step: int, position: Position) -> CapturedState:
        return self._contents.capture(step, replace(position, lost_steps=self.lost_steps))

    def check_tensors(self, capture: CapturedState) -> None:
        """Raise `StateError` unless it is safe to save replicated tensors once, and to omit frozen parameters."""
        contents = self._contents
        contents.value_check.require_equal_replicas(capture)
        contents.value_check.require_equal_copies(
            capture.rank_local, step=capture.step, has_stepped=contents.has_stepped
        )
        contents.skipped.require_unchanged(capture.skipped)
        self.checked_signature = capture.signature()

    @contextlib.contextmanager
    def skipping_if_driven(self) -> Iterator[None]:
        """In a `DrivenState`, warn about the errors with which all ranks have given up the same save."""
        try:
            yield
        except (CaptureError, NotFiniteError) as error:
            if not self._contents.is_driven:
                raise
            self._messages.warn_once(
                f"training continues, but isn't saved while this problem lasts, so a restart would repeat these steps:"
                f" {error}",
                topic=type(error).__name__,
            )
