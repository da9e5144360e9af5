"""Tells the user why a rank had to import libraries itself, and how to avoid that.

Early imports stop at a `Cutoff`. Most programs have a cutoff, and it usually costs nothing, because the large libraries
are imported before it. So a rank times the imports after the cutoff, and sends advice only if they are slow. All ranks
may send the same advice, but the driver shows only one message per topic in a run.
"""

from __future__ import annotations

import json
import logging
import os
from collections import Counter
from dataclasses import dataclass

from raylaunch.core.protocol.agent_socket import ask_agent

#: The name of the request with which a rank sends advice to its agent. The payload is a `UserMessage` as JSON.
IMPORT_ADVICE = "import_advice"
#: The user receives advice only if the imports take at least this many seconds in total.
NOTABLE_SECONDS = 0.5
#: The number of libraries that a message names.
_MAX_NAMED_LIBRARIES = 3


@dataclass(frozen=True)
class Cutoff:
    """Explains to the user why early imports stop at some point of the program."""

    #: A clause that begins in lower case.
    reason: str
    #: A sentence without its final period.
    remedy: str
    #: The packages that forks can't share. The advice omits them, since moving them into the head wouldn't help.
    unshareable: frozenset[str] = frozenset()


#: The cutoff for a spare that has imported nothing, because the previous generation never reached its first step.
#: `ImportAdvisor.report` appends the reason to "restarts are slow, because spares can't import ... in advance".
NO_STEP_CUTOFF = Cutoff(
    reason="they start importing after the first step, and the previous generation made no step",
    remedy="If the program has no torch optimizer, call raylaunch.get_context().progress(step) in its loop",
)


def send_advice(directory: str, topic: str, text: str) -> None:
    """Send advice to the user's console, through the node agent that owns `directory`."""
    # Advice about the script's head is only a hint. Even without shared imports, the first generation starts as fast as
    # under torchrun, and later generations use spares.
    level = logging.INFO if topic == "head" else logging.WARNING
    message = {"text": text, "topic": f"early imports: {topic}", "level": level}
    ask_agent(directory, f"{IMPORT_ADVICE} {json.dumps(message)}", 0)


class ImportAdvisor:
    """Adds up the time that a rank spends on imports that could have happened early.

    Args:
        directory: the node agent's directory.
        head_cutoff: the reason why the script's head ends, or None if no head was run for this rank.
        missed_replay: whether this process replayed no imports because the previous generation made no step.
    """

    def __init__(self, directory: str, *, head_cutoff: Cutoff | None, missed_replay: bool) -> None:
        self._directory = directory
        self._head_cutoff = head_cutoff
        self._missed_replay = missed_replay
        self._is_restart = os.environ.get("TORCHELASTIC_RESTART_COUNT", "0") != "0"
        self._has_reported = False
        #: The reason why the import record ended before the first step, or None while it is still being written.
        self.record_cutoff: Cutoff | None = None
        #: The duration of each import in milliseconds, by module name.
        self._import_ms: Counter[str] = Counter()
        #: The same, but only for the imports after the record's cutoff.
        self._unrecorded_ms: Counter[str] = Counter()
        #: The same, but only for the imports that the user could move into the script's head.
        self._shareable_ms: Counter[str] = Counter()

    def add(self, module: str, seconds: float, *, by_user: bool, imported_torch: bool) -> None:
        """Account for the duration of one import.

        Args:
            module: the name of the imported module.
            seconds: the duration of the import, including nested imports.
            by_user: whether the import statement is in the user's code, as opposed to a library function.
            imported_torch: whether the import loaded torch. Even if `module` is unshareable, the user could still
                import torch in the head.
        """
        milliseconds = round(seconds * 1000)
        self._import_ms[module] += milliseconds
        if self.record_cutoff is not None:
            self._unrecorded_ms[module] += milliseconds
        if self._head_cutoff is not None and by_user:
            if module.partition(".")[0] not in self._head_cutoff.unshareable:
                self._shareable_ms[module] += milliseconds
            elif imported_torch:
                self._shareable_ms["torch"] += milliseconds
        # After a restart, report immediately: the user is waiting, and the program may never make a step.
        if self._is_restart:
            self.report()

    def report(self) -> None:
        """Send at most one message, about the cutoff that matters most for a recovery."""
        if self._has_reported:
            return
        spare_template = "restarts are slow, because spares can't import {} in advance"
        head_template = "each rank imports {} itself, although a node's ranks could share the import"
        if self.record_cutoff is not None and _is_notable(self._unrecorded_ms):
            self._send("record", spare_template, self._unrecorded_ms, self.record_cutoff)
        elif self._is_restart and self._missed_replay and _is_notable(self._import_ms):
            self._send("record", spare_template, self._import_ms, NO_STEP_CUTOFF)
        elif self._head_cutoff is not None and _is_notable(self._shareable_ms):
            self._send("head", head_template, self._shareable_ms, self._head_cutoff)

    def _send(self, topic: str, template: str, milliseconds: Counter[str], cutoff: Cutoff) -> None:
        """Send advice about `cutoff`, with the names of the slowest libraries filled into `template`."""
        self._has_reported = True
        # The message omits a submodule if the list also contains its top-level package.
        modules = [name for name, _ in milliseconds.most_common()]
        modules = [name for name in modules if "." not in name or name.partition(".")[0] not in milliseconds]
        names = ", ".join(modules[:_MAX_NAMED_LIBRARIES])
        if len(modules) > _MAX_NAMED_LIBRARIES:
            names += " and more"
        libraries = f"{names} ({milliseconds.total() / 1000:.1f} s)"
        send_advice(self._directory, topic, f"{template.format(libraries)}: {cutoff.reason}. {cutoff.remedy}")


def _is_notable(milliseconds: Counter[str]) -> bool:
    return milliseconds.total() >= NOTABLE_SECONDS * 1000
