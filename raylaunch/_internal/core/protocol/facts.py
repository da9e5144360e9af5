"""The facts about a run, from which `raylaunch report` is built.

The coordinator's observer creates the facts, and the driver appends them to the journal. Every later release reads
them, so a new field needs a default. Any other change needs a new `record.FORMAT`, and a conversion in
`cli/report/old_formats.py`. docs/reference/run-record.md describes the format.
"""

from __future__ import annotations

import enum
from dataclasses import dataclass, field
from typing import Any

from raylaunch._internal.core.protocol.commands import Outcome
from raylaunch._result import Costs, Recovery


@dataclass(frozen=True)
class Saved:
    """Describes how much of a run's progress `raylaunch.State` had saved at the last reported step."""

    #: The step of the last committed snapshot, or None if there is no snapshot.
    snapshot_step: int | None
    #: The step of the last committed checkpoint, or None if there is no checkpoint.
    checkpoint_step: int | None
    #: The number of completed steps that would have to be repeated after a failure.
    steps_at_risk: int
    #: The number of completed steps that would have to be repeated if the snapshots were lost too.
    steps_since_checkpoint: int
    #: The measured fraction of the training loop's time that was blocked by saving, over all generations. None before
    #: the first step.
    overhead: float | None


class Stage(str, enum.Enum):
    """The stages into which the time of a run is divided."""

    WAITING = "waiting for resources"
    STARTING = "starting workers"
    FORMING = "forming the group"
    #: No fact has this stage. The report splits it off from `TRAINING`, at a generation's first step.
    SETUP = "the program's set-up"
    TRAINING = "training"
    ENDING = "ending"


@dataclass(frozen=True, kw_only=True)
class Fact:
    """Base class of all facts."""

    #: The time on the driver's monotonic clock. Two facts are equal if they differ only in their time.
    at: float = field(compare=False)


@dataclass(frozen=True, kw_only=True)
class RunBegan(Fact):
    """The user has requested the run. `options` has the fields of `RunSpec`, as plain values."""

    options: dict[str, Any]
    ray_start_seconds: float


@dataclass(frozen=True, kw_only=True)
class Identified(Fact):
    """The program's command line without its secrets, and its git commit if known. The last such fact counts."""

    command: str
    commit: str = ""


@dataclass(frozen=True, kw_only=True)
class Warned(Fact):
    """State, an integration or a node has shown a message on the driver's console."""

    text: str


@dataclass(frozen=True, kw_only=True)
class StageBegan(Fact):
    """A generation has entered a stage. `world_size` is 0 until the generation has its ranks."""

    generation: int
    stage: Stage
    world_size: int


@dataclass(frozen=True, kw_only=True)
class TrainingBegan(Fact):
    """A rank of a generation has finished its first step."""

    generation: int


@dataclass(frozen=True, kw_only=True)
class Stepped(Fact):
    """A generation, which has resumed from the step `loaded`, has reached `step`."""

    generation: int
    step: int
    loaded: int
    #: The highest step of all generations, or -1 if their steps aren't comparable.
    highest: int
    #: The planned number of steps, or 0 if it is unknown.
    total: int
    saved: Saved | None


@dataclass(frozen=True, kw_only=True)
class Replanned(Fact):
    """A planned change, such as growth or a smaller micro-batch, has ended a generation."""

    generation: int
    reason: str


@dataclass(frozen=True, kw_only=True)
class Failed(Fact):
    """Training has stopped because of a failure. A later fact with the same `number` corrects the root cause."""

    number: int
    #: The generation that failed, or 0 if a worker failed to start.
    generation: int
    #: What has happened, such as "killed by SIGKILL", and a whole sentence that also says where.
    cause: str
    text: str
    #: The rank of the root cause, and the generation in whose folder that rank has its logs.
    rank: int | None
    rank_generation: int
    node: str
    is_node_lost: bool
    traceback: str


@dataclass(frozen=True, kw_only=True)
class Recovered(Fact):
    """The cost of the recovery from a generation's failure. A later fact with the same `number` updates the cost."""

    number: int
    failed_generation: int
    recovery: Recovery


@dataclass(frozen=True, kw_only=True)
class NodeChanged(Fact):
    """The run has begun to use a node, or the node's state has changed."""

    node: str
    name: str
    address: str = ""
    lost: bool = False
    draining: bool = False
    #: Why the run excludes the node, or an empty string if it doesn't.
    exclusion: str = ""


@dataclass(frozen=True, kw_only=True)
class Totaled(Fact):
    """The run's costs so far."""

    costs: Costs


@dataclass(frozen=True, kw_only=True)
class RunEnded(Fact):
    """The coordinator or the driver has ended the run."""

    outcome: Outcome
    reason: str
