"""The peers. Each module carries out an order with one launcher: `python -m benchmarks.peers.MODULE FOLDER`.

Each peer does the following:

1. It reads the order, `FOLDER/order.json` (`Order`).
2. It starts the Ray cluster that it needs, and waits until the machine is quiet.
3. It writes the time to `FOLDER/called.json`, and calls its launcher with the task.
4. For a function, it writes `FOLDER/armed.json` when it is ready for a kill: `victim` is the second node's raylet,
   `pids` are the ranks whose loss it is ready for (None: any rank), and `there` those on the second node that aren't
   the victim's descendants.
5. It exits with 0 when the launcher reports that the training has succeeded.

`benchmarks.experiment` kills ranks, measures times and cleans up. It is the same for all launchers.
"""

from __future__ import annotations

import importlib
import json
import os
import sys
import uuid
from dataclasses import asdict, dataclass, field
from typing import Any

OURS = "raylaunch"
TORCHRUN = "torchrun"
RAY_TRAIN = "Ray Train"
SPAWN = "mp.spawn"
#: A run's limit for restarts. Some peers need several restarts for one failure.
MAX_RESTARTS = 6
PROGRAMS = os.path.join(os.path.dirname(os.path.dirname(os.path.abspath(__file__))), "programs")
#: The modules in that folder. Each is a script, and the first two also have the function `train`.
TOY = "train_ddp"
PROJECT = "lora.finetune"
COMPILED_PROJECT = "lora.compiled"
UNSHARED_PROJECT = "lora.unshared"
#: These modules have only the function `train`, which needs a `TorchTrainer`.
SHARDS = "shards"
REPORTS = "reports"


@dataclass(frozen=True)
class Order:
    """The task of a peer. The nodes share the ranks equally."""

    folder: str
    launcher: str
    ranks: int
    nodes: int = 1
    program: str = TOY
    #: Whether each rank of a function reserves a GPU.
    use_gpu: bool = False
    #: Values that only the program reads.
    settings: dict[str, Any] = field(default_factory=dict)

    def save(self) -> None:
        write(os.path.join(self.folder, "order.json"), asdict(self))

    @staticmethod
    def load(folder: str) -> Order:
        with open(os.path.join(folder, "order.json"), encoding="ascii") as file:
            found = json.load(file)
        return Order(**found)

    @property
    def per_node(self) -> int:
        return self.ranks // self.nodes

    def command(self, *options: str) -> list[str]:
        """Return the line that launches the script on one node."""
        if self.launcher == OURS:
            launcher = ["raylaunch", "run", f"--log-dir={self.folder}"]
        else:
            launcher = ["torch.distributed.run"]
        common = [f"--nproc-per-node={self.per_node}", f"--max-restarts={MAX_RESTARTS}"]
        script = os.path.join(PROGRAMS, *self.program.split(".")) + ".py"
        return [sys.executable, "-m", *launcher, *options, *common, script, self.folder]

    def train(self) -> None:
        """In a rank, import the program and call its function."""
        importlib.import_module(f"benchmarks.programs.{self.program}").train(self.folder)

    def tell(self, name: str, value: Any) -> None:
        """Write a file that the experiment waits for."""
        write(os.path.join(self.folder, f"{name}.json"), value)


def write(path: str, value: Any) -> None:
    """Write a JSON file atomically."""
    temporary = f"{path}.{uuid.uuid4().hex}"  # a pid isn't unique across hosts
    with open(temporary, "w", encoding="ascii") as file:
        json.dump(value, file)
    os.replace(temporary, path)
