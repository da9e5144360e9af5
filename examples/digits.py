"""A training function that survives failures, written as a template: copy it, and replace the model and the data.

    result = raylaunch.run(digits.train, args=digits.load(), kwargs={"steps": 400}, num_workers=(1, 4))

It trains a small network on handwritten digits with DDP. `make demo` and on_a_cluster.py run it.
"""

from __future__ import annotations

from typing import Any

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
    overhead: float = 0.03,
) -> dict[str, Any]:
    """Train the model, and return its accuracy and its weights.

    raylaunch calls this function on every rank, with the process group already initialized. After a failure or a change
    of the world size, it calls the function again in new processes.

    Args:
        data: The training data.
        test_data: The data on which the accuracy is measured.
        steps: The number of steps of the whole training.
        path: A shared folder or a URL for checkpoints. With None, the state is kept only in the nodes' memory.
        overhead: The share of the time that snapshots may take. With 1, there is a snapshot after every step.
    """
    context = raylaunch.get_context()

    # Build everything as if the training began now.
    torch.manual_seed(0)
    network = nn.Sequential(nn.Linear(64, 128), nn.GELU(), nn.Linear(128, 10)).to(context.device)
    model = nn.parallel.DistributedDataParallel(network)
    optimizer = torch.optim.SGD(model.parameters(), lr=0.03, momentum=0.9)
    scheduler = torch.optim.lr_scheduler.CosineAnnealingLR(optimizer, T_max=steps, eta_min=0.003)

    # List everything that changes during training. If the training has begun before, State restores these objects.
    entries = {"model": model, "optimizer": optimizer, "scheduler": scheduler}
    with raylaunch.State(entries, path=path, overhead=overhead) as state:
        # The ranks share each global batch, so the training sees the same samples at every world size.
        batches = state.loader(data, global_batch_size=96).endless()

        # The loop continues with the first step that wasn't saved.
        for step in state.steps(steps):
            images, labels = next(batches)
            scores = model(images.to(context.device))
            loss = nn.functional.cross_entropy(scores, labels.to(context.device))
            optimizer.zero_grad()
            loss.backward()
            optimizer.step()
            scheduler.step()

            # `raylaunch report` draws these metrics. Reading a loss waits for its GPU, so report less often there.
            metrics = {"loss": loss, "learning rate": scheduler.get_last_lr()[0]}
            if (step + 1) % 20 == 0:
                metrics["test accuracy"] = accuracy(network, test_data, context.device)
            context.report(metrics)

    # A planned change leaves the function from inside the loop, so this code runs only when the training is complete.
    return {"accuracy": accuracy(network, test_data, context.device), "weights": network.cpu().state_dict()}


def accuracy(network: nn.Module, data: TensorDataset, device: str) -> float:
    """Return the share of the images that the network classifies correctly."""
    images, labels = data.tensors
    with torch.no_grad():
        predictions = network(images.to(device)).argmax(dim=1).cpu()
    return float((predictions == labels).float().mean())


def load() -> tuple[TensorDataset, TensorDataset]:
    """Return the training data and the test data: 1,437 and 360 of scikit-learn's images, 8 by 8 pixels each."""
    from sklearn.datasets import load_digits  # The workers get the tensors, so they don't need scikit-learn.

    digits = load_digits()
    images = torch.tensor(digits.data, dtype=torch.float32) / 16
    labels = torch.tensor(digits.target)
    order = torch.randperm(len(images), generator=torch.Generator().manual_seed(0))
    training = order[:1437]
    test = order[1437:]
    return TensorDataset(images[training], labels[training]), TensorDataset(images[test], labels[test])
