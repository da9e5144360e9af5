"""The table of the causes of failures, with their origins, priorities and remedies.

A failure has two independent descriptions. `EndKind` is the observation, such as an exception or a signal. `Cause`
is the observation's meaning. The process that observes a failure chooses the cause once (see `classification.py`),
and stores it in the `Ending`. The coordinator then looks up three things in the cause's row:

- The `Origin` says whether the failure may count against a node (`decisions/exclusion.py`).
- The `Priority` selects the root cause among the failures of a generation (`root_cause.py`).
- The `Remedy` is the run's next action. Only `decide` in `restart_policy.py` reads this column.

To add a cause, add a row and its detection. A test compares the rows with the table in docs/reference/failures.md.
"""

from __future__ import annotations

import enum
import re

#: Matches the details of an ncclSystemError that was caused by a lack of shared memory.
SHARED_MEMORY_FULL = re.compile(r"/shm/nccl-.*No space left on device")
SHARED_MEMORY_REMEDY = (
    "start the container with a larger --shm-size; in Kubernetes mount an emptyDir with medium: Memory"
)


class Origin(enum.Enum):
    """Where a fault lies. The values are the words of the reference."""

    PEER = "another rank"
    PEER_OR_NODE = "another rank or the node"
    #: The fault would follow the program to any node. This includes the storage that all ranks share.
    PROGRAM = "the program"
    PROGRAM_OR_NODE = "the program or the node"
    #: This includes other processes on the node, which may kill a rank.
    NODE = "the node"
    UNKNOWN = "unknown"


class Priority(enum.IntEnum):
    """How well a failure explains an incident. Lower values are better, and the first three are primary failures."""

    SETUP_ERROR = 1
    RESOURCE_LOSS = 2
    RANK_ERROR = 3
    #: The process is gone, but that may be the consequence of another failure.
    TERMINATED = 4
    #: A communication error that may have originated on this rank.
    AMBIGUOUS = 5
    COLLATERAL = 6
    NO_ERROR = 7

    @property
    def is_primary(self) -> bool:
        return self <= Priority.RANK_ERROR


class Remedy(enum.Enum):
    """The action of a run after the failure of a rank. The values are the words of the reference.

    A spare that fails interrupts no training, so it ends a run only before the first generation. Later, a spare with
    either of the last two remedies is simply started again.
    """

    RESTART = "restart"
    EXCLUDE_NODE = "exclude the node"
    #: In the first generation, the user has probably made a mistake. Later, the same setup has worked on other nodes.
    END_RUN_OR_EXCLUDE_NODE = "end a new run, or else exclude the node"
    END_RUN = "end the run"


class Cause(str, enum.Enum):
    """The causes of a worker's termination. The first column is the name in the journal."""

    # fmt: off
    WRONG_SETUP    = "wrong_setup",    Origin.PROGRAM,         Priority.SETUP_ERROR,   Remedy.END_RUN
    UNFIT_NODE     = "unfit_node",     Origin.NODE,            Priority.SETUP_ERROR,   Remedy.END_RUN_OR_EXCLUDE_NODE
    UNHEALTHY_NODE = "unhealthy_node", Origin.NODE,            Priority.SETUP_ERROR,   Remedy.EXCLUDE_NODE
    FAILED_START   = "failed_start",   Origin.PROGRAM_OR_NODE, Priority.SETUP_ERROR,   Remedy.RESTART
    ECC_ERROR      = "ecc_error",      Origin.NODE,            Priority.RESOURCE_LOSS, Remedy.EXCLUDE_NODE
    LOST_NODE      = "lost_node",      Origin.NODE,            Priority.RESOURCE_LOSS, Remedy.RESTART
    OUT_OF_MEMORY  = "out_of_memory",  Origin.PROGRAM_OR_NODE, Priority.RESOURCE_LOSS, Remedy.RESTART
    NO_RESTART     = "no_restart_on",  Origin.PROGRAM,         Priority.RANK_ERROR,    Remedy.END_RUN
    WRONG_STATE    = "wrong_state",    Origin.PROGRAM,         Priority.RANK_ERROR,    Remedy.END_RUN
    DIVERGENCE     = "divergence",     Origin.PROGRAM,         Priority.RANK_ERROR,    Remedy.RESTART
    STORAGE_ERROR  = "storage_error",  Origin.PROGRAM,         Priority.RANK_ERROR,    Remedy.RESTART
    DEVICE_ERROR   = "device_error",   Origin.PROGRAM_OR_NODE, Priority.RANK_ERROR,    Remedy.RESTART
    EXCEPTION      = "exception",      Origin.PROGRAM_OR_NODE, Priority.RANK_ERROR,    Remedy.RESTART
    CRASH          = "crash",          Origin.PROGRAM_OR_NODE, Priority.RANK_ERROR,    Remedy.RESTART
    HANG           = "hang",           Origin.PROGRAM_OR_NODE, Priority.RANK_ERROR,    Remedy.RESTART
    KILL           = "kill",           Origin.NODE,            Priority.RANK_ERROR,    Remedy.RESTART
    FREEZE         = "freeze",         Origin.NODE,            Priority.RANK_ERROR,    Remedy.RESTART
    MISMATCH       = "mismatch",       Origin.PROGRAM,         Priority.TERMINATED,    Remedy.RESTART
    ABORT          = "abort",          Origin.PROGRAM_OR_NODE, Priority.TERMINATED,    Remedy.RESTART
    UNEXPLAINED    = "unexplained",    Origin.UNKNOWN,         Priority.TERMINATED,    Remedy.RESTART
    NETWORK_ERROR  = "network_error",  Origin.PEER_OR_NODE,    Priority.AMBIGUOUS,     Remedy.RESTART
    LOST_PEER      = "lost_peer",      Origin.PEER,            Priority.COLLATERAL,    Remedy.RESTART
    TIMEOUT        = "timeout",        Origin.UNKNOWN,         Priority.COLLATERAL,    Remedy.RESTART
    NONE           = "none",           Origin.UNKNOWN,         Priority.NO_ERROR,      Remedy.RESTART
    # fmt: on

    origin: Origin
    priority: Priority
    remedy: Remedy

    def __new__(cls, name: str, origin: Origin, priority: Priority, remedy: Remedy) -> Cause:  # noqa: PYI034
        cause = str.__new__(cls, name)
        cause._value_ = name
        cause.origin = origin
        cause.priority = priority
        cause.remedy = remedy
        return cause

    @classmethod
    def _missing_(cls, value: object) -> Cause | None:
        """Read the journals of 0e62da7c, in which some exceptions have the cause "typo"."""
        return cls.EXCEPTION if value == "typo" else None

    @property
    def is_collateral(self) -> bool:
        """Whether the failure looks like the consequence of another worker's failure."""
        return self.origin in (Origin.PEER, Origin.PEER_OR_NODE)

    @property
    def is_program_error(self) -> bool:
        return self.origin in (Origin.PROGRAM, Origin.PROGRAM_OR_NODE)
