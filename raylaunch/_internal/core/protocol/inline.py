"""Passes a value to an actor without Ray's object store. The driver and the agents send the `WorkerConfig` this way.

The config contains the driver's credentials, and a full object store spills its objects to files that all users can
read. Ray 2.60 also puts an ordinary argument into the object store if the argument exceeds 100 KB. It sends smaller
arguments inside the call, up to a total of 10 MB, which is more than Linux allows for the environment of a program.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

import ray.cloudpickle

PIECE_BYTES = 64 * 1024


def to_pieces(value: Any) -> list[bytes]:
    """Pickle a value that contains no Ray objects. Each piece of the result must be a separate argument of the call."""
    data = ray.cloudpickle.dumps(value)
    return [data[start : start + PIECE_BYTES] for start in range(0, len(data), PIECE_BYTES)]


def from_pieces(pieces: Sequence[bytes]) -> Any:
    return ray.cloudpickle.loads(b"".join(pieces))
