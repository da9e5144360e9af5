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
from raylaunch.state._format import SmallTensor
from tests.helpers.recipes import recipe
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


def layered_model(numbers):
    """Return some layers of a model, under their names in the whole model. Each part has the same table."""
    model = nn.Sequential()
    model.register_buffer("table", torch.arange(3.0))
    for number in numbers:
        torch.manual_seed(number)
        model.add_module(f"layer{number}", nn.Linear(4, 4))
        model[-1].bias.requires_grad_(number != 3)
    return model


def train_interleaved(path):
    from torch.distributed.pipelining import PipelineStage, ScheduleInterleaved1F1B

    rank = dist.get_rank()
    parts = [layered_model([number]) for number in (rank, rank + 2)]
    stages = [PipelineStage(part, rank + 2 * index, 4, torch.device("cpu")) for index, part in enumerate(parts)]
    schedule = ScheduleInterleaved1F1B(stages, n_microbatches=2, loss_fn=nn.functional.mse_loss)
    optimizer = torch.optim.SGD(nn.ModuleList(parts).parameters(), lr=0.1)
    entries = {"model": [stage.submod for stage in stages], "optimizer": optimizer}
    with raylaunch.State(entries, path=path, skip_frozen=["model"], pipeline_stage=rank) as state:
        for _ in state.steps(2):
            schedule.step(*([] if rank else [torch.ones(2, 4)]), target=torch.ones(2, 4) if rank else None)
            optimizer.step()
            optimizer.zero_grad()
    return whole(parts[0].state_dict() | parts[1].state_dict())


def test_the_parts_of_an_interleaved_pipeline_are_joined(cluster, tmp_path):
    path = tmp_path / "run"
    first, second = cluster.run("aa", train_interleaved, path)
    model = layered_model(range(4))
    raylaunch.State.load(path, {"model": model})
    assert whole(model.state_dict()) == first | second != whole(layered_model(range(4)).state_dict())

    with pytest.raises(StateError, match="whole model"):
        raylaunch.State.load(path, {"model": [layered_model([0]), layered_model([2])]})
    with pytest.raises(StateError, match=r"lacks model\.layer4"):
        raylaunch.State.load(path, {"model": layered_model(range(5))})
    model.layer3.bias.zero_()
    with pytest.raises(StateError, match=r"frozen parameter model\.layer3\.bias"):
        raylaunch.State.load(path, {"model": model})


def test_different_layers_with_one_name_are_not_joined(tmp_path):
    raylaunch.State({"model": [nn.Linear(2, 2), nn.Linear(2, 2)]}, path=tmp_path).save()
    with pytest.raises(StateError, match="named weight"):
        raylaunch.State.load(tmp_path, {"model": nn.Linear(2, 2)})
    raylaunch.State.load(tmp_path, {"model": [nn.Linear(2, 2), nn.Linear(2, 2)]})


@pytest.mark.filterwarnings("ignore:torch.distributed is disabled")
def test_export_a_model_from_per_rank(cluster, tmp_path):
    path = tmp_path / "run"

    def save():
        model = tied_model()
        nn.init.constant_(next(model.parameters()), dist.get_rank())
        raylaunch.State({}, per_rank={"model": model}, path=path).save()
        return whole(model.state_dict())

    saved = cluster.run("aa", save)
    model = tied_model()
    with pytest.raises(StateError, match="Export a model from per_rank"):
        raylaunch.State.load(path, {"model": model})
    for rank in (0, 1):
        names = {"model": model, "rank": rank, "checkpoint_directory": max(path.glob("step-*"))}
        exec(recipe("Export a model from per_rank"), names)
        assert whole(model.state_dict()) == saved[rank]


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


def test_a_converted_checkpoint_of_lightning_has_no_class_of_raylaunch(tmp_path):
    class Extras:
        def state_dict(self):
            return {"score": SmallTensor(torch.tensor(0.5))}

        def load_state_dict(self, state):
            pass

    raylaunch.State({"extras": Extras()}, path=tmp_path).save()
    assert convert(tmp_path)["extras"] == {"score": [0.5]}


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
