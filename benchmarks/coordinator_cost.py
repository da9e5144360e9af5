"""Measure the coordinator's processor time for 10,000 slots: forming the group, and one routine event.

Pure Python, without Ray.

python benchmarks/coordinator_cost.py [SLOTS]
"""

from __future__ import annotations

import pickle
import statistics
import sys
import time
from dataclasses import replace

from raylaunch.core.coordinator.machine import Coordinator
from raylaunch.core.coordinator.state import Phase
from raylaunch.core.protocol import commands as do
from raylaunch.core.protocol import events as e
from raylaunch.errors import Ending, EndKind
from raylaunch.options import Options
from raylaunch.plugins import PLUGINS

PER_NODE = 8


def main(slots: int) -> None:
    coordinator, now = Coordinator(), 0.0
    spec = Options(num_workers=slots, spares=PER_NODE, max_restarts=-1).spec("cost")
    spec = replace(spec, plugins=PLUGINS)

    def handle(event: e.Event) -> tuple[float, tuple[do.Command, ...]]:
        started = time.process_time()
        decision = coordinator.handle(event)
        return time.process_time() - started, decision.commands

    def warm_up(commands: tuple[do.Command, ...]) -> tuple[float, list[float], tuple[do.Command, ...]]:
        """Report all requested workers as started and ready. Returns total time, all times, and the last commands."""
        nonlocal now
        started: list[e.WorkerStarted] = []
        for command in commands:
            if isinstance(command, do.StartWorker):
                node = f"{command.bundle // PER_NODE:040x}"
                started.append(
                    e.WorkerStarted(
                        at=now,
                        worker=command.worker,
                        node=node,
                        host="10.0.0.1",
                        pid=command.worker + 100,
                        pid_started=1,
                        versions={},
                    )
                )
        ready = [e.WorkerReady(at=now, worker=event.worker, port=1234) for event in started]
        costs: list[float] = []
        last: tuple[do.Command, ...] = ()
        for event in (*started, *ready):
            cost, last = handle(event)
            costs.append(cost)
        return sum(costs), costs, last

    total, commands = handle(e.RunRequested(at=now, spec=spec))
    group = next(command for command in commands if isinstance(command, do.RequestBundles))
    nodes = tuple(f"{index // PER_NODE:040x}" for index in range(slots))
    cost, commands = handle(e.BundlesPlaced(at=now, group=group.group, nodes=nodes))
    total += cost
    cost, routine, commands = warm_up(commands)
    promoted = [worker for command in commands if isinstance(command, do.Promote) for worker in command.workers]
    total += cost
    assert len(promoted) == slots
    assert coordinator.generation.number == 1
    joins = [handle(e.WorkerJoined(at=now, worker=worker, generation=1))[0] for worker in promoted]
    total += sum(joins)
    assert coordinator.phase is Phase.RUNNING
    routine = routine[:-1] + joins[:-1]

    # start the spares, then kill one rank: this decision promotes all spares
    now = 100.0
    _, commands = handle(e.Tick(at=now))
    warm_up(commands)
    recovery, commands = handle(e.WorkerLost(at=now, worker=promoted[0], ending=Ending(EndKind.SIGNALED, signal=9)))
    ranks = sum(len(command.workers) for command in commands if isinstance(command, do.Promote))
    assert ranks == (slots if coordinator.generation.number == 2 else 0)
    state = pickle.dumps(coordinator)
    began = time.process_time()
    pickle.loads(state)
    restored = time.process_time() - began
    print(f"slots                                  {slots}")
    print(f"forming them, all events               {total:.3f} s")
    print(f"one routine event, median              {statistics.median(routine) * 1e6:.1f} us")
    print(f"one routine event, 99 % under          {statistics.quantiles(routine, n=100)[98] * 1e6:.1f} us")
    print(f"a rank killed: the promoting decision  {recovery * 1e3:.1f} ms")
    print(f"restoring its state after a restart    {restored * 1e3:.0f} ms")


if __name__ == "__main__":
    main(int(sys.argv[1]) if len(sys.argv) > 1 else 10_000)
