"""A training function that survives failures, written as a template: copy it, and replace the model and the data.

    result = raylaunch.run(train, args=load(), kwargs={"steps": 400}, num_workers=(1, 4))

It trains a small network on handwritten digits with DDP. `make demo` and cluster_job.py run it.
"""

from __future__ import annotations

from typing import Any, Literal

import torch
from torch import nn
from torch.utils.data import TensorDataset

import raylaunch


def train(
    data: TensorDataset,
    test_data: TensorDataset,
    *,
    steps: int,
    path: str | None = None,
    overhead: float | Literal["every_step"] = 0.03,
) -> dict[str, Any]:
    """Train the model, and return its accuracy and its weights.

    raylaunch calls this function on every rank, with the process group already initialized. After a failure or a change
    of the world size, it calls the function again in new processes.

    Args:
        data: The training data.
        test_data: The data on which the accuracy is measured.
        steps: The total number of steps, including the steps before any restart.
        path: A shared directory or a URL for checkpoints. If None, the state is kept only in the nodes' memory.
        overhead: The largest fraction of the training time to spend on snapshots, which are in-memory copies of the
            state. "every_step" takes a snapshot after every step.
    """
    context = raylaunch.get_context()

    # Build everything as if training were starting from scratch.
    torch.manual_seed(0)
    network = nn.Sequential(nn.Linear(64, 128), nn.GELU(), nn.Linear(128, 10)).to(context.device)
    model = nn.parallel.DistributedDataParallel(network)
    optimizer = torch.optim.SGD(model.parameters(), lr=0.03, momentum=0.9)
    scheduler = torch.optim.lr_scheduler.CosineAnnealingLR(optimizer, T_max=steps, eta_min=0.003)

    # List everything that changes during training. After a restart, State restores these objects.
    entries = {"model": model, "optimizer": optimizer, "scheduler": scheduler}
    with raylaunch.State(entries, path=path, overhead=overhead) as state:
        # Each global batch is split among the ranks, so a step uses the same samples at every world size.
        # If your samples take time to read, also pass DataLoader's `num_workers` and `pin_memory`.
        # If a rank's share may outgrow its GPU when the run shrinks, pass `micro_batch_size`.
        step_batches = state.loader(data, global_batch_size=96).steps().endless()

        # After a restart, the loop resumes at the restored step.
        for step in state.steps(steps):
            loss = torch.zeros((), device=context.device)
            for (images, labels), weight in next(step_batches):
                scores = model(images.to(context.device))
                weighted_loss = nn.functional.cross_entropy(scores, labels.to(context.device)) * weight
                weighted_loss.backward()
                loss += weighted_loss.detach()
            optimizer.step()
            optimizer.zero_grad()
            scheduler.step()

            # `raylaunch report` plots these metrics. On GPUs, report less often: reading the loss waits for the GPU.
            metrics = {"loss": loss, "learning rate": scheduler.get_last_lr()[0]}
            if (step + 1) % 20 == 0:
                metrics["test accuracy"] = accuracy(network, test_data, context.device)
            context.report(metrics)

    # This line runs only when training is complete. When the run grows or a node is drained, `state.steps` exits the
    # function by raising an exception.
    return {"accuracy": accuracy(network, test_data, context.device), "weights": network.cpu().state_dict()}


def accuracy(network: nn.Module, data: TensorDataset, device: torch.device) -> float:
    """Return the fraction of the images that the network classifies correctly."""
    images, labels = data.tensors
    with torch.no_grad():
        predictions = network(images.to(device)).argmax(dim=1).cpu()
    return float((predictions == labels).float().mean())


def load() -> tuple[TensorDataset, TensorDataset]:
    """Return the training data and the test data: 1,437 and 360 of scikit-learn's images, 8 by 8 pixels each."""
    # Only the driver needs scikit-learn, because the workers receive tensors.
    from sklearn.datasets import load_digits

    digits = load_digits()
    images = torch.tensor(digits.data, dtype=torch.float32) / 16
    labels = torch.tensor(digits.target)

    order = torch.randperm(len(images), generator=torch.Generator().manual_seed(0))
    train_indices = order[:1437]
    test_indices = order[1437:]
    train_data = TensorDataset(images[train_indices], labels[train_indices])
    test_data = TensorDataset(images[test_indices], labels[test_indices])
    return train_data, test_data
