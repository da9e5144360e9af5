"""Chooses the path that replaces `{latest:GLOB}` in each generation (ADR 6).

The placeholder lets an unmodified script resume after a restart::

    raylaunch run train.py '--resume={latest:out/checkpoint-*}'

All ranks must resume from the same checkpoint, and ranks of the previous generation may still be saving one. So a new
rank doesn't count as joined until the older ranks on its node have exited, and its program doesn't start until the path
is known. When all ranks have joined, rank 0's worker searches for matches, and the coordinator sends the chosen path to
every rank.

The choice is normally the newest match. But if two generations fail with that checkpoint before their first step, it
may be half-written. The coordinator then falls back to the previous match, and skips the suspect checkpoint until it is
modified. If the previous match fails too, the coordinator doesn't fall back further, because the cause is probably not
the checkpoint.

`workers/forks/latest_placeholder.py` parses, matches and replaces the placeholders.
"""

from __future__ import annotations

from raylaunch._internal.core.coordinator.state import CoordinatorState, Phase
from raylaunch._internal.core.protocol.commands import FindLatest, Level, UseLatest
from raylaunch._internal.core.protocol.events import LatestFound, Match
from raylaunch._internal.failures.endings import EndKind

#: Fall back to the previous match after this many generations have failed before their first step.
MAX_FAILURES = 2


def request_matches(state: CoordinatorState) -> None:
    """Ask rank 0's worker to search for checkpoints, if the command line contains placeholders."""
    if state.spec.latest:
        state.output.add(FindLatest(workers=(state.generation.members[0],), generation=state.generation.number))


def record_outcome(state: CoordinatorState) -> None:
    """Before a new generation begins, record whether the last generation managed to resume from its checkpoints."""
    choice = state.run.checkpoint_choice
    incidents = state.run.incidents.recovering
    if choice.generation != state.generation.number or not any(choice.paths):
        return
    if state.generation.first_step_at is not None:
        choice.clear_failures()
    elif incidents:
        root_cause = incidents[-1].root_cause().failure
        if root_cause.ending.kind is not EndKind.NODE_LOST:  # a bad checkpoint can't cause the loss of a node
            choice.count_failure()


def latest_found(state: CoordinatorState, event: LatestFound) -> None:
    """Choose a match of each pattern, and start the ranks."""
    is_running = state.phase is Phase.RUNNING and event.generation == state.generation.number
    if not is_running or state.generation.exiting:
        state.output.ignore("the generation has ended, or is about to")
        return

    choice = state.run.checkpoint_choice
    # A new checkpoint proves that the program makes progress, even if raylaunch can't observe its steps.
    if _newest_paths(state, event) != choice.paths:
        choice.clear_failures()
    if choice.failures >= MAX_FAILURES and not choice.has_fallen_back:
        _fall_back(state, event)

    paths = _newest_paths(state, event)
    previous_paths = choice.paths or paths
    for pattern, path, previous_path in zip(state.spec.latest, paths, previous_paths, strict=True):
        _log_choice(state, pattern, path, previous_path)
    _warn_about_later_files(state, event)
    choice.choose(paths, event.generation)
    state.output.add(UseLatest(workers=tuple(state.generation.members.values()), paths=paths))


def _log_choice(state: CoordinatorState, pattern: str, path: str | None, previous_path: str | None) -> None:
    """Tell the user which path replaces a placeholder, and warn if an earlier checkpoint has disappeared."""
    if path:
        state.log(f"{{latest:{pattern}}} is {path}")
    elif previous_path:
        reason = f"{previous_path} is gone, or its directory isn't shared by all nodes"
        state.log(f"nothing matches {pattern} on rank 0's node, so its argument is dropped: {reason}", Level.WARNING)
    else:
        state.log(f"nothing matches {pattern} yet, so the argument and its option are dropped")


def _warn_about_later_files(state: CoordinatorState, event: LatestFound) -> None:
    """Name a match that this run has written after the chosen one. Only the user knows if it is a whole checkpoint."""
    choice = state.run.checkpoint_choice
    if choice.initial_matches is None:
        choice.initial_matches = {match for matches in event.matches for match in matches}
    for pattern, matches in zip(state.spec.latest, _usable_matches(state, event), strict=True):
        last_written = max(matches, key=lambda match: match.changed, default=None)
        if last_written is not None and last_written != matches[0] and last_written not in choice.initial_matches:
            state.log(
                f"{last_written.path} matches {pattern} too, and this run has written it after {matches[0].path}, which"
                " has the higher number. If it is the later checkpoint, choose a pattern that matches only such files",
                Level.WARNING,
            )


def _fall_back(state: CoordinatorState, event: LatestFound) -> None:
    """Skip the newest match of each pattern. A sole match is kept, so that training doesn't restart from step 0."""
    skipped = []
    for matches in _usable_matches(state, event):
        if not matches:
            continue
        newest_match, *older_matches = matches
        if older_matches:
            skipped.append(newest_match)
            advice = f"falling back to {older_matches[0].path}"
        else:
            advice = "there is no older checkpoint; remove this one to start from step 0"
        reason = f"{MAX_FAILURES} generations failed before their first step"
        state.log(f"{newest_match.path} may be half-written ({reason}): {advice}", Level.WARNING)
    state.run.checkpoint_choice.fall_back(skipped)


def _usable_matches(state: CoordinatorState, event: LatestFound) -> list[list[Match]]:
    """Return the matches of each pattern that are not skipped. If all are skipped, return all of them."""
    skipped = state.run.checkpoint_choice.skipped
    matches_by_pattern = []
    for matches in event.matches:
        trusted_matches = [match for match in matches if match not in skipped]
        matches_by_pattern.append(trusted_matches or list(matches))
    return matches_by_pattern


def _newest_paths(state: CoordinatorState, event: LatestFound) -> tuple[str | None, ...]:
    """Return the path of each pattern's newest usable match, or None for a pattern without matches."""
    return tuple(matches[0].path if matches else None for matches in _usable_matches(state, event))
