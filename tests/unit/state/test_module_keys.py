"""Modules that can't load their own state dict strictly, like the quantized layers of bitsandbytes."""

import pytest
import torch

from raylaunch.state._entries.objects import load_module


def test_a_module_may_reject_its_own_keys_but_must_not_miss_any():
    def add_scale(_module, state, *_):
        state["weight.absmax"] = torch.ones(1)

    def drop_bias(_module, state, *_):
        del state["bias"]

    layer = torch.nn.Linear(1, 1)
    layer.register_state_dict_post_hook(add_scale)
    load_module(layer, {"bias": torch.tensor([7.0])})
    assert layer.bias.item() == 7

    layer.register_state_dict_post_hook(drop_bias)
    with pytest.raises(RuntimeError, match="bias"):
        load_module(layer, {})
