"""A new run is refused if its model has other settings, but not for anything that varies between correct jobs."""

import contextlib
import copy
import pickle

import pytest
import torch
import torch.distributed as dist
from torch import nn
from torch.distributed.algorithms._checkpoint.checkpoint_wrapper import checkpoint_wrapper
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.fsdp import fully_shard

import raylaunch
from raylaunch import StateError
from raylaunch.state._checks.experiment import settings


class Custom(nn.Module):
    def __init__(self, show):
        super().__init__()
        self.scale = nn.Parameter(torch.rand(()))
        self.show = show

    def extra_repr(self):
        return self.show(self)


def build(dropout=0.0, activation=nn.Tanh):
    return nn.Sequential(nn.Linear(2, 2), activation(), nn.Dropout(dropout), nn.BatchNorm1d(2))


def train(path, model, *, is_late=False, total=2, **options):
    """Return the steps that this call has made."""
    with raylaunch.State({} if is_late else {"model": model}, path=path, **options) as state:
        if is_late:
            state["model"] = model
        return list(state.steps(total))


@pytest.mark.parametrize("is_late", [False, True])
def test_another_dropout_is_refused_until_the_program_accepts_it(tmp_path, is_late):
    train(tmp_path, build(), is_late=is_late)
    model = build(0.3)
    weight = model[0].weight.clone()
    for policy in ("error", "saved", "program"):
        with pytest.raises(StateError, match=r'model\.2 is .*p=0\.3.* was .*p=0\b.*ignore_warnings=\["settings"\]'):
            train(tmp_path, model, is_late=is_late, hyperparameter_policy=policy, ignore_warnings=["data"])
    assert torch.equal(model[0].weight, weight)
    assert train(tmp_path, build(0), is_late=is_late) == []
    assert train(tmp_path, model, is_late=is_late, total=3, ignore_warnings=["settings"]) == [2]
    assert train(tmp_path, build(0.3), is_late=is_late, total=4) == [3]


@pytest.mark.parametrize(
    ("old", "new", "message"),
    [
        (build, lambda: build(activation=nn.GELU), "GELU.*Tanh"),
        (lambda: Custom(lambda _: "top_k=2"), lambda: Custom(lambda _: "top_k=1"), "top_k=1.*top_k=2"),
        (
            lambda: nn.Conv2d(4, 4, 3, padding=1, dilation=2, padding_mode="reflect"),
            lambda: nn.Conv2d(4, 4, 3, padding=1, dilation=2, padding_mode="circular"),
            "circular.*reflect",
        ),
    ],
)
def test_a_refusal_shows_both_values(tmp_path, old, new, message):
    train(tmp_path, old())
    with pytest.raises(StateError, match=message):
        train(tmp_path, new())


def test_what_varies_between_jobs_is_not_compared(tmp_path):
    def model(job):
        return nn.Sequential(
            Custom(lambda self: f"scale={self.scale.item()}"),
            Custom(lambda self: f"cache=/scratch/{job}, at={object.__repr__(self)}, device={job}, flash={job == 1}"),
            Custom(lambda self: self.missing),
            type(f"Kernel{job}", (nn.LayerNorm,), {})(2),
            nn.ReLU(inplace=job == 1),
        )

    train(tmp_path, model(1))
    assert train(tmp_path, model(2), total=3) == [2]


def test_a_setting_that_a_skipped_stage_has_annealed_is_not_compared(tmp_path):
    def job(total):
        model = build(0.5)
        with raylaunch.State({"model": model}, path=tmp_path / "first") as state:
            for _ in state.steps(2):
                model[2].p /= 2
        return train(tmp_path / "copy", copy.deepcopy(model), total=total), train(tmp_path / "same", model, total=total)

    job(2)
    assert job(3) == ([2], [2])


@pytest.mark.parametrize("source", ["peek", "step", "options"])
def test_a_model_may_be_built_from_saved_values(tmp_path, source):
    def job(total):
        options = {"dropout": 0.5}
        entries = {"options": options} if source == "options" else {}
        if source == "peek":
            entries["model"] = build(0.1 if raylaunch.State.peek(tmp_path) else 0.5)
        with raylaunch.State(entries, path=tmp_path) as state:
            if source != "peek":
                state["model"] = build(state.step / 10 if source == "step" else options["dropout"])
            for _ in state.steps(total):
                options["dropout"] /= 2
        return state.step

    assert [job(2), job(3)] == [2, 3]


def test_a_call_that_can_not_compare_the_rows_keeps_them(tmp_path):
    model = build()
    train(tmp_path, model)
    train(tmp_path, model, total=3)
    with pytest.raises(StateError, match=r"p=0\.3"):
        train(tmp_path, build(0.3), total=3)


def test_a_checkpoint_without_the_rows_resumes(tmp_path, monkeypatch):
    with monkeypatch.context() as patch:
        patch.setattr(settings, "pack", lambda _: "")
        train(tmp_path, build())
    assert train(tmp_path, build(0.3), total=3) == [2]


def test_the_rows_of_a_large_model_take_a_few_bytes_for_each_module():
    model = nn.Sequential(*(build() for _ in range(400)))
    rows = settings.describe_model("model", model, world_size=1)
    assert len(rows) > 2000
    assert len(pickle.dumps(settings.pack(rows))) < 10 * len(rows)


def wrapped_job(path, total, dropout, wrapper):
    torch.manual_seed(0)
    size = dist.get_world_size()
    model = build(dropout).append(Custom(lambda _: f"local_experts={4 // size}"))
    model[4].scale = nn.Parameter(torch.ones(2))
    if size > 1 and wrapper == "fsdp":
        model = nn.SyncBatchNorm.convert_sync_batchnorm(model)
        model[0] = checkpoint_wrapper(model[0])
        for module in (model[2], model[3], model):
            fully_shard(module, mesh=init_device_mesh("cpu", (size,)))
    elif size > 1:
        model = nn.parallel.DistributedDataParallel(model)
    with contextlib.suppress(StateError):
        return train(path, model, total=total)
    return "refused"


@pytest.mark.nightly
@pytest.mark.parametrize("wrapper", ["ddp", "fsdp"])
def test_the_wrappers_of_another_size_neither_differ_nor_hide_a_change(cluster, tmp_path, wrapper):
    def run(ranks, total, dropout):
        cluster.generation = 0  # Each call is a new run.
        (cluster.folder / "store-1").unlink(missing_ok=True)
        return cluster.run(ranks, wrapped_job, tmp_path / "run", total, dropout, wrapper, agents=False)

    assert run("a", 1, 0.1) == [[0]]
    assert run("ab", 2, 0.3) == ["refused"] * 2
    assert run("ab", 2, 0.1) == [[1]] * 2
    assert run("a", 3, 0.3) == ["refused"]
    assert run("a", 3, 0.1) == [[2]]
