"""A tensor whose elements share their memory, as after `expand`, resumes like any other."""

import pytest
import torch
from torch import nn

import raylaunch


@pytest.mark.parametrize("change", ["none", "through its base", "replaced"])
def test_an_expanded_buffer_resumes(tmp_path, caplog, change):
    def train(path, total):
        model = nn.Module()
        base = torch.arange(4.0)
        model.register_buffer("positions", base.expand(3, 4))
        with raylaunch.State({"model": model, "plain": base.expand(2, 4)}, path=path) as state:
            for _ in state.steps(total):
                if change == "through its base":
                    base += 1
                elif change == "replaced":
                    model.positions = model.positions + torch.arange(3.0)[:, None]
        return model.positions.tolist(), state["plain"].tolist()

    train(tmp_path, 2)
    assert train(tmp_path, 5) == train(None, 5)
    assert all("continuing" in message for message in caplog.messages)
