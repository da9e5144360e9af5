"""The parts of a batch, and what the driver shows of a launch's progress."""

from __future__ import annotations

import contextlib
import io
import re

import pytest
from facts import facts
from harness import eventually
from hypothesis import given
from hypothesis import strategies as st

from raylaunch import ConfigError
from raylaunch.coordinator.machine import Decision
from raylaunch.coordinator.phase import Phase
from raylaunch.elastic.batch import split_batch
from raylaunch.elastic.progress_bar import progress_shown
from raylaunch.protocol.request_client import RequestClient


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
    with pytest.raises(ConfigError, match=facts(words)):
        split_batch(batch, rank=rank, world_size=2)


class Terminal(io.StringIO):
    def isatty(self):
        return True


def with_ranks(world_size: int) -> Decision:
    return Decision((), "", Phase.RUNNING, Phase.RUNNING, generation=2, world_size=world_size, restarts=1)


@pytest.mark.parametrize("console", [io.StringIO, Terminal])
def test_progress_is_shown_until_the_end(console):
    client = RequestClient()
    with contextlib.redirect_stderr(console()) as stream, progress_shown(client):
        client.observe(with_ranks(4))
        client.report_progress(1, 8, 2)
        eventually(lambda: "1/8" in stream.getvalue(), "the first step is shown")
        client.request(0, pause=1)
        client.report_progress(8, 8, 2)
    shown = stream.getvalue()
    assert re.search(facts("8/8 ... 4 ranks, generation 2, 1 restart, paused"), shown.splitlines()[-1])
    assert ("\r" in shown) == stream.isatty()  # a log gets whole lines


@pytest.mark.parametrize("console", [io.StringIO, Terminal])
def test_a_silent_launch_shows_nothing(console):
    client = RequestClient()
    with contextlib.redirect_stderr(console()) as stream, progress_shown(client):
        client.observe(with_ranks(2))
    assert not stream.getvalue()
