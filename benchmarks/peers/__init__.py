"""The peers. Each module carries out an order with one launcher: `python -m benchmarks.peers.with_... FOLDER`.

Each peer does the following:

1. It reads the order, `FOLDER/order.json` (`Order`).
2. It starts the Ray cluster that it needs, and waits until the machine is quiet.
3. It writes the time to `FOLDER/called.json`, and calls its launcher with the task.
4. It writes `FOLDER/armed.json` when it is ready for a kill: `victim` is the process that represents the second node,
   `pids` are the ranks whose loss it is ready for (None: any rank), and `there` those on the second node that aren't
   the victim's descendants.
5. It exits with 0 when the launcher reports that the training has succeeded.

`benchmarks.experiment` kills ranks, measures times and cleans up. It is the same for all launchers.
"""

from __future__ import annotations

import json
import os
import uuid
from dataclasses import asdict, dataclass, field
from typing import Any

#: The number of steps that are timed after the first step of a recovery.
LATER_STEPS = 20
#: The share of the time for which saving may block training, under every launcher. It is the default of `State`.
OVERHEAD = 0.03


@dataclass(frozen=True)
class Order:
    """The task of a peer."""

    folder: str
    #: A function of `benchmarks.work`, or the path of a script in `benchmarks.programs`.
    task: str
    #: The smallest and the largest number of ranks.
    workers: tuple[int, int] = (4, 4)
    #: The number of nodes, which share the ranks equally.
    nodes: int = 1
    #: The run's limit for restarts.
    restarts: int = 3
    #: Options for this peer only.
    options: dict[str, Any] = field(default_factory=dict)

    def save(self) -> None:
        write(os.path.join(self.folder, "order.json"), asdict(self))

    @staticmethod
    def load(folder: str) -> Order:
        with open(os.path.join(folder, "order.json"), encoding="ascii") as file:
            found = json.load(file)
        return Order(**{**found, "workers": tuple(found["workers"])})

    @property
    def per_node(self) -> int:
        return self.workers[1] // self.nodes

    @property
    def command(self) -> list[str]:
        """The task, as the last arguments of torchrun."""
        if self.task.endswith(".py"):
            return [self.task, "--output_dir", self.folder, *self.options.get("arguments", ())]
        return ["-m", "benchmarks.work", self.folder, self.task]

    def tell(self, name: str, value: Any) -> None:
        """Write a file that the experiment waits for."""
        write(os.path.join(self.folder, f"{name}.json"), value)


def write(path: str, value: Any) -> None:
    """Write a JSON file atomically."""
    temporary = f"{path}.{uuid.uuid4().hex}"  # a pid isn't unique across hosts
    with open(temporary, "w", encoding="ascii") as file:
        json.dump(value, file)
    os.replace(temporary, path)
