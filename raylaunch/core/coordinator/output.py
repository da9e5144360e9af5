"""Collects the coordinator's output for one event. `Coordinator.handle` turns it into a `Decision`."""

from __future__ import annotations

from raylaunch.core.coordinator.phase import Phase
from raylaunch.core.protocol.commands import Command


class Output:
    """The commands, reasons, phase changes and timer that one event produces."""

    __slots__ = ("commands", "phases", "reasons", "skips_transitions", "timer")

    def __init__(self) -> None:
        self.commands: list[Command] = []
        self.reasons: list[str] = []
        #: The phases that the event has led to, in order.
        self.phases: list[Phase] = []
        #: The earliest time at which a `Tick` is needed, if any.
        self.timer: float | None = None
        #: Whether the event can't affect the decisions in `transitions.py`.
        self.skips_transitions = False

    def add(self, command: Command) -> None:
        """Add a command."""
        self.commands.append(command)

    def explain(self, reason: str) -> None:
        """Add a sentence to the decision's reason, which appears only in the journal."""
        self.reasons.append(reason)

    def ignore(self, why: str) -> None:
        """Record why the event is late and has no effect."""
        self.explain(f"late: {why}")
        self.skip_transitions()

    def skip_transitions(self, skip: bool = True) -> None:
        """Set whether the phase's transition function is skipped for this event."""
        self.skips_transitions = skip

    def wake_at(self, at: float) -> None:
        """Request a `Tick` no later than `at`."""
        if self.timer is None or at < self.timer:
            self.timer = at
