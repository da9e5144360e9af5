"""The smallest model and data for a `Trainer` in the test's own process."""

import torch


class Regression(torch.nn.Module):
    def __init__(self):
        super().__init__()
        self.first = torch.nn.Linear(2, 2)
        self.second = torch.nn.Linear(2, 1)

    def forward(self, inputs):
        return {"loss": self.second(self.first(inputs)).square().mean()}


class Stream(torch.utils.data.IterableDataset):
    def __iter__(self):
        return iter([{"inputs": torch.ones(2)}] * 32)
