"""An optimizer that divides its state among the ranks, in the ways of distributed Muon and its relatives."""

from __future__ import annotations

import torch
import torch.distributed as dist


class DividedMomentum(torch.optim.Optimizer):
    """SGD in which one rank updates each parameter. For the other parameters, a rank has `unused` as its momentum."""

    def __init__(self, parameters, *, unused="nothing", group=None):
        super().__init__(parameters, {"lr": 0.05})
        self.group = group
        if unused == "zeros":
            for weight in self.param_groups[0]["params"]:
                self.state[weight]["momentum"] = torch.zeros_like(weight)

    @torch.no_grad()
    def step(self, closure=None):
        with torch.enable_grad():
            loss = closure and closure()
        for group in self.param_groups:
            for index, weight in enumerate(group["params"]):
                owner = index % dist.get_world_size(self.group)
                if owner == dist.get_rank(self.group):
                    momentum = self.state[weight].setdefault("momentum", torch.zeros_like(weight))
                    weight.sub_(momentum.lerp_(weight.grad, 0.1), alpha=group["lr"])
                dist.broadcast(weight, group=self.group, group_src=owner)
        return loss
