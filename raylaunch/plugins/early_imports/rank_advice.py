"""Tells the user why a rank had to import libraries itself, and what to change.

Early imports stop at a `Cutoff`. Most scripts have a cutoff, and most cutoffs cost nothing. So a rank measures the
imports that follow, and sends a message only if they are slow. The driver shows one message for each topic in a run.
"""

from __future__ import annotations

import json
import logging
import os
from collections import Counter
from dataclasses import dataclass

from raylaunch.core.protocol.agent_socket import ask_agent

#: The request to the node's agent that carries the fields of a `UserMessage` about early imports.
IMPORT_ADVICE = "import_advice"
#: Imports that take less time than this in total are not worth a message, in seconds.
NOTABLE_SECONDS = 0.5
#: The number of libraries that a message names.
_NAMED_LIBRARIES = 3


@dataclass(frozen=True)
class Cutoff:
    """The reason why early imports stop, as a clause, and the remedy, as a sentence."""

    reason: str
    remedy: str
    #: The packages that no remedy would bring into a script's head, because forks can't share them.
    unshareable: frozenset[str] = frozenset()


NO_STEP = Cutoff(
    reason="they start importing after the first step, and the previous generation made no step",
    remedy="If the program has no torch optimizer, call raylaunch.get_context().progress(step) in its loop",
)


def send_advice(directory: str, topic: str, text: str) -> None:
    """Send a message about early imports to the console, through the agent whose folder is `directory`."""
    # A short head is no warning: the ranks start as they would under torchrun, and spares make up for it in a recovery.
    level = logging.INFO if topic == "head" else logging.WARNING
    message = {"text": text, "topic": f"early imports: {topic}", "level": level}
    ask_agent(directory, f"{IMPORT_ADVICE} {json.dumps(message)}", 0)


class ImportAdvisor:
    """Adds up the time that a rank spends on imports that could have happened early.

    Args:
        directory: the folder of the node's agent.
        head_cutoff: why the script's head has ended, or None if the rank is not a fork of a script's head.
        no_step_before: whether this rank's spare imported nothing because the previous generation made no step.
    """

    def __init__(self, directory: str, *, head_cutoff: Cutoff | None, no_step_before: bool) -> None:
        self._directory = directory
        self._head_cutoff = head_cutoff
        self._no_step_before = no_step_before
        self._is_restart = os.environ.get("TORCHELASTIC_RESTART_COUNT", "0") != "0"
        self._has_reported = False
        #: Why the rank's record has ended before the first step, if it has.
        self.record_cutoff: Cutoff | None = None
        #: The milliseconds for each module: of all imports, those after the record, and those that a head could share.
        self._imported: Counter[str] = Counter()
        self._unrecorded: Counter[str] = Counter()
        self._shareable: Counter[str] = Counter()

    def add(self, module: str, seconds: float, *, by_user: bool, imported_torch: bool) -> None:
        """Count an import. `by_user`: an import statement of the user's code has caused it, not a library's call."""
        milliseconds = round(seconds * 1000)
        self._imported[module] += milliseconds
        if self.record_cutoff is not None:
            self._unrecorded[module] += milliseconds
        if self._head_cutoff is not None and by_user:
            if module.partition(".")[0] not in self._head_cutoff.unshareable:
                self._shareable[module] += milliseconds
            elif imported_torch:
                self._shareable["torch"] += milliseconds
        if self._is_restart:  # the user is waiting now, and the program may never make a step
            self.report()

    def report(self) -> None:
        """Send at most one message, about the cutoff that matters most for a recovery."""
        if self._has_reported:
            return
        for_spares = "restarts are slow, because spares can't import {} in advance"
        for_head = "each rank imports {} itself, although a node's ranks could share the import"
        if self.record_cutoff is not None and _is_notable(self._unrecorded):
            self._send("record", for_spares, self._unrecorded, self.record_cutoff)
        elif self._is_restart and self._no_step_before and _is_notable(self._imported):
            self._send("record", for_spares, self._imported, NO_STEP)
        elif self._head_cutoff is not None and _is_notable(self._shareable):
            self._send("head", for_head, self._shareable, self._head_cutoff)

    def _send(self, topic: str, template: str, milliseconds: Counter[str], cutoff: Cutoff) -> None:
        self._has_reported = True
        # The message omits a submodule if the list also contains its top-level package.
        slowest = [name for name, _ in milliseconds.most_common()]
        slowest = [name for name in slowest if "." not in name or name.partition(".")[0] not in milliseconds]
        names = ", ".join(slowest[:_NAMED_LIBRARIES])
        if len(slowest) > _NAMED_LIBRARIES:
            names += " and more"
        libraries = f"{names} ({milliseconds.total() / 1000:.1f} s)"
        send_advice(self._directory, topic, f"{template.format(libraries)}: {cutoff.reason}. {cutoff.remedy}")


def _is_notable(milliseconds: Counter[str]) -> bool:
    return milliseconds.total() >= NOTABLE_SECONDS * 1000
