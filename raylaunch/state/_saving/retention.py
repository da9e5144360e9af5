"""Decides which checkpoints stay. `checkpoints/directories.py` records the kinds, and deletes the other checkpoints.

A checkpoint competes only with later checkpoints of its own kind, so the saves that State makes on its own never
displace the saves that the program has asked for, unless the disk is full.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass
from typing import Literal

from raylaunch._public import set_public_module
from raylaunch.state._saving.candidates import CheckpointId

Kind = Literal["regular", "requested", "permanent"]
#: The kinds of which only the last `keep` checkpoints stay.
EXPIRING_KINDS: tuple[Kind, ...] = ("regular", "requested")


@dataclass(frozen=True, kw_only=True)
class Checkpoint:
    """A committed checkpoint. `State.checkpoints` returns a list of these.

    Example:
        ::

            newest = raylaunch.State.checkpoints("/shared/run-7")[-1]
            print(f"{newest.path} was written after {newest.step} steps")
    """

    #: The number of finished steps.
    step: int
    #: The checkpoint's directory or URL, without any password.
    path: str
    #: State retains the last `keep` checkpoints that are "regular", the last `keep` checkpoints that `State.save` has
    #: "requested", and all checkpoints that are "permanent".
    kind: Literal["regular", "requested", "permanent"]


def retained_names(kinds: Mapping[CheckpointId, Kind], *, keep: int) -> set[str]:
    """Return the permanent checkpoints and, for each other kind, the newest checkpoint of its last `keep` steps."""
    names = {checkpoint.name for checkpoint, kind in kinds.items() if kind == "permanent"}
    for kind in EXPIRING_KINDS:
        newest_by_step = {checkpoint.step: checkpoint.name for checkpoint in sorted(kinds) if kinds[checkpoint] == kind}
        names.update(list(newest_by_step.values())[-keep:])
    return names


def superseded_names(kinds: Mapping[CheckpointId, Kind]) -> list[str]:
    """Return the checkpoints that a full disk may cost, in the order in which to delete them.

    Even the last requested checkpoint goes once a newer checkpoint exists, or it could make all later saves fail.
    """
    older = sorted(kinds)[:-1]
    return [checkpoint.name for kind in EXPIRING_KINDS for checkpoint in older if kinds[checkpoint] == kind]


set_public_module("raylaunch.state", Checkpoint)
