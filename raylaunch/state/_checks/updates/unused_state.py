"""Refuses a program that trains the entries of a State in a plain loop, so that the State never saves them."""

from __future__ import annotations

import weakref
from typing import Any, Protocol

from torch.optim.optimizer import Optimizer, register_optimizer_step_post_hook

from raylaunch._internal.private_apis import torch_private
from raylaunch.state._checks.updates.omissions import is_optimizer_of_entries, saved_ids_of
from raylaunch.state._run.messages import Messages

#: Each optimizer may step this often before the loop, as for a warm-up or the capture of a CUDA graph.
WARM_UP_UPDATES = 20

_pending_checks: list[UnusedStateCheck] = []


class _Contents(Protocol):
    entries: dict[str, Any]
    per_rank: dict[str, Any]


class UnusedStateCheck:
    """Counts the updates of a State's entries, until the State is closed or `cancel_all_checks` is called."""

    def __init__(self, contents: _Contents, *, messages: Messages) -> None:
        # The global hook must not keep the entries of an abandoned State alive.
        self._contents = weakref.ref(contents)
        self._messages = messages
        self._saved_ids: set[int] | None = None
        self._updates: weakref.WeakKeyDictionary[Optimizer, int] = weakref.WeakKeyDictionary()
        self._hook = register_optimizer_step_post_hook(torch_private.hidden_from_dynamo(self._after_optimizer_step))
        _pending_checks.append(self)

    def _after_optimizer_step(self, optimizer: Optimizer) -> None:
        contents = self._contents()
        if contents is None or "loop" in self._messages.ignored:
            return
        if self._saved_ids is None:
            self._saved_ids = saved_ids_of([contents.entries, contents.per_rank])
        if not is_optimizer_of_entries(optimizer, self._saved_ids):
            return

        self._updates[optimizer] = self._updates.get(optimizer, 0) + 1
        if self._updates[optimizer] > WARM_UP_UPDATES:
            # No boundary will follow.
            self._messages.refuse_at_once(
                "loop",
                "an optimizer keeps updating the entries outside of the State's loop, so these steps aren't saved, and"
                " a restart would repeat them. Replace range(n) with state.steps(n), or use state.epochs with"
                " state.loader",
                harmless_if="the State's loop begins later, as after a search for the learning rate, or the program"
                " calls state.save() itself",
            )

    def cancel(self) -> None:
        if self in _pending_checks:
            _pending_checks.remove(self)
            self._hook.remove()


def cancel_all_checks() -> None:
    """Record that the program uses a State to save. That State may also contain the entries of the other States."""
    for check in _pending_checks.copy():
        check.cancel()
