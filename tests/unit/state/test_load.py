"""`State.load` reads some entries in a plain process."""

from __future__ import annotations

import dataclasses
from collections import OrderedDict

import pytest
import torch
import torch.distributed as dist
from torch import nn
from torch.distributed.checkpoint.format_utils import dcp_to_torch_save
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.fsdp import fully_shard

import raylaunch
from raylaunch import StateError
from tests.helpers.trainings import train
from tests.unit.state.entries import adapted_model, descend, tied_model, train_stages, whole


def test_any_step_of_a_sharded_model_is_loaded_and_nothing_is_written(cluster, tmp_path):
    path = tmp_path / "run"

    def load(*, step=None, is_sharded=False):
        model = nn.Sequential(nn.Linear(4, 7), nn.BatchNorm1d(7), nn.Dropout(), nn.Linear(7, 2))
        if is_sharded:
            fully_shard(model, mesh=init_device_mesh("cpu", (2,)))
        entries = {"model": model, "sum": None}
        saved = raylaunch.State.load(path, entries, step=step)
        assert saved.step == (step or 4)
        return {**whole(dict(model.named_parameters())), "sum": entries["sum"]}

    def modification_times():
        return {file: file.stat().st_mtime_ns for file in (path, *path.rglob("*"))}

    weights = {total: cluster.run("aaa", train, "fsdp", total, path=path)[0].weights for total in (2, 4)}
    before = modification_times()
    assert load().items() <= weights[4].items()
    assert load(step=2).items() <= weights[2].items()
    assert cluster.run("aa", load, is_sharded=True) == [load()] * 2
    assert cluster.run("aa", lambda: dist.get_rank() and load()) == [0, load()], "one rank may load on its own"
    assert modification_times() == before

    with pytest.raises(StateError, match=r"\[2, 4\]"):
        load(step=3)
    (max(path.iterdir()) / "__1_0.distcp").write_bytes(b"")
    with pytest.raises(StateError, match=r"damaged.*\[2, 4\]"):
        load()


def test_the_stages_of_a_pipeline_are_joined(cluster, tmp_path):
    (_, first), (_, second) = cluster.run("aa", train_stages, 2, is_sharded=True, path=tmp_path / "run")
    torch.manual_seed(0)
    layers = OrderedDict(
        linear0=nn.Linear(4, 4), norm0=nn.BatchNorm1d(4), linear1=nn.Linear(4, 4), norm1=nn.BatchNorm1d(4)
    )
    model = nn.Sequential(layers)
    raylaunch.State.load(tmp_path / "run", {"model": model})
    assert whole(model.state_dict()) == first["model"] | second["model"]
    assert convert(tmp_path / "run")["model"].keys() == model.state_dict().keys() - {"linear0.bias"}


def convert(path):
    dcp_to_torch_save(max(path.glob("step-*")), path / "all.pt")
    return torch.load(path / "all.pt")


def test_torch_converts_a_checkpoint_to_nested_state_dicts(tmp_path):
    model = tied_model()
    optimizer = torch.optim.Adam(model.parameters(), lr=0.5)
    descend(model, optimizer)
    others = {"gaps": [{}, 1, {}], "long": [*range(2000), torch.ones(1)], "a.b": (torch.ones(1), 2)}
    entries = {"model": model, "optimizer": optimizer, **others}
    raylaunch.State(entries, per_rank={"own": torch.ones(1)}, path=tmp_path).save()
    converted = convert(tmp_path)
    assert whole(converted["model"]) == whole(model.state_dict())
    assert converted["optimizer"]["param_groups"][0]["lr"] == 0.5
    assert converted["a.b"] == [1, 2]


def test_a_path_without_a_checkpoint_is_an_error_and_is_not_created(tmp_path):
    with pytest.raises(StateError, match="no checkpoint"):
        raylaunch.State.load(tmp_path / "typo", {"model": nn.Linear(1, 1)})
    assert list(tmp_path.iterdir()) == []


def test_only_the_requested_entries_must_fit(tmp_path):
    @dataclasses.dataclass
    class Config:
        width: int = 4

    model = adapted_model()
    entries = {"model": model, "config": Config(), "best": {"weight": torch.ones(1)}}
    raylaunch.State(entries, path=tmp_path, skip_frozen=["model"]).save()

    wanted = {"model": model, "best": None}
    raylaunch.State.load(tmp_path, wanted)
    assert wanted["best"] == entries["best"]
    problems = [
        ({"net": model}, "'model'"),
        ({"model": nn.Linear(1, 1)}, "another model"),
        ({"model": adapted_model()}, "skip_frozen"),
        ({"best": model}, "None"),
        ({"config": None}, "class"),
    ]
    for wrong_entries, fact in problems:
        with pytest.raises(StateError, match=fact):
            raylaunch.State.load(tmp_path, wrong_entries)
