"""A small GPT that predicts bytes, and its text."""

from __future__ import annotations

import argparse
from pathlib import Path

import numpy as np
import torch
from torch import nn

VOCABULARY, BLOCK_SIZE, WIDTH, HEADS, LAYERS = 256, 64, 64, 4, 2


def load_blocks() -> torch.Tensor:
    """Return the text, in rows of `BLOCK_SIZE` bytes."""
    text = np.frombuffer(Path(argparse.__file__).read_bytes(), dtype=np.uint8).astype(np.int64)
    return torch.from_numpy(text[: len(text) // BLOCK_SIZE * BLOCK_SIZE]).view(-1, BLOCK_SIZE)


class GPT(nn.Module):
    def __init__(self) -> None:
        super().__init__()
        self.tokens = nn.Embedding(VOCABULARY, WIDTH)
        self.positions = nn.Embedding(BLOCK_SIZE, WIDTH)
        self.layers = nn.ModuleList(
            nn.TransformerEncoderLayer(WIDTH, HEADS, 4 * WIDTH, 0.0, "gelu", batch_first=True, norm_first=True)
            for _ in range(LAYERS)
        )
        self.head = nn.Sequential(nn.LayerNorm(WIDTH), nn.Linear(WIDTH, VOCABULARY))

    def forward(self, blocks: torch.Tensor) -> torch.Tensor:
        """Return the loss of predicting each byte from those before it."""
        inputs, targets = blocks[:, :-1], blocks[:, 1:]
        length = inputs.size(1)
        mask = nn.Transformer.generate_square_subsequent_mask(length)
        hidden = self.tokens(inputs) + self.positions(torch.arange(length))
        for layer in self.layers:
            hidden = layer(hidden, mask, is_causal=True)
        return nn.functional.cross_entropy(self.head(hidden).flatten(0, 1), targets.flatten())
