"""A rank records a trace while it trains, and goes on training if it can't."""

from __future__ import annotations

import json
import subprocess
import sys
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest
import torch
from torch.optim.optimizer import register_optimizer_step_post_hook

from raylaunch.protocol.control_page import open_control_page, request_trace, trace_path
from raylaunch.rank.profiler import TraceRecorder


@pytest.fixture
def train(tmp_path: Path) -> Iterator[Callable[[], None]]:
    """Make a step; the recorder is called as in a rank."""
    path = tmp_path / "1-2.steps"
    recorder = TraceRecorder(open_control_page(path), trace_path(path))
    hook = register_optimizer_step_post_hook(lambda *_: recorder.after_step())
    model = torch.nn.Linear(4, 4)
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1)

    def step() -> None:
        optimizer.zero_grad()
        model(torch.ones(2, 4)).sum().backward()
        optimizer.step()

    yield step
    hook.remove()


def test_whole_steps_are_in_a_trace(train, tmp_path):
    train()
    for _ in range(2):  # one trace after another
        request_trace(tmp_path / "1-2.steps", 1e-6)
        for _ in range(3):
            train()
        trace = tmp_path / "1-2.trace"
        names = {event.get("name") for event in json.loads(trace.read_text())["traceEvents"]}
        assert {"aten::addmm", "autograd::engine::evaluate_function: AddmmBackward0"} <= names
        trace.unlink()
    assert [path.name for path in tmp_path.iterdir()] == ["1-2.steps"]


@pytest.mark.parametrize("begins", ["before", "after"])
def test_the_programs_own_profiler_is_left_alone(train, tmp_path, begins):
    own = torch.profiler.profile()
    request_trace(tmp_path / "1-2.steps", 1e-6)
    if begins == "after":
        train()
    with own:
        train()
        train()
    assert "aten::addmm" in {event.key for event in own.key_averages()}
    assert (tmp_path / "1-2.error").read_text()
    assert not (tmp_path / "1-2.trace").exists()


def test_a_rank_may_end_during_a_trace(tmp_path):
    program = """
import sys, torch
from pathlib import Path
from raylaunch.rank.profiler import TraceRecorder
from raylaunch.protocol.control_page import trace_path
from raylaunch.protocol.control_page import open_control_page, request_trace
path = Path(sys.argv[1])
recorder = TraceRecorder(open_control_page(path), trace_path(path))
request_trace(path, 1000)
recorder.after_step()
torch.ones(3) + 1
sys.exit(3)
"""
    assert subprocess.run([sys.executable, "-c", program, str(tmp_path / "1-2.steps")]).returncode == 3
