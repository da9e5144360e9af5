"""A program in one file whose loaders have workers from multiprocessing's forkserver, the default of Python 3.14.

Usage: FOLDER MODE. MODE is `script` in a rank of `raylaunch run`, or the `isolation` with which `train` is launched.
The first rank is killed while its loader has a worker. Each rank writes the pids of its descendants into FOLDER.
"""

import dataclasses
import os
import signal
import sys
from pathlib import Path

import psutil
import torch

import raylaunch

START_METHOD = None if sys.version_info >= (3, 14) else "forkserver"
OFFSET = 100


@dataclasses.dataclass
class Batch:
    values: list[int]
    loaded_by_forkserver: bool


class Numbers(torch.utils.data.Dataset):
    def __len__(self) -> int:
        return 6

    def __getitem__(self, index: int) -> int:
        return OFFSET + index


def collate(values: list[int]) -> Batch:
    parent_command = " ".join(psutil.Process().parent().cmdline())
    return Batch(values=values, loaded_by_forkserver="multiprocessing.forkserver" in parent_command)


def train(folder: Path) -> list[int]:
    restart_count = raylaunch.get_context().restart_count
    options = {"num_workers": 1, "collate_fn": collate, "multiprocessing_context": START_METHOD}
    with raylaunch.State({"seen": []}, path=folder / "checkpoints") as state:
        loader = state.loader(Numbers(), global_batch_size=2, shuffle=False, **options)
        for _epoch in state.epochs(1):
            for index, batch in loader:
                assert type(batch) is Batch
                assert batch.loaded_by_forkserver
                if index == 1:
                    pids = [str(child.pid) for child in psutil.Process().children(recursive=True)]
                    (folder / f"pids-{restart_count}").write_text(" ".join(pids))
                    if restart_count == 0:
                        os.kill(os.getpid(), signal.SIGKILL)
                state["seen"] += batch.values
        return state["seen"]


if __name__ == "__main__":
    folder = Path(sys.argv[1])
    mode = sys.argv[2]
    if mode == "script":
        seen = train(folder)
    else:
        options = {"isolation": mode, "spares": 0, "max_restarts": 1, "log_dir": folder / "runs"}
        seen = raylaunch.run(train, args=(folder,), num_workers=1, **options)[0]
    assert seen == [100, 101, 102, 103, 104, 105], seen
