"""The phases of a run, or of a launcher. `machine.TABLE` defines which phase may follow which."""

from __future__ import annotations

import enum


class Phase(str, enum.Enum):
    """The phase of a run."""

    NEW = "new"
    HELD = "held"  # a launcher between two runs: it keeps its groups and a warm spare in every slot
    RENDEZVOUS = "rendezvous"  # waiting until enough slots are ready
    PINGING = "pinging"  # checking which spares still answer
    FORMING = "forming"  # promoted workers load train_fn and join the process group
    RUNNING = "running"  # every rank is in train_fn or has returned
    SETTLING = "settling"  # the run has failed, and waits until the root cause is known
    STOPPING = "stopping"  # a stop was requested; the workers have `timeouts.stop` to end
    DONE = "done"


#: Phases with a live generation, which may commit checkpoints.
LIVE_PHASES = frozenset({Phase.FORMING, Phase.RUNNING, Phase.STOPPING})
