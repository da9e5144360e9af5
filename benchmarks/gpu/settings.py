"""What the command line and the machine decide. The programs read the settings, and the results include them."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Literal

#: Only a real GPU trains the full model, and only its figures may be published.
Hardware = Literal["gpu", "simulated gpu", "cpu"]


@dataclass(frozen=True, kw_only=True)
class Settings:
    """The settings of one experiment.

    Attributes:
        sequences: The size of a batch.
        minute_seconds: The length of "the first minute" and of "the minute after a restart".
        blocks: How often the scenario `snapshots` times each kind of copy.
        patience_seconds: A longer wait for an event is a failure.
        storage: The directory for the experiment's checkpoints.
    """

    hardware: Hardware
    layers: int
    sequences: int
    minute_seconds: float
    blocks: int
    patience_seconds: float
    is_compiled: bool = False
    storage: str = ""
