"""A program in one file, as people write it for `torch.multiprocessing.spawn`. Usage: FOLDER."""

from __future__ import annotations

import dataclasses
import enum
import os
import pickle
import sys
from pathlib import Path
from typing import NamedTuple

import torch
import torch.distributed as dist

import raylaunch


class Sample(NamedTuple):
    x: int


class Mode(enum.Enum):
    FAST = 1


@dataclasses.dataclass
class OnlyInArgs:
    mode: Mode


class NotSent:
    class Inner:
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


def worker(path, config, inner):  # Ray's own `__main__` has this name too
    if not path.exists():
        dist.barrier()
        if dist.get_rank() == 0:
            torch.save(Net(), path)
            os._exit(1)
        dist.barrier()
    model = torch.load(path, weights_only=False)
    assert (type(model), type(model.head), model.activation) == (Net, Net.Head, double)
    gathered = [None, None]
    dist.all_gather_object(gathered, config)
    assert gathered == [config, config]
    assert type(pickle.loads(pickle.dumps(inner, protocol=2))) is type(inner)
    method = ("fork", "spawn")[dist.get_rank()]
    loader = torch.utils.data.DataLoader(Data(), None, num_workers=1, timeout=100, multiprocessing_context=method)
    return list(loader), config, inner


if __name__ == "__main__":
    saved = Path(sys.argv[1], "model.pt")
    arguments = saved, OnlyInArgs(Mode.FAST), NotSent.Inner()
    options = {"num_workers": 2, "spares": 0, "max_restarts": 1, "log_dir": sys.argv[1]}
    result = raylaunch.run(worker, args=arguments, **options)
    assert result.restarts == 1
    for samples, returned, nested in result:
        assert [(type(sample), sample.x) for sample in samples] == [(Sample, 0), (Sample, 1)]
        assert returned == arguments[1]
        assert type(nested) is NotSent.Inner
    assert type(torch.load(saved, weights_only=False).head) is Net.Head
