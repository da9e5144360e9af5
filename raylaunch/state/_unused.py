"""Warns about a program that trains the entries of a State in a plain loop, so that the State never saves them.

Optimizers may also step before the State's loop, for a warm-up or to find a learning rate. The warning therefore waits
until the first checkpoint would be due, or until the program closes the State.
"""

from __future__ import annotations

import time
import weakref

from torch.optim.optimizer import Optimizer, register_optimizer_step_post_hook

from raylaunch._internal.private_apis import torch_private
from raylaunch.state._entries.contents import StateContents
from raylaunch.state._entries.omissions import is_optimizer_of_entries, saved_ids_of
from raylaunch.state._messages import Messages

#: A few updates are no training, even if they take longer than `save_interval_seconds`, as when torch compiles the
#: model.
WARM_UP_UPDATES = 20

_pending_checks: list[UnusedStateCheck] = []


class UnusedStateCheck:
    """Counts the updates of a State's entries, until the State is closed or `cancel_all_checks` is called."""

    def __init__(self, contents: StateContents, *, messages: Messages, save_interval_seconds: float) -> None:
        # The global hook must not keep the entries of an abandoned State alive.
        self._contents = weakref.ref(contents)
        self._messages = messages
        self._save_interval_seconds = save_interval_seconds
        self._saved_ids: set[int] | None = None
        self._updates = 0
        self._warn_at = 0.0
        self._hook = register_optimizer_step_post_hook(torch_private.hidden_from_dynamo(self._after_optimizer_step))
        _pending_checks.append(self)

    def _after_optimizer_step(self, optimizer: Optimizer) -> None:
        contents = self._contents()
        if contents is None:
            return
        if self._saved_ids is None:
            self._saved_ids = saved_ids_of([contents.entries, contents.per_rank])
        if not is_optimizer_of_entries(optimizer, self._saved_ids):
            return

        self._updates += 1
        if self._updates == 1:
            self._warn_at = time.monotonic() + self._save_interval_seconds
        if self._updates > WARM_UP_UPDATES and time.monotonic() >= self._warn_at:
            self.warn_if_trained()

    def warn_if_trained(self) -> None:
        if self._updates and self in _pending_checks:
            self._messages.warn_about_mistake(
                "loop",
                "an optimizer has updated the entries outside of the State's loop, so these steps aren't saved, and a"
                " restart would repeat them. Replace range(n) with state.steps(n), or use state.epochs with"
                " state.loader",
                harmless_if="the State's loop begins later, or the program saves by other means, such as state.save()",
            )

    def cancel(self) -> None:
        if self in _pending_checks:
            _pending_checks.remove(self)
            self._hook.remove()


def cancel_all_checks() -> None:
    """Record that the program uses a State to save. That State may also contain the entries of the other States."""
    for check in _pending_checks.copy():
        check.cancel()
