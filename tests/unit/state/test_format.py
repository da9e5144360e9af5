"""Checkpoints outlive releases. `formats/` has a checkpoint of the current format, which two ranks have written.

To add the checkpoint of format N, run
`torchrun --nproc-per-node=2 tests/unit/state/test_format.py tests/unit/state/formats/N`.

The checkpoint of format 1 has `Position.order` instead of `loaders`, and lacks the later fields of `Structure`.
`tests/stored/` has the checkpoints of single releases.
"""

from __future__ import annotations

import dataclasses
import json
import pickle
import pkgutil
import re
import shutil
import sys
import zlib
from pathlib import Path

import pytest
import torch
import torch.distributed as dist
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.fsdp import fully_shard

import raylaunch
from raylaunch._internal.failures.errors import CheckpointError
from raylaunch.state import _format as saved_format

pytestmark = pytest.mark.filterwarnings("ignore:TypedStorage is deprecated", "ignore:torch.distributed is disabled")

FORMATS = Path(__file__).with_name("formats")
STORED = Path(__file__).parents[2] / "stored"


def train(path, total):
    """Train with a gradient that doesn't depend on the world size. Return the first step and the State."""
    model = torch.nn.Linear(1, 4, bias=False)
    model.weight.data = torch.arange(4.0).view(4, 1)
    if dist.is_initialized():
        fully_shard(model, mesh=init_device_mesh("cpu", (dist.get_world_size(),)))
    optimizer = torch.optim.SGD(model.parameters(), lr=0.5, momentum=0.5)
    with raylaunch.State({"model": model, "optimizer": optimizer, "steps": set(), "samples": []}, path=path) as state:
        first_step = state.step
        batches = state.loader(range(10), global_batch_size=2, seed=7).endless()
        for step in state.steps(total):
            state["samples"].append(int(next(batches)[0]))
            state["steps"].add(step)
            model(torch.ones(1)).sum().backward()
            optimizer.step()
            optimizer.zero_grad()
    return first_step, state


def test_training_continues_from_a_checkpoint_of_the_current_format(tmp_path):
    shutil.copytree(FORMATS / str(saved_format.FORMAT_VERSION), tmp_path, dirs_exist_ok=True)
    assert raylaunch.State.peek(tmp_path).world_size == 2
    first_step, state = train(tmp_path, total=4)
    assert first_step == 2
    assert state["steps"] == {0, 1, 2, 3}
    assert state["model"].weight.flatten().tolist() == [start - 3.0625 for start in range(4)]
    assert state["samples"] == torch.randperm(10, generator=torch.Generator().manual_seed(7))[:8:2].tolist()


def test_an_accumulating_loop_of_7336ade5_continues_after_its_upgrade_step(tmp_path):
    """This loop has written the checkpoint after step 4, with `global_batch_size=2, batches_per_step=2`."""

    def train_epochs(path, **options):
        with raylaunch.State({"samples": []}, path=path, **options) as state:
            first_step = state.step
            loader = state.loader(range(12), global_batch_size=4, micro_batch_size=2, seed=7)
            for _ in state.epochs(2):
                for _, batch in loader:
                    state["samples"] += batch.tolist()
        samples = state["samples"]
        return first_step, [sorted(samples[start : start + 4]) for start in range(0, len(samples), 4)]

    _, expected_steps = train_epochs(tmp_path / "uninterrupted")
    assert len(expected_steps) == 6
    shutil.unpack_archive(STORED / "7336ade5" / "state.zip", tmp_path / "resumed")
    with pytest.raises(raylaunch.StateError, match="global_batch_size"):
        train_epochs(tmp_path / "resumed")
    assert train_epochs(tmp_path / "resumed", hyperparameter_policy="program") == (4, expected_steps)


def test_a_checkpoint_names_only_the_module_of_the_format(tmp_path):
    train(tmp_path, total=1)
    data = b"".join(file.read_bytes() for file in tmp_path.glob("*/*"))
    modules = b"|".join(module.name.encode() for module in pkgutil.iter_modules(raylaunch.__path__))
    assert set(re.findall(rb"raylaunch\.(?:%b)\b[a-z_.]*" % modules, data)) == {b"raylaunch.state._format"}


def test_a_new_field_gets_its_default(monkeypatch):
    data = pickle.dumps(saved_format.Position(step=3))

    @dataclasses.dataclass(frozen=True, kw_only=True)
    class LaterPosition(saved_format.Position):
        added: list = dataclasses.field(default_factory=list)

    monkeypatch.setattr(saved_format, "Position", LaterPosition)
    assert pickle.loads(data) == LaterPosition(step=3, added=[])


@pytest.mark.parametrize("is_renamed", [False, True])
@pytest.mark.parametrize("fields", [{}, {"format": saved_format.FORMAT_VERSION + 1}], ids=["older", "newer"])
def test_another_format_is_an_error_and_is_never_deleted(tmp_path, fields, is_renamed):
    train(tmp_path, total=1)
    train(tmp_path, total=2)
    older, newer = sorted(tmp_path.iterdir())
    for folder in (older, newer):
        (folder / ".requested").touch()
    body = json.dumps({**fields, "step": 2}).encode()
    (newer / ".committed").write_bytes(b"%08x\n%b" % (zlib.crc32(body), body))
    if is_renamed:
        newer = newer.rename(tmp_path / "best")

    with pytest.raises(CheckpointError, match="checkpoint format"):
        train(tmp_path, total=3)
    with pytest.raises(CheckpointError, match="checkpoint format"):
        raylaunch.State.peek(tmp_path)

    raylaunch.State({}, path=tmp_path, first_step=5, keep=1).save()
    assert not older.exists()
    assert (newer / ".committed").exists()


if __name__ == "__main__":
    dist.init_process_group("gloo")
    train(sys.argv[1], total=2)
    dist.destroy_process_group()
