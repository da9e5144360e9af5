"""`raylaunch.testing.check_resume` passes a correct program, and finds what State can't see."""

from __future__ import annotations

import time

import pytest
import torch
from torch import nn

import raylaunch
from raylaunch.testing import check_resume

pytestmark = pytest.mark.nightly


def train(path):
    """Like nanoGPT, the loop draws the batch of the next step in advance. That batch is missing from the State."""
    torch.manual_seed(0)
    model = nn.parallel.DistributedDataParallel(nn.Linear(50, 2))
    optimizer = torch.optim.Adam(model.parameters())
    batch = torch.randn(4, 50)
    with raylaunch.State({"model": model, "optimizer": optimizer}, path=path) as state:
        for _ in state.steps(6):
            model(batch).square().sum().backward()
            batch = torch.randn(4, 50)
            optimizer.step()
            optimizer.zero_grad()


SCRIPT = """
import itertools, os, pathlib, sys
import torch, raylaunch
from neighbor import STEPS

def main():
    torch.distributed.init_process_group("gloo")
    total = torch.zeros(1, dtype=torch.int64)
    with raylaunch.State({"total": total}, path="run") as state:
        pathlib.Path(f"began-at-{state.step}").touch()
        seed = 1 if sys.argv[1:] == ["--seed", "1"] else os.getpid()
        batches = itertools.count(seed + state.step)
        for _ in state.steps(STEPS):
            total += next(batches)
    torch.save(total, "model.pt")
    torch.distributed.destroy_process_group()

if __name__ == "__main__":
    sys.exit(main())
"""
#: The script has no optimizer, so it doesn't need `torch._dynamo`, which a forkserver would import.
PRELOAD = ("tests.helpers.without_dynamo", "raylaunch.state._state")


@pytest.fixture
def project(one_node, tmp_path, monkeypatch):
    (tmp_path / "train.py").write_text(SCRIPT)
    (tmp_path / "neighbor.py").write_text("STEPS = 6")
    monkeypatch.chdir(tmp_path)
    return tmp_path


def test_a_correct_script_passes_and_its_files_are_not_touched(project):
    (project / "model.pt").write_bytes(b"a real model")
    check_resume("train.py", args=["--seed", 1], preload=PRELOAD)
    assert not (project / "run").exists()
    assert (project / "model.pt").read_bytes() == b"a real model"
    assert (project / "began-at-4").exists(), "by default, the rank is killed just after the middle of training"


def test_a_module_that_is_not_repeatable_is_not_blamed_on_the_failure(project):
    with pytest.raises(AssertionError, match=r"without a failure already differ.*total differs on rank 0"):
        check_resume(["-m", "train", "--seed", "none"], num_workers=1, preload=PRELOAD)
    assert (project / "model.pt").exists()


@pytest.mark.parametrize(("script", "options"), [("missing.py", {}), ([], {}), ("train.py", {"args": "--seed 1"})])
def test_a_wrong_command_line_is_refused(script, options):
    with pytest.raises(raylaunch.ConfigError, match="list"):
        check_resume(script, **options)


@pytest.mark.usefixtures("one_node")
def test_a_variable_that_state_cannot_see_is_found_at_the_first_wrong_step():
    with pytest.raises(AssertionError, match=r"(?s)model\.weight differs on rank 0 after 4 steps.*prefetched"):
        check_resume(train, args=(None,), num_workers=1, kill_at=3, isolation="process")


def train_with_times(*, forgets_total=False):
    progress = {"seconds": 0.0, "seconds_of_data": 0}
    timer = {"laps": []}
    total = 0
    with raylaunch.State({"progress": progress, "timer": timer}) as state:
        for step in state.steps(6):
            total += step
            progress["seconds"] = time.perf_counter_ns()
            progress["seconds_of_data"] += total if forgets_total else step
            timer["laps"].append(time.perf_counter_ns())


def check_with_times(*, forgets_total=False, **options):
    kwargs = {"forgets_total": forgets_total}
    check_resume(train_with_times, kwargs=kwargs, num_workers=1, isolation="process", preload=PRELOAD, **options)


@pytest.mark.usefixtures("one_node")
def test_times_pass_once_they_are_ignored_as_the_message_advises():
    with pytest.raises(AssertionError, match=r"progress\.seconds differs.*ignore_entries"):
        check_with_times()
    check_with_times(ignore_entries=["progress.seconds", "timer"])


@pytest.mark.usefixtures("one_node")
def test_a_mistake_beside_an_ignored_entry_is_blamed_on_the_failure():
    with pytest.raises(AssertionError, match=r"changed the training: progress\.seconds_of_data.*ignore_entries"):
        check_with_times(forgets_total=True, ignore_entries=["progress.seconds", "timer"])


@pytest.mark.usefixtures("one_node")
@pytest.mark.parametrize(
    ("names", "message"),
    [
        (["timers"], "'timers'.* progress, return, timer$"),
        (
            ["timer", "progress.second"],
            "'progress.second'.* progress.seconds, progress.seconds_of_data, return, timer$",
        ),
        ("timer", "list of names"),
        (None, "list of names"),
    ],
)
def test_a_wrong_name_to_ignore_is_refused(names, message):
    with pytest.raises(raylaunch.ConfigError, match=message):
        check_with_times(ignore_entries=names)


def train_on_shares(*, scales_loss):
    torch.manual_seed(0)
    model = nn.parallel.DistributedDataParallel(nn.Linear(4, 1))
    optimizer = torch.optim.SGD(model.parameters(), lr=0.01)
    with raylaunch.State({"model": model, "optimizer": optimizer}) as state:
        batches = state.loader(torch.randn(32, 4), global_batch_size=8).endless()
        for _ in state.steps(6):
            scale = raylaunch.get_context().world_size if scales_loss else 1
            (model(next(batches)).square().mean() * scale).backward()
            optimizer.step()
            optimizer.zero_grad()


@pytest.mark.usefixtures("one_node")
def test_a_resize_passes_unless_it_scales_the_gradient():
    check_resume(train_on_shares, kwargs={"scales_loss": False}, num_workers=2, resume_with=1, isolation="process")
    with pytest.raises(AssertionError, match=r"wrong scale, (1\.9|2\.0)"):
        check_resume(train_on_shares, kwargs={"scales_loss": True}, num_workers=1, resume_with=2)
