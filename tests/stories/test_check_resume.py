"""`raylaunch.testing.check_resume` passes a correct training, and finds what State can't see."""

from __future__ import annotations

import os

import pytest
import torch
from torch import nn

import raylaunch
from raylaunch.testing import check_resume


def train(path, *, fault=""):
    """Like nanoGPT, the loop draws the batch of the next step in advance."""
    torch.manual_seed(os.getpid() if fault == "no seed" else 0)
    model = nn.parallel.DistributedDataParallel(nn.Linear(50, 2))
    optimizer = torch.optim.Adam(model.parameters())
    prefetched = {"batch": torch.randn(4, 50)}
    per_rank = {} if fault == "prefetched batch" else {"prefetched": prefetched}
    with raylaunch.State({"model": model, "optimizer": optimizer}, per_rank=per_rank, path=path) as state:
        for _ in state.steps(6):
            model(prefetched["batch"]).square().sum().backward()
            prefetched["batch"] = torch.randn(4, 50)
            optimizer.step()
            optimizer.zero_grad()


SCRIPT = """
import itertools, sys
import torch, raylaunch
from neighbor import STEPS

def main():
    torch.distributed.init_process_group("gloo")
    total = torch.zeros(1)
    with raylaunch.State({"total": total}, path="run") as state:
        batches = itertools.count(state.step if sys.argv[1:] == ["--skip", "1"] else 0)
        for _ in state.steps(STEPS):
            total += next(batches)
    torch.save(total, "model.pt")
    torch.distributed.destroy_process_group()

if __name__ == "__main__":
    sys.exit(main())
"""


@pytest.fixture
def project(one_node, tmp_path, monkeypatch):
    (tmp_path / "train.py").write_text(SCRIPT)
    (tmp_path / "neighbor.py").write_text("STEPS = 6")
    monkeypatch.chdir(tmp_path)
    return tmp_path


def test_a_correct_script_passes_and_its_files_are_not_touched(project):
    (project / "model.pt").write_bytes(b"a real model")
    check_resume("train.py", args=["--skip", 1])
    assert not (project / "run").exists()
    assert (project / "model.pt").read_bytes() == b"a real model"


def test_a_module_whose_data_begins_again_is_found(project):
    with pytest.raises(AssertionError, match="total differs on rank 0 after 5 steps"):
        check_resume(["-m", "train", "--skip", "0"], num_workers=1)
    assert (project / "model.pt").exists()


@pytest.mark.parametrize(("script", "options"), [("missing.py", {}), ([], {}), ("train.py", {"args": "--skip 1"})])
def test_a_wrong_command_line_is_refused(script, options):
    with pytest.raises(raylaunch.ConfigError, match="list"):
        check_resume(script, **options)


@pytest.mark.usefixtures("one_node")
def test_a_variable_that_state_cannot_see_is_found_at_the_first_wrong_step():
    fault = {"fault": "prefetched batch"}
    with pytest.raises(AssertionError, match=r"(?s)model\.weight .* after 4 steps.*prefetched"):
        check_resume(train, args=(None,), kwargs=fault, num_workers=1, kill_at=3, isolation="process")


@pytest.mark.usefixtures("one_node")
def test_a_training_that_is_not_repeatable_is_not_blamed_on_the_failure():
    with pytest.raises(AssertionError, match="without a failure already differ"):
        check_resume(train, args=(None,), kwargs={"fault": "no seed"}, num_workers=1, isolation="process")
