"""Programs with the habits of GPU code. Each function trains until a total on a path, as one job would."""

from __future__ import annotations

import torch
from torch import nn

import raylaunch

RATE = 2**-6  # A tensor of float32 holds this number exactly.


def flatten(*tensors):
    return torch.cat([tensor.detach().flatten().cpu() for tensor in tensors]).tolist()


def train_with_graph(path, total, graph_begins):
    """`graph_begins` is "above" the State, "inside" its loop, or "never"."""
    torch.manual_seed(0)
    model = nn.Sequential(nn.Linear(8, 64), nn.Dropout(0.1), nn.Linear(64, 1)).cuda()
    has_graph = graph_begins != "never"
    rate = torch.tensor(RATE, device="cuda") if has_graph else RATE
    optimizer = torch.optim.AdamW(model.parameters(), lr=rate, capturable=has_graph)
    scheduler = torch.optim.lr_scheduler.ExponentialLR(optimizer, gamma=0.5)
    inputs = torch.ones(16, 8, device="cuda")

    def eager_step():
        optimizer.zero_grad()
        (model(inputs) - inputs.sum(dim=1, keepdim=True)).square().mean().backward()
        optimizer.step()

    def warm_up():
        stream = torch.cuda.Stream()
        stream.wait_stream(torch.cuda.current_stream())
        with torch.cuda.stream(stream):
            eager_step()
        torch.cuda.current_stream().wait_stream(stream)

    def capture():
        graph = torch.cuda.CUDAGraph()
        with torch.cuda.graph(graph):
            eager_step()
        return graph.replay

    train_step = warm_up if has_graph else eager_step
    if graph_begins == "above":
        warm_up()
        train_step = capture()

    entries = {"model": model, "optimizer": optimizer, "scheduler": scheduler}
    with raylaunch.State(entries, path=path, overhead="every_step") as state:
        for count, _ in enumerate(state.steps(total)):
            if graph_begins == "inside" and count == 1:  # A snapshot and a checkpoint are being written meanwhile.
                train_step = capture()
            inputs.normal_()
            train_step()
            scheduler.step()
            if count == 0:
                state.save(wait=False)
    return flatten(*model.parameters())


class HostMomentum(torch.optim.Optimizer):
    """Keeps its momentum in host memory, and fails if the momentum is anywhere else."""

    @torch.no_grad()
    def step(self):
        for parameter in self.param_groups[0]["params"]:
            momentum = self.state[parameter].setdefault("momentum", torch.zeros_like(parameter, device="cpu"))
            parameter.sub_(momentum.lerp_(parameter.grad.cpu(), 0.5).to(parameter.device))


class SavesCopiesOnHost(torch.optim.Adam):
    """Keeps its state on the GPU, and relies on torch to move the saved copies back."""

    def state_dict(self):
        saved = super().state_dict()
        states = {index: {name: item.cpu() for name, item in items.items()} for index, items in saved["state"].items()}
        return {**saved, "state": states}


def train_with_host_state(path, total):
    torch.manual_seed(0)
    model = nn.Sequential(*(nn.Linear(4, 4) for _ in range(3))).cuda()
    optimizers = [
        HostMomentum(model[0].parameters(), {}),
        torch.optim.NAdam(model[1].parameters()),  # It keeps two numbers in host memory.
        SavesCopiesOnHost(model[2].parameters()),
    ]
    with raylaunch.State({"model": model, "optimizers": optimizers}, path=path) as state:
        for _ in state.steps(total):
            model.zero_grad()
            model(torch.randn(4, device="cuda")).square().mean().backward()
            for optimizer in optimizers:
                optimizer.step()
    states = [item for optimizer in optimizers for item in optimizer.state.values()]
    return flatten(*model.parameters()), [{name: value.device.type for name, value in item.items()} for item in states]


def train_with_generator(path, total, device):
    generator = torch.Generator(device).manual_seed(0)
    numbers = torch.zeros(8, device=device)
    with raylaunch.State({"numbers": numbers, "generator": generator}, path=path) as state:
        for step in state.steps(total):
            numbers[step] = 1 + torch.rand((), generator=generator, device=device)
    return numbers.tolist()


def load_numbers(path):
    assert not torch.cuda.is_available()
    numbers = torch.zeros(8)
    raylaunch.State.load(path, {"numbers": numbers})
    return numbers.tolist()


def train_with_lstm(path, total):
    """The first line of the step is the manual's remedy for the dropout of cuDNN."""
    torch.manual_seed(0)
    torch.backends.cudnn.deterministic = True
    model = nn.LSTM(8, 8, num_layers=2, dropout=0.3).cuda()
    optimizer = torch.optim.Adam(model.parameters(), lr=RATE)
    with raylaunch.State({"model": model, "optimizer": optimizer}, path=path) as state:
        for _ in state.steps(total):
            torch.cuda.set_rng_state(torch.cuda.get_rng_state())
            optimizer.zero_grad()
            outputs, _ = model(torch.randn(5, 4, 8, device="cuda"))
            outputs.square().mean().backward()
            optimizer.step()
    return flatten(*model.parameters())
