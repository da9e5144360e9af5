"""A resume needs no more GPU memory than training, and an integration adds nothing to the stream of a step."""

from __future__ import annotations

import pytest

from tests.helpers.command_lines import said

pytestmark = pytest.mark.nightly

#: Most weights are frozen, so that a second copy of the model doesn't fit into the memory of the gradients.
COMMON = """
import ctypes, gc, torch, raylaunch, simulated_kernels
torch.cuda.set_device(int(os.environ["LOCAL_RANK"]))
torch.distributed.init_process_group("nccl")

def make_layers():
    torch.manual_seed(0)
    layers = torch.nn.Sequential(*(torch.nn.Linear(128, 128, bias=False) for _ in range(8)))
    layers[:4].requires_grad_(False)
    return layers.cuda()

def count_operations():
    names = ("simulated_synchronizations", "simulated_collectives")
    synchronizations, collectives = (ctypes.c_long.in_dll(ctypes.CDLL(None), name).value for name in names)
    return torch.tensor([simulated_kernels.waits.total() + synchronizations, collectives])

def measure(train, *arguments):
    while gc.collect():  # One pass may leave parts of the previous training.
        pass
    torch.cuda.reset_peak_memory_stats()
    before = torch.cuda.memory_allocated()
    sums = [tensor.sum().item() for tensor in train(*arguments)]
    return {"peak": torch.cuda.max_memory_allocated() - before, "sums": sums}
"""

LOOPS = """
from torch.distributed.fsdp import fully_shard

class Average:
    def __init__(self, model):
        self.model = model.requires_grad_(False)

    def state_dict(self):
        return self.model.state_dict()

    def load_state_dict(self, state):
        self.model.load_state_dict(state)

def train(kind, path, steps):
    parallelize = fully_shard if kind == "late shards" else lambda model: model
    model = parallelize(make_layers())
    average = Average(parallelize(make_layers()))
    optimizer = torch.optim.AdamW(model.parameters(), fused=True)
    entries = {"model": model, "optimizer": optimizer, "average": average}
    with raylaunch.State(entries if kind == "early" else {}, path=path) as state:
        if kind != "early":
            for name, entry in entries.items():
                state[name] = entry
        for step in state.steps(steps):
            model(torch.ones(128, device="cuda")).sum().backward()
            optimizer.step()
            optimizer.zero_grad()
            for mean, weight in zip(average.model.parameters(), model.parameters()):
                mean.add_(weight.detach())
    return average.model.parameters()

results = {}
for kind in ("early", "late", "late shards"):
    train(kind, kind, 1)
    results[kind] = [measure(train, kind, f"undisturbed {kind}", 2), measure(train, kind, kind, 2)]
say(f"resumes-{RANK}", results)

waits = []
for count in (2, 20):
    untrained = [torch.ones(4096).cuda() for _ in range(count)]
    with raylaunch.State({"untrained": untrained}, overhead="every_step") as state:
        counts = [count_operations() for _ in state.steps(4)]
    waits.append((counts[3] - counts[2]).tolist())
say(f"snapshots-{RANK}", waits)
"""

#: With `overhead="no_regular_snapshots"`, only the first and last steps save. An iterable dataset causes the fallback.
FRAMEWORKS = """
import lightning, torchmetrics, transformers
from raylaunch.integrations import _calls, transformers as integration
from raylaunch.integrations.lightning import Snapshots

SAMPLES = [{"inputs": torch.ones(128)}] * 12
counts = []

class Stream(torch.utils.data.IterableDataset):
    def __iter__(self):
        return iter(SAMPLES)

class Model(lightning.LightningModule):
    def __init__(self):
        super().__init__()
        self.layers = make_layers()
        self.mean = torchmetrics.MeanMetric()

    def forward(self, inputs):
        counts.append(count_operations())
        loss = self.layers(inputs).sum()
        self.mean.update(loss.detach())
        return {"loss": loss}

    def training_step(self, batch):
        return self(**batch)

    def configure_optimizers(self):
        return torch.optim.AdamW(self.parameters(), fused=True)

class History(lightning.Callback):
    def __init__(self):
        self.total = torch.zeros(128, 128, device="cuda")

    def on_train_batch_end(self, trainer, model, *_):
        self.total += model.layers[-1].weight.detach()

    def state_dict(self):
        return {"total": self.total}

    def load_state_dict(self, state):
        self.total = state["total"]

def with_lightning(data, path, steps):
    history = History()
    callbacks = [history, lightning.pytorch.callbacks.WeightAveraging(device="cuda")]
    callbacks += [Snapshots(path, overhead="no_regular_snapshots")] if path else []
    quiet = dict.fromkeys(["logger", "enable_checkpointing", "enable_progress_bar", "enable_model_summary"], False)
    model = Model()
    lightning.Trainer(max_steps=steps, callbacks=callbacks, **quiet).fit(model, torch.utils.data.DataLoader(data))
    return [history.total, *model.parameters()]

def with_trainer(data, path, steps):
    arguments = transformers.TrainingArguments(
        path, max_steps=steps, per_device_train_batch_size=1, save_strategy="no", ddp_find_unused_parameters=False
    )
    trainer = transformers.Trainer(Model(), arguments, train_dataset=data)
    if path:
        integration.train(trainer, overhead="no_regular_snapshots")
    else:
        trainer.train()
    return trainer.model.parameters()

def count_step(train, data, path):
    train(data, path, 5)
    return (counts[-1] - counts[-2]).tolist()

steps = {}
for train in (with_lightning, with_trainer):
    for data in (SAMPLES, Stream()):
        name = f"{train.__name__}-{type(data).__name__}"
        steps[name] = [count_step(train, data, None), count_step(train, data, name)]
say(f"steps-{RANK}", steps)

_calls.outcomes_by_path.clear()  # As in a new process, the next call continues the first training.
undisturbed = measure(with_lightning, SAMPLES, None, 7)
counts.clear()
resumed = measure(with_lightning, SAMPLES, "with_lightning-list", 7)
assert len(counts) == 2
say(f"resumes-{RANK}", {"lightning": [undisturbed, resumed]})
"""


def check_resumes(results):
    for kind, (undisturbed, resumed) in results.items():
        assert resumed["sums"] == undisturbed["sums"], kind
        assert resumed["peak"] <= 1.02 * undisturbed["peak"], kind


def test_the_memory_of_a_resume_and_the_waits_of_a_snapshot(script):
    run = script("--nproc-per-node=2 --preload=torch._dynamo,torch.distributed.fsdp", COMMON + LOOPS, on=["two"])
    assert run.exit_code() == 0, run.stderr
    assert (run.stdout + run.stderr).count("continuing from") == 3
    assert "differ from the saved state" not in run.stdout + run.stderr
    for rank in range(2):
        check_resumes(said(run, f"resumes-{rank}"))
        with_two_tensors, with_many_tensors = said(run, f"snapshots-{rank}")
        assert with_many_tensors == with_two_tensors


def test_the_integrations_add_no_wait_no_collective_and_no_memory(script):
    run = script("--nproc-per-node=2 --preload=transformers.trainer", COMMON + FRAMEWORKS, on=["two"])
    assert run.exit_code() == 0, run.stderr
    assert "differ from the saved state" not in run.stdout + run.stderr
    for rank in range(2):
        check_resumes(said(run, f"resumes-{rank}"))
        for name, (plain, integrated) in said(run, f"steps-{rank}").items():
            assert all(plain), "the counters don't work"
            assert integrated == plain, name
