"""What the tests of State observe: the outcomes of ranks, the checkpoints in a path, and the warnings."""

from __future__ import annotations

from pathlib import Path

from raylaunch import StateError
from raylaunch.state._saving.checkpoints import storage


def first_step(outcomes) -> int:
    assert not any(isinstance(one, Exception) or one is None for one in outcomes), outcomes
    (first,) = {min(outcome.samples) for outcome in outcomes}
    return first


def error_of(outcomes, error_class: type[Exception] = StateError) -> str:
    errors = [str(one) for one in outcomes if isinstance(one, error_class)]
    assert errors, outcomes
    return errors[0]


def steps_in(path: Path) -> list[int]:
    return sorted(int(one.parent.name.split("-")[1]) for one in path.glob(f"*/{storage.COMMIT_MARKER}"))


def said(caplog) -> list[str]:
    """Return State's warnings, except those that only say where training continues."""
    messages = [
        record.getMessage() for record in caplog.records if record.name == "raylaunch" and record.levelname != "INFO"
    ]
    return [message for message in messages if "continuing from" not in message]
