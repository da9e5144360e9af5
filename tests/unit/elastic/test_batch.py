"""The parts of a batch."""

from __future__ import annotations

import pytest
from hypothesis import given
from hypothesis import strategies as st

from raylaunch import ConfigError
from raylaunch.elastic._rank_info import split_batch
from tests.helpers.messages import message_pattern


@given(st.lists(st.integers()), st.integers(1, 9))
def test_the_parts_are_even_and_in_order(batch, world_size):
    parts = [split_batch(batch, rank=rank, world_size=world_size) for rank in range(world_size)]
    assert [item for part in parts for item in part] == batch
    sizes = [len(part) for part in parts]
    assert max(sizes) - min(sizes) <= 1
    assert sizes == sorted(sizes, reverse=True)
    assert sizes == [split_batch(len(batch), rank=rank, world_size=world_size) for rank in range(world_size)]


def test_a_tensor_is_split_along_its_first_dimension():
    import torch

    batch = torch.arange(10).reshape(5, 2)
    assert split_batch(batch, rank=1, world_size=2).tolist() == [[6, 7], [8, 9]]


@pytest.mark.parametrize(
    ("batch", "rank", "words"), [([1], 2, "rank=2: ... world_size=2"), (-1, 0, "batch=-1: a size")]
)
def test_what_cannot_be_split_is_refused(batch, rank, words):
    with pytest.raises(ConfigError, match=message_pattern(words)):
        split_batch(batch, rank=rank, world_size=2)
