"""A training on a real Slurm that is interrupted three times ends with the weights of an undisturbed job."""

from __future__ import annotations

import re
from pathlib import Path

import pytest
import torch

import raylaunch
from tests.slurm.real_slurm import Job, Slurm

EXAMPLE = Path(__file__).parents[2] / "examples" / "slurm.sh"
TOTAL_STEPS = 640
PROGRAM = """
import os, sys, time
from pathlib import Path

import torch
import torch.distributed as dist
from torch import nn

import raylaunch

folder = Path(sys.argv[1])
job = os.environ["SLURM_JOB_ID"]
start = f"{job}.{os.environ.get('SLURM_RESTART_COUNT', '0')}"
fsync = os.fsync

def fsync_on_slow_storage(descriptor):
    is_tensor_file = os.readlink(f"/proc/self/fd/{descriptor}").endswith(".distcp")
    while is_tensor_file and (folder / f"hold-{job}").exists():
        (folder / "is-held").touch()
        time.sleep(0.1)
    fsync(descriptor)

os.fsync = fsync_on_slow_storage

dist.init_process_group("gloo")
torch.manual_seed(0)
features = torch.randn(1024, 16)
dataset = torch.utils.data.TensorDataset(features, (features @ torch.randn(16, 4)).argmax(dim=1))
network = nn.Sequential(nn.Linear(16, 32), nn.BatchNorm1d(32), nn.ReLU(), nn.Dropout(0.1), nn.Linear(32, 4))
model = nn.parallel.DistributedDataParallel(network)
optimizer = torch.optim.AdamW(model.parameters(), lr=0.01)
scheduler = torch.optim.lr_scheduler.CosineAnnealingLR(optimizer, T_max=40)

entries = {"model": model, "optimizer": optimizer, "scheduler": scheduler}
with raylaunch.State(entries, path=folder / "checkpoints") as state:
    loader = state.loader(dataset, global_batch_size=64)
    for epoch in state.epochs(40):
        for index, batches in loader.steps():
            for (inputs, targets), weight in batches:
                (nn.functional.cross_entropy(model(inputs), targets) * weight).backward()
            optimizer.step()
            optimizer.zero_grad()
            if dist.get_rank() == 0:
                with (folder / f"steps-{start}").open("a") as file:
                    print(epoch * 16 + index, file=file)
            if not (folder / "hurry").exists():  # The training must outlast all interruptions.
                time.sleep(0.3)
        scheduler.step()

if dist.get_rank() == 0:
    torch.save(network.state_dict(), folder / "model.pt")
dist.destroy_process_group()
"""
COMMAND = "raylaunch run --nnodes=2 --nproc-per-node=1 --max-restarts=3 train.py"


class Training:
    """The jobs and the files of one training."""

    def __init__(self, slurm: Slurm, name: str) -> None:
        self._slurm = slurm
        self.folder = slurm.folder / name
        self.folder.mkdir()

    def submit_plain_job(self) -> Job:
        """Submit a job that doesn't requeue itself."""
        return self._slurm.submit(f"#!/bin/bash\nsrun {COMMAND} {self.folder}\n")

    def submit_example(self) -> Job:
        """Submit the example with its line for a script of torchrun, and without its GPUs and memory."""
        script = re.sub(r"#SBATCH --(gpus-per-node|mem)=.*\n", "", EXAMPLE.read_text())
        script, replacements = re.subn(r"raylaunch cluster -- .*\n.*(?= &)", f"{COMMAND} {self.folder}", script)
        assert replacements == 1
        return self._slurm.submit(script)

    def steps(self, job: Job, *, requeues: int = 0) -> list[int]:
        """Return the steps, counted from 0, that a job has trained after that many requeues."""
        path = self.folder / f"steps-{job.id}.{requeues}"
        return [int(line) for line in path.read_text().split("\n")[:-1]] if path.exists() else []

    def saved_steps(self) -> list[int]:
        return [checkpoint.step for checkpoint in raylaunch.State.checkpoints(self.folder / "checkpoints")]

    def wait_for_steps(self, job: Job, count: int, *, requeues: int = 0) -> None:
        """Wait until a job has trained `count` further steps."""
        target = len(self.steps(job, requeues=requeues)) + count
        job.wait_for(lambda: len(self.steps(job, requeues=requeues)) >= target, f"{count} further steps")

    def save(self, job: Job) -> int:
        """Send the warning that makes a job save and train on, and return the step of that checkpoint."""
        last_step = self.steps(job)[-1]
        self._slurm.run("scancel", "--signal=USR1", job.id)
        job.wait_for(lambda: max(self.saved_steps(), default=0) > last_step, "the checkpoint after SIGUSR1")
        return max(self.saved_steps())

    def finish(self, job: Job) -> dict[str, torch.Tensor]:
        """Let a job train at full speed to its end, and return the exported weights."""
        (self.folder / "hurry").touch()
        assert job.wait_for_end() == ("COMPLETED", "0:0"), job.output()
        assert self.saved_steps()[-1] == TOTAL_STEPS
        return torch.load(self.folder / "model.pt")


@pytest.mark.nightly
def test_three_requeues_give_the_weights_of_an_undisturbed_job(slurm):
    (slurm.folder / "train.py").write_text(PROGRAM)
    training = Training(slurm, "requeued")
    predecessor = training.submit_plain_job()
    training.wait_for_steps(predecessor, 5)
    first_saved_step = training.save(predecessor)
    training.wait_for_steps(predecessor, 3)

    # Slurm starts a requeued job only after its end, so a second job is the retry that meets an unfinished save.
    hold = training.folder / f"hold-{predecessor.id}"
    hold.touch()
    slurm.run("scancel", "--signal=TERM", predecessor.id)
    job = training.submit_example()
    predecessor.wait_for((training.folder / "is-held").exists, "the start of the last save")
    training.wait_for_steps(job, 20)
    retrys_saved_step = training.save(job)
    assert predecessor.field("JobState") == "RUNNING", predecessor.output()
    hold.unlink()
    assert predecessor.wait_for_end() == ("FAILED", "143:0"), predecessor.output()
    assert {training.steps(predecessor)[-1] + 1, retrys_saved_step} <= set(training.saved_steps())

    # The example's `--signal=B:USR1@120` sends this signal, and the job requeues itself.
    training.wait_for_steps(job, 3)
    slurm.run("scancel", "--batch", "--signal=USR1", job.id)
    training.wait_for_steps(job, 20, requeues=1)
    slurm.run("scontrol", "requeue", job.id)
    training.wait_for_steps(job, 1, requeues=2)
    weights = training.finish(job)

    steps = [step for requeues in range(3) for step in training.steps(job, requeues=requeues)]
    assert steps == list(range(first_saved_step, TOTAL_STEPS)), job.output()
    assert all(path.name.startswith("step-") for path in (training.folder / "checkpoints").iterdir())

    undisturbed = Training(slurm, "undisturbed")
    torch.testing.assert_close(weights, undisturbed.finish(undisturbed.submit_plain_job()), rtol=0, atol=0)
