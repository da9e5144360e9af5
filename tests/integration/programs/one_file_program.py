"""A program in one file, as people write it for `torch.multiprocessing.spawn`. Usage: FOLDER."""

from __future__ import annotations

import dataclasses
import enum
import sys
from pathlib import Path
from typing import NamedTuple

import torch
import torch.distributed as dist

import raylaunch
from raylaunch.state._entries import tree


class Sample(NamedTuple):
    x: int


class Mode(enum.Enum):
    FAST = 1


@dataclasses.dataclass
class OnlyInArgs:
    mode: Mode


class Unmentioned:
    pass


class Net(torch.nn.Linear):
    class Head(torch.nn.Identity):
        pass

    def __init__(self) -> None:
        super().__init__(1, 1)
        self.head, self.activation = self.Head(), double


@torch.no_grad()
def double(x):
    return 2 * x


class Data(torch.utils.data.Dataset):
    def __len__(self) -> int:
        return 2

    def __getitem__(self, index: int) -> Sample:
        return Sample(index)


def load_error(load, *args, **kwargs):
    try:
        load(*args, **kwargs)
    except (ImportError, raylaunch.StateError) as error:
        return str(error)


def worker(folder, config, saved_state):  # Ray's own `__main__` has this name too
    path = folder / "model.pt"
    if dist.get_rank() == 0:
        torch.save(Net(), path)
    dist.barrier()
    model = torch.load(path, weights_only=False)
    assert (type(model), type(model.head), model.activation) == (Net, Net.Head, double)
    gathered = [None, None]
    dist.all_gather_object(gathered, config)
    assert gathered == [config, config]
    assert tree.loads(tree.dumps(config, {}), {}) == config
    assert "_ = Unmentioned" in load_error(torch.load, folder / "other.pt", weights_only=False)
    assert "_ = Unmentioned" in load_error(tree.loads, saved_state, {})
    method = ("fork", "spawn")[dist.get_rank()]
    loader = torch.utils.data.DataLoader(Data(), None, num_workers=1, timeout=100, multiprocessing_context=method)
    return list(loader), config


if __name__ == "__main__":
    folder = Path(sys.argv[1])
    config = OnlyInArgs(Mode.FAST)
    torch.save(Unmentioned(), folder / "other.pt")
    arguments = folder, config, tree.dumps(Unmentioned(), {})
    result = raylaunch.run(worker, args=arguments, num_workers=2, spares=0, max_restarts=0, log_dir=folder)
    for samples, returned in result:
        assert [(type(sample), sample.x) for sample in samples] == [(Sample, 0), (Sample, 1)]
        assert returned == config
    assert type(torch.load(folder / "model.pt", weights_only=False).head) is Net.Head
