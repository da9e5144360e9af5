"""A Llama in plain torch, so that no other library's imports are part of a launch or a recovery."""

from __future__ import annotations

from dataclasses import dataclass

import torch
from torch import nn
from torch.nn import functional


@dataclass(frozen=True, kw_only=True)
class Shape:
    vocabulary: int
    width: int
    inner_width: int
    heads: int
    key_value_heads: int
    sequence_length: int

    @property
    def head_width(self) -> int:
        return self.width // self.heads


#: TinyLlama's shape. With 22 layers, it has 1.1 billion parameters.
FULL = Shape(vocabulary=32_000, width=2048, inner_width=5632, heads=32, key_value_heads=4, sequence_length=2048)
TINY = Shape(vocabulary=128, width=32, inner_width=88, heads=4, key_value_heads=2, sequence_length=16)


class RmsNorm(nn.Module):
    """Unlike `nn.RMSNorm`, this module also runs on the simulated GPUs."""

    def __init__(self, width: int) -> None:
        super().__init__()
        self.weight = nn.Parameter(torch.ones(width))

    def forward(self, hidden: torch.Tensor) -> torch.Tensor:
        return self.weight * (hidden * torch.rsqrt(hidden.square().mean(dim=-1, keepdim=True) + 1e-5))


class Layer(nn.Module):
    def __init__(self, shape: Shape) -> None:
        super().__init__()
        self.head_width = shape.head_width
        self.attention_norm = RmsNorm(shape.width)
        self.query = nn.Linear(shape.width, shape.width, bias=False)
        self.key = nn.Linear(shape.width, shape.key_value_heads * shape.head_width, bias=False)
        self.value = nn.Linear(shape.width, shape.key_value_heads * shape.head_width, bias=False)
        self.output = nn.Linear(shape.width, shape.width, bias=False)
        self.inner_norm = RmsNorm(shape.width)
        self.gate = nn.Linear(shape.width, shape.inner_width, bias=False)
        self.up = nn.Linear(shape.width, shape.inner_width, bias=False)
        self.down = nn.Linear(shape.inner_width, shape.width, bias=False)

    def forward(self, hidden: torch.Tensor, cosines: torch.Tensor, sines: torch.Tensor) -> torch.Tensor:
        normed = self.attention_norm(hidden)
        queries = rotate(self._split_heads(self.query(normed)), cosines, sines)
        keys = rotate(self._split_heads(self.key(normed)), cosines, sines)
        values = self._split_heads(self.value(normed))
        attended = functional.scaled_dot_product_attention(queries, keys, values, is_causal=True, enable_gqa=True)
        hidden = hidden + self.output(attended.transpose(1, 2).flatten(2))

        normed = self.inner_norm(hidden)
        update: torch.Tensor = self.down(functional.silu(self.gate(normed)) * self.up(normed))
        return hidden + update

    def _split_heads(self, projected: torch.Tensor) -> torch.Tensor:
        return projected.view(*projected.shape[:2], -1, self.head_width).transpose(1, 2)


def rotate(heads: torch.Tensor, cosines: torch.Tensor, sines: torch.Tensor) -> torch.Tensor:
    """Apply the rotary embedding of the positions."""
    first, second = heads.chunk(2, dim=-1)
    return heads * cosines.to(heads.dtype) + torch.cat((-second, first), dim=-1) * sines.to(heads.dtype)


class Llama(nn.Module):
    def __init__(self, shape: Shape, *, layers: int) -> None:
        super().__init__()
        self.embedding = nn.Embedding(shape.vocabulary, shape.width)
        self.layers = nn.ModuleList(Layer(shape) for _ in range(layers))
        self.norm = RmsNorm(shape.width)
        self.head = nn.Linear(shape.width, shape.vocabulary, bias=False)
        frequencies = 10_000.0 ** -(torch.arange(0, shape.head_width, 2, device="cpu") / shape.head_width)
        angles = torch.outer(torch.arange(shape.sequence_length, device="cpu"), frequencies).repeat(1, 2)
        # These constants aren't buffers, because DDP would broadcast buffers in every step.
        self.cosines = angles.cos().to(self.head.weight.device)
        self.sines = angles.sin().to(self.head.weight.device)

    def forward(self, tokens: torch.Tensor, targets: torch.Tensor) -> torch.Tensor:
        """Return the loss."""
        hidden = self.embedding(tokens)
        for layer in self.layers:
            hidden = layer(hidden, self.cosines, self.sines)
        return functional.cross_entropy(self.head(self.norm(hidden)).flatten(0, 1), targets.flatten())
