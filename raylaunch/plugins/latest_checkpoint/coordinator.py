"""Chooses the path that replaces `{latest:GLOB}` in each generation of a command (ADR 31).

A rank of such a command joins when the older ranks on its node have ended, and then waits. When all have joined, rank
0's worker finds the matches, and all ranks start with the same path.

That is the newest match. If it has failed twice before the first step, it may be half-written, and is skipped until it
changes. The match before it is never skipped for the same reason: the cause is then likely to be elsewhere.
"""

from __future__ import annotations

from dataclasses import dataclass, field

from raylaunch.core.coordinator.hooks import CoordinatorHooks
from raylaunch.core.coordinator.state import CoordinatorState, Phase
from raylaunch.core.protocol.commands import Level
from raylaunch.errors import EndKind
from raylaunch.plugins.latest_checkpoint.commands import FindLatest, UseLatest
from raylaunch.plugins.latest_checkpoint.events import LatestFound, Match

#: After this many failures before the first step, go back by one match.
MAX_FAILURES = 2


def hooks() -> CoordinatorHooks[CoordinatorState]:
    """Return this plugin's hooks for the coordinator."""
    return CoordinatorHooks(
        handlers={LatestFound: latest_found},
        before_generation=record_outcome,
        generation_formed=request_matches,
    )


@dataclass(slots=True, eq=False)
class Latest:
    """The paths that have replaced the `{latest:GLOB}` placeholders in one run, and the failures with these paths."""

    #: The last paths, and the generation that got them.
    paths: tuple[str | None, ...] = ()
    generation: int = 0
    #: The failures with these paths before the first step, and whether the run has gone back because of them.
    failures: int = 0
    went_back: bool = False
    skipped: set[Match] = field(default_factory=set)

    def choose(self, paths: tuple[str | None, ...], generation: int) -> None:
        """Record a generation's paths."""
        self.paths, self.generation = paths, generation

    def count_failure(self) -> None:
        """Count a generation that has failed before its first step."""
        self.failures += 1

    def clear_failures(self) -> None:
        """Record that training has continued."""
        self.failures, self.went_back = 0, False

    def go_back(self, skipped: list[Match]) -> None:
        """Skip these matches from now on."""
        self.skipped.update(skipped)
        self.went_back = True


def request_matches(state: CoordinatorState) -> None:
    """Start the lookup for a generation that has formed, if its command has placeholders."""
    if state.spec.latest:
        state.output.add(FindLatest(workers=(state.generation.members[0],), generation=state.generation.number))


def record_outcome(state: CoordinatorState) -> None:
    """Record how the last generation fared with its matches. Call this before the next one begins."""
    latest = state.run.plugins.get(Latest)
    incidents = state.run.incidents.recovering
    if latest.generation != state.generation.number or not any(latest.paths):
        return
    if state.generation.first_step_at is not None:
        latest.clear_failures()
    elif incidents and incidents[-1].cause()[1].ending.kind is not EndKind.NODE_LOST:  # no checkpoint's fault
        latest.count_failure()


def latest_found(state: CoordinatorState, event: LatestFound) -> None:
    """Choose a match of each pattern, and start the ranks."""
    if state.phase is not Phase.RUNNING or event.generation != state.generation.number or state.generation.exiting:
        return state.output.ignore("the generation has ended, or is about to")
    latest = state.run.plugins.get(Latest)
    if _paths(state, event) != latest.paths:  # the program has saved, even if its steps can't be seen
        latest.clear_failures()
    if latest.failures >= MAX_FAILURES and not latest.went_back:
        _go_back(state, event)
    paths = _paths(state, event)
    for pattern, path, before in zip(state.spec.latest, paths, latest.paths or paths, strict=True):
        if path:
            state.log(f"{{latest:{pattern}}} is {path}")
        elif before:
            why = f"{before} is gone, or its folder isn't shared by all nodes"
            state.log(f"nothing matches {pattern} on rank 0's node, so its argument is dropped: {why}", Level.WARNING)
        else:
            state.log(f"nothing matches {pattern} yet, so its argument is dropped, with the option that it belongs to")
    latest.choose(paths, event.generation)
    return state.output.add(UseLatest(workers=tuple(state.generation.members.values()), paths=paths))


def _go_back(state: CoordinatorState, event: LatestFound) -> None:
    """Skip the newest match of each pattern, unless it is the only one: without it, training would begin again."""
    skipped = []
    for newest, *older in filter(None, _usable(state, event)):
        advice = f"going back to {older[0].path}" if older else "there is no older match; remove it to begin at step 0"
        why = f"{MAX_FAILURES} generations have failed before their first step, so {newest.path} may be half-written"
        state.log(f"{why}: {advice}", Level.WARNING)
        skipped += [newest] if older else []
    state.run.plugins.get(Latest).go_back(skipped)


def _usable(state: CoordinatorState, event: LatestFound) -> list[list[Match]]:
    """Return each pattern's matches without the skipped ones, unless only those are left."""
    skipped = state.run.plugins.get(Latest).skipped
    return [[match for match in matches if match not in skipped] or list(matches) for matches in event.matches]


def _paths(state: CoordinatorState, event: LatestFound) -> tuple[str | None, ...]:
    return tuple(matches[0].path if matches else None for matches in _usable(state, event))
