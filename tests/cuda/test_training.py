"""Trainings with NCCL lose a rank, and end with the weights of an undisturbed training that doesn't use raylaunch.

Each script defines `train(path)`, which returns the model. Without a path, that function uses no State. All models have
dropout and use AdamW, so the weights also depend on the GPU's generator and on the optimizer's state.
"""

from __future__ import annotations

import pytest

from tests.helpers.command_lines import said

STEPS = 8
DEADLY_STEP = 6
SHUTDOWN_TIMEOUT = 120

#: The first generation also runs the undisturbed training, which saves the imports of another run.
MAIN = f"""
STEPS = {STEPS}
is_restart = os.environ["TORCHELASTIC_RESTART_COUNT"] != "0"
is_victim = False
steps = []

def make_layers():
    torch.manual_seed(0)
    torch.cuda.manual_seed_all(int(RANK))
    return torch.nn.Sequential(torch.nn.Linear(4, 7), torch.nn.Dropout(), torch.nn.Linear(7, 4))

def make_samples():
    return list(torch.randn(16, 4, generator=torch.Generator().manual_seed(0)))

def before_backward(step):
    assert torch.distributed.get_backend() == "nccl"
    steps.append(step)
    if is_victim and step == {DEADLY_STEP}:
        say("killed-at", time.time())
        os.kill(os.getpid(), signal.SIGKILL)

def weights_of(model):
    tensors = [tensor.full_tensor() if hasattr(tensor, "full_tensor") else tensor for tensor in model.parameters()]
    return torch.cat([tensor.flatten() for tensor in tensors]).tolist()

if is_restart:
    say("restarted-at", time.time())
else:
    say("initial", weights_of(make_layers()))
    say("undisturbed", weights_of(train(None)))
    is_victim = RANK == "1"
say("weights-" + RANK, weights_of(train("state")))
say("steps-" + RANK, steps)
used_devices = filter(torch._C._cuda_hasPrimaryContext, range(torch.cuda.device_count()))
say("gpus-" + RANK, [torch.cuda.get_device_properties(device).pci_bus_id for device in used_devices])
torch.distributed.destroy_process_group()
"""

#: This survivor blocks inside its call to NCCL, whereas Lightning's survivor blocks in the next operation.
DDP = """
import torch, raylaunch
os.environ["CUDA_LAUNCH_BLOCKING"] = "1"
signal.signal(signal.SIGTERM, lambda *_: None)
torch.cuda.set_device(int(os.environ["LOCAL_RANK"]))
torch.distributed.init_process_group("nccl")

def train(path):
    model = torch.nn.parallel.DistributedDataParallel(make_layers().cuda())
    optimizer = torch.optim.AdamW(model.parameters())

    def take_steps(numbers, steps):
        for step, batches in zip(numbers, steps):
            before_backward(step)
            for batch, weight in batches:
                (model(torch.randn(2, 4, device="cuda") / batch).square().mean() * weight).backward()
            optimizer.step()
            optimizer.zero_grad()

    def batches_by_hand():
        pair = torch.ones(1, device="cuda"), 1 - int(RANK)
        with model.no_sync():
            yield pair
        yield pair

    if path is None:
        take_steps(range(STEPS), iter(batches_by_hand, None))
    else:
        with raylaunch.State({"model": model, "optimizer": optimizer}, path=path, overhead="every_step") as state:
            # Rank 1 has only the zeros, so it receives a batch from the GPU of rank 0.
            options = {"micro_batch_size": 1, "shuffle": False, "collate_fn": lambda rows: torch.tensor(rows).cuda()}
            steps = state.loader([1.0, 0.0] * 6, 4, **options).steps(count=torch.sum, no_sync=model)
            take_steps(state.steps(STEPS), steps.endless())
    return model
"""

TRAINER = """
import torch
from transformers import Trainer, TrainingArguments
from raylaunch.integrations import transformers as integration

def train(path):
    class Model(torch.nn.Module):
        def __init__(self):
            super().__init__()
            self.layers = make_layers()

        def forward(self, inputs):
            before_backward(trainer.state.global_step)
            return {"loss": self.layers(inputs).square().mean()}

    arguments = TrainingArguments(
        path or "plain", max_steps=STEPS, per_device_train_batch_size=2, fp16=True, disable_tqdm=True
    )
    trainer = Trainer(Model(), arguments, train_dataset=[{"inputs": sample} for sample in make_samples()])
    if path is None:
        trainer.train()
    else:
        integration.train(trainer, overhead="every_step")
    return trainer.model
"""

#: Lightning handles SIGTERM in Python, which the survivor can't do while it waits for NCCL.
LIGHTNING = """
import torch, lightning
from raylaunch.integrations.lightning import Snapshots

class Model(lightning.LightningModule):
    def __init__(self):
        super().__init__()
        self.layers = make_layers()

    def training_step(self, inputs):
        before_backward(self.global_step)
        return self.layers(inputs).square().mean()

    def configure_optimizers(self):
        return torch.optim.AdamW(self.parameters())

def train(path):
    trainer = lightning.Trainer(
        max_steps=STEPS,
        precision="16-mixed",
        callbacks=[Snapshots(path, overhead="every_step")] if path else [],
        logger=False,
        default_root_dir="resumed" if path else "plain",
        enable_progress_bar=False,
        enable_model_summary=False,
    )
    model = Model()
    trainer.fit(model, torch.utils.data.DataLoader(make_samples(), batch_size=2, shuffle=True))
    return model
"""


@pytest.mark.nightly
@pytest.mark.parametrize("text", [DDP, TRAINER, LIGHTNING], ids=["blocking ddp", "trainer", "lightning"])
def test_a_killed_rank_changes_no_weight(script, nodes, text):
    options = f"--nproc-per-node=2 --max-restarts=1 --shutdown-timeout={SHUTDOWN_TIMEOUT}"
    run = script(options, text + MAIN, on=["two"])
    assert run.exit_code() == 0, run.stderr
    output = run.stdout + run.stderr

    assert said(run, "undisturbed") != said(run, "initial")
    assert "continuing from the snapshot" in output
    # The last snapshot before the kill may not have been committed.
    remaining_steps = [list(range(first, STEPS)) for first in (DEADLY_STEP - 1, DEADLY_STEP)]
    for rank in range(2):
        assert said(run, f"steps-{rank}") in remaining_steps
        assert said(run, f"weights-{rank}") == said(run, "undisturbed")
        assert said(run, f"gpus-{rank}") == [nodes["two"].gpus[rank]]
    assert said(run, "restarted-at") - said(run, "killed-at") < SHUTDOWN_TIMEOUT / 2
    assert len(output.splitlines()) < 200, output  # For a blocked survivor, torch prints 15 lines each second.
