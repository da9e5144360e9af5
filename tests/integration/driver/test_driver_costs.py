"""What a run costs its driver grows neither with the ranks of a node nor with the generations."""

from __future__ import annotations

import asyncio
import gc
import os
import time

import pytest

import raylaunch
from raylaunch._internal.core.driver import coordinator_link
from raylaunch._internal.core.driver.nodes import Nodes
from raylaunch._internal.core.protocol.commands import Promote, StartWorker
from raylaunch._internal.plugins.kept_sources.messages import ReceiveSources
from tests.helpers.harness import light_forks

pytestmark = pytest.mark.nightly


def test_a_node_gets_one_message_per_step(one_node, start, monkeypatch):
    messages, send = [], Nodes.send

    def record(nodes, node, commands, *rest, **keywords):
        messages.append([type(command) for command in commands])
        send(nodes, node, commands, *rest, **keywords)

    monkeypatch.setattr(Nodes, "send", record)
    start(os.getpid, num_workers=4, **light_forks()).result()
    steps = [one for one in messages if {StartWorker, Promote} & set(one)]
    assert steps == [[StartWorker] * 4, [ReceiveSources, Promote]]


def test_the_driver_keeps_nothing_of_old_generations(one_node, start, monkeypatch):
    def train():
        context = raylaunch.get_context()
        context.progress(context.generation)
        if context.generation in (10, 35):
            time.sleep(600)
        if context.generation <= 35:
            raise RuntimeError

    monkeypatch.setattr(coordinator_link, "MAX_HISTORY_EVENTS", 10)
    run = start(train, max_restarts=-1, **light_forks())
    counts = []
    for generation in (10, 35):
        run.running(generation, timeout=300)
        gc.collect()
        # asyncio keeps up to 100 cancelled timers.
        modules = [
            str(type(one).__module__)
            for one in gc.get_objects()
            if not (type(one) is asyncio.TimerHandle and one.cancelled())
        ]
        counts.append(sum(module.startswith(("raylaunch", "asyncio", "_asyncio", "concurrent")) for module in modules))
        one_node.kill_worker(run, 0)
    run.result()
    assert counts[1] < counts[0] + 45, "fewer than two objects for each generation"
