"""Times a rank's imports of installed packages, and tells the user once if these imports have slowed a restart."""

from __future__ import annotations

import contextlib
import os
import time
from collections import defaultdict
from collections.abc import Iterator

from raylaunch._internal.core.protocol.agent_socket import show_message
from raylaunch._internal.workers.early_imports.rank_record import Record

#: The user is told if a restarted rank spends more than this many seconds on imports, although its spare was ready.
SLOW_SECONDS = 2.0
#: The same limit for other ranks. It is higher, so that a mistake in the first step rarely adds this message.
SLOW_SECONDS_WITHOUT_SPARE = 5.0
_NEW_RANK = "no spare had imported it, because none was ready, or because this rank is new on its node"
_NO_STEP = (
    "the previous generation ended before its first step, which spares wait for. If it did train, but without a torch"
    " optimizer, call raylaunch.get_context().progress(step) in its loop"
)
_SPARE_NOT_READY = (
    'no spare was ready. Restarts are fast after the message "the spares are ready", unless spares=0, preload=None or'
    " --no-preload is set"
)
_NOT_RECORDED = "the previous generation didn't import it before its first step. Import it at the top of the program"


def explain_missing_spare(earlier_records: list[Record]) -> str:
    """Say why no spare has imported for a rank, given the records that its predecessors have left on the node."""
    if not earlier_records:
        return _NEW_RANK
    return _SPARE_NOT_READY if any(record.first_step for record in earlier_records) else _NO_STEP


class ImportTimer:
    """Adds up the durations of imports. A nested import that is timed too doesn't count towards the outer import."""

    def __init__(self, directory: str, *, has_replayed: bool, explanation: str, is_function: bool) -> None:
        self._is_function = is_function
        self._directory = directory
        self._limit = SLOW_SECONDS if has_replayed else SLOW_SECONDS_WITHOUT_SPARE
        #: Whether a message may still be shown.
        self.is_active = os.environ.get("TORCHELASTIC_RESTART_COUNT", "0") != "0"
        #: Why this rank has to import known libraries, with a remedy.
        self.explanation = explanation or _NOT_RECORDED
        #: The seconds by name, and by whether the name belongs to a known library.
        self._seconds: dict[tuple[str, bool], float] = defaultdict(float)
        self._total = 0.0

    @contextlib.contextmanager
    def measure(self, name: str, *, is_known: bool) -> Iterator[None]:
        started_at = time.monotonic()
        total_before = self._total
        yield
        own_seconds = time.monotonic() - started_at - (self._total - total_before)
        self._seconds[name, is_known] += own_seconds
        self._total += own_seconds

        # The message doesn't wait for the first step, because the program may never make a visible step.
        if self.is_active and self._total > self._limit:
            self.is_active = False
            show_message(self._directory, self._describe(), topic="slow imports")

    def preload_advice(self, package: str) -> str:
        option = f"preload=('{package}',) to run() or fit()" if self._is_function else f"--preload={package}"
        return f"If the import of {package} does the same in each generation, pass {option}"

    def _describe(self) -> str:
        name, is_known = max(self._seconds, key=self._seconds.__getitem__)
        unknown_package = f"raylaunch doesn't know this package. {self.preload_advice(name)}"
        explanation = self.explanation if is_known else unknown_package
        delay = f"imports have slowed this restart by {self._total:.0f} s or more"
        return f"{delay}, and the slowest import is {name}: {explanation}"
