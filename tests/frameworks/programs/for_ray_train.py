"""Training functions for Ray Train. They don't import raylaunch, and `test_ray_train.py` runs them under both trainers.

Each function takes a `config` with the test's `folder`, through which it meets each of its faults only once.
"""

from __future__ import annotations

import json
import os
import signal
import tempfile
from pathlib import Path

import ray.train
import ray.train.collective
import ray.train.torch
import torch
from ray.train import Checkpoint
from torch.utils.data import DataLoader, TensorDataset

#: The score of each epoch's checkpoint. The best checkpoints aren't the latest.
SCORES = (3.0, 1.0, 5.0, 2.0, 6.0)


def rank() -> int:
    return ray.train.get_context().get_world_rank()


def is_first_time(config, fault: str) -> bool:
    marker = Path(config["folder"], fault)
    is_new = not marker.exists()
    marker.touch()
    return is_new


def regression_data() -> TensorDataset:
    inputs = torch.randn(64, 4, generator=torch.Generator().manual_seed(0))
    return TensorDataset(inputs, inputs.sum(dim=1, keepdim=True))


def train(config):
    """Train with a checkpoint from rank 0 after each epoch. Rank 1 may be killed at the beginning of an epoch."""
    torch.manual_seed(0)
    model = ray.train.torch.prepare_model(torch.nn.Linear(4, 1))
    optimizer = torch.optim.SGD(model.parameters(), lr=0.05, momentum=0.9)
    loader = ray.train.torch.prepare_data_loader(DataLoader(regression_data(), batch_size=8, shuffle=True))

    first_epoch = 0
    if checkpoint := ray.train.get_checkpoint():
        with checkpoint.as_directory() as directory:
            saved = torch.load(f"{directory}/state.pt")
        model.load_state_dict(saved["model"])
        optimizer.load_state_dict(saved["optimizer"])
        first_epoch = saved["epoch"] + 1

    for epoch in range(first_epoch, config.get("epochs", len(SCORES))):
        if rank() == 1 and epoch == config.get("kill_at") and is_first_time(config, "killed"):
            os.kill(os.getpid(), signal.SIGKILL)
        loader.sampler.set_epoch(epoch)
        for inputs, targets in loader:
            loss = torch.nn.functional.mse_loss(model(inputs), targets)
            optimizer.zero_grad()
            loss.backward()
            optimizer.step()

        with tempfile.TemporaryDirectory() as directory:
            saved = {"model": model.state_dict(), "optimizer": optimizer.state_dict(), "epoch": epoch}
            torch.save(saved, f"{directory}/state.pt")
            metrics = {"epoch": epoch, "loss": loss.item(), "score": SCORES[epoch]}
            ray.train.report(metrics, checkpoint=Checkpoint.from_directory(directory) if rank() == 0 else None)
    return first_epoch


def use_every_function(config):
    """Report a checkpoint with a file from each rank, in which the rank describes what it has seen."""
    context = ray.train.get_context()
    ray.train.collective.barrier()
    seen = {
        "ranks": [context.get_world_size(), context.get_local_rank(), context.get_local_world_size()],
        "node": context.get_node_rank(),
        "name": context.get_experiment_name(),
        "device": [str(ray.train.torch.get_device()), os.environ["ACCELERATE_TORCH_DEVICE"]],
        "broadcast": ray.train.collective.broadcast_from_rank_zero(f"from rank {rank()}"),
        "directory": Path.cwd().parts[-2:],
        "variable": os.environ["FROM_RUNTIME_ENV"],
    }
    torch.distributed.destroy_process_group()  # Accelerate's `end_training` does so.
    ray.train.report({"rank": rank(), "object": {1, 2}})

    directory = Path(tempfile.mkdtemp(dir=config["folder"]))
    (directory / f"rank-{rank()}.json").write_text(json.dumps(seen))
    ray.train.report(
        {"rank": rank()},
        checkpoint=Checkpoint.from_directory(directory),
        checkpoint_dir_name="all ranks",
        checkpoint_upload_mode=ray.train.CheckpointUploadMode.ASYNC,
    )
    (listed,) = ray.train.get_all_reported_checkpoints()
    assert listed.checkpoint.path == ray.train.get_checkpoint().path
    assert not directory.exists()


def always_fail(config):
    with Path(config["folder"], f"attempts-{rank()}").open("a") as file:
        file.write("x")
    ray.train.collective.barrier()
    raise KeyError(f"a bug in rank {rank()}")


class Recorder(ray.train.UserCallback):
    """Writes its calls to a file. It counts the calls, to show that it keeps its state."""

    def __init__(self, path: Path) -> None:
        self.path = path
        self.calls = 0

    def after_report(self, run_context, metrics, checkpoint):
        self._write(run_context.run_config.name, metrics, checkpoint and sorted(os.listdir(checkpoint.path)))

    def after_exception(self, run_context, worker_exceptions):
        self._write(sorted({type(error).__name__ for error in worker_exceptions.values()}))

    def _write(self, *values) -> None:
        self.calls += 1
        with self.path.open("a") as file:
            print(self.calls, *values, file=file)


def read_datasets(_config):
    rows = {}
    for name in ("train", "validation"):
        batches = ray.train.get_dataset_shard(name).iter_torch_batches(batch_size=5)
        rows[name] = [row for batch in batches for row in batch["id"].tolist()]
    all_rows = [None, None]
    torch.distributed.all_gather_object(all_rows, rows["train"])
    metrics = {
        "shard": len(rows["train"]),
        "train": sorted(all_rows[0] + all_rows[1]),
        "validation": rows["validation"],
        "preserves_order": ray.data.DataContext.get_current().execution_options.preserve_order,
    }
    with tempfile.TemporaryDirectory() as directory:
        ray.train.report(metrics, checkpoint=Checkpoint.from_directory(directory))


def train_with_lightning(config):
    import lightning
    import ray.train.lightning as helpers

    class Model(lightning.LightningModule):
        def __init__(self):
            super().__init__()
            self.layer = torch.nn.Linear(4, 1)

        def training_step(self, batch, _index):
            if rank() == 1 and self.current_epoch == 2 and is_first_time(config, "killed"):
                os.kill(os.getpid(), signal.SIGKILL)
            loss = torch.nn.functional.mse_loss(self.layer(batch[0]), batch[1])
            self.log("loss", loss)
            return loss

        def configure_optimizers(self):
            return torch.optim.SGD(self.parameters(), lr=0.05, momentum=0.9)

    torch.manual_seed(0)
    trainer = lightning.Trainer(
        max_epochs=3,
        strategy=helpers.RayDDPStrategy(),
        plugins=[helpers.RayLightningEnvironment()],
        callbacks=[helpers.RayTrainReportCallback()],
        enable_checkpointing=False,
        enable_progress_bar=False,
        logger=False,
    )
    checkpoint = ray.train.get_checkpoint()
    path = checkpoint and f"{checkpoint.path}/checkpoint.ckpt"
    helpers.prepare_trainer(trainer).fit(Model(), DataLoader(regression_data(), batch_size=8), ckpt_path=path)


def train_with_transformers(_config):
    import ray.train.huggingface.transformers as helpers
    import transformers

    transformers.set_seed(0)
    model = transformers.GPT2LMHeadModel(transformers.GPT2Config(vocab_size=32, n_embd=8, n_layer=1, n_head=1))
    samples = [{"input_ids": tokens, "labels": tokens} for tokens in torch.randint(32, (32, 8))]
    arguments = transformers.TrainingArguments(
        output_dir="output", max_steps=4, save_steps=2, logging_steps=1, per_device_train_batch_size=2, use_cpu=True
    )
    trainer = transformers.Trainer(model, arguments, train_dataset=samples, callbacks=[helpers.RayTrainReportCallback])
    helpers.prepare_trainer(trainer).train()
