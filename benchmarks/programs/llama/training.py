"""The set-up and the step that all programs share. Both note their progress as events."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import torch
import torch.distributed as dist

from benchmarks.gpu.events import note
from benchmarks.gpu.settings import Settings
from benchmarks.peers import Order
from benchmarks.programs.llama.network import FULL, TINY, Llama

ENDLESS = 10**9


class Training:
    """A Llama with DDP and fused AdamW. The weights and the moments have 32 bits, and a real GPU computes in bf16."""

    def __init__(self, folder: str) -> None:
        note(folder, "process")
        self.folder = folder
        self.settings = Settings(**Order.load(folder).settings)
        self._shape = FULL if self.settings.hardware == "gpu" else TINY
        self.uses_cuda = self.settings.hardware != "cpu"
        self._device = torch.device("cuda:0" if self.uses_cuda else "cpu")
        torch.zeros(1, device=self._device).item()
        note(folder, "cuda")

        if not dist.is_initialized():  # A TorchTrainer has done this.
            dist.init_process_group("nccl" if self.uses_cuda else "gloo")
        dist.all_reduce(torch.zeros(1, device=self._device))  # NCCL starts at the first collective.
        self.wait_for_gpu()
        note(folder, "nccl")

        torch.manual_seed(0)
        with self._device:
            network = Llama(self._shape, layers=self.settings.layers)
        if self.settings.is_compiled:
            compile_layers(network)
        self.model = torch.nn.parallel.DistributedDataParallel(network)
        self.optimizer = torch.optim.AdamW(self.model.parameters(), lr=1e-4, fused=True)
        self.wait_for_gpu()
        note(folder, "model", parameters=sum(parameter.numel() for parameter in network.parameters()))

    def wait_for_gpu(self) -> None:
        if self.uses_cuda:
            torch.cuda.synchronize()

    def note_restore(self) -> None:
        self.wait_for_gpu()
        note(self.folder, "restore")

    def state_dict(self) -> dict[str, Any]:
        return {"model": self.model.state_dict(), "optimizer": self.optimizer.state_dict()}

    def step(self, step: int, *, before_update: Callable[[], object] = lambda: None, **details: Any) -> None:
        """Train on random tokens, and wait for the GPU, as a loop does that logs its loss."""
        size = (self.settings.sequences, self._shape.sequence_length + 1)
        rows = torch.randint(self._shape.vocabulary, size, generator=torch.Generator().manual_seed(step))
        tokens = rows[:, :-1].contiguous().to(self._device)
        targets = rows[:, 1:].contiguous().to(self._device)
        with torch.autocast(self._device.type, dtype=torch.bfloat16, enabled=self.settings.hardware == "gpu"):
            loss = self.model(tokens, targets)
        loss.backward()
        before_update()
        self.optimizer.step()
        self.optimizer.zero_grad()

        details["loss"] = loss.item()
        if self.uses_cuda:
            details["allocated_bytes"] = torch.cuda.max_memory_allocated()
            details["reserved_bytes"] = torch.cuda.max_memory_reserved()
        note(self.folder, "step", step=step, tokens=tokens.numel(), **details)


def compile_layers(network: Llama) -> None:
    """Compile each layer by itself, so that the layers share one graph."""
    from torch._dynamo import config

    # By default, torch would split that graph at DDP's buckets, although one rank has no communication to overlap.
    config.optimize_ddp = False
    for layer in network.layers:
        layer.compile()
