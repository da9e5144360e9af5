"""A cluster that exists only in virtual time, and carries out the coordinator's commands as Ray 2.60 does.

Placement groups are placed whole or wait; after a node loss the lost bundles come back together or not at all; what
was queued in a lost bundle starts when it is back, or dies when it was queued before Ray knew of the loss; a dead
worker's peers report "connection closed"; messages from a frozen or unreachable worker arrive late or never.

Everything is drawn from one random stream, so a run is a function of its schedule and seed. The faults are in
`fake_faults.py`.
"""

from __future__ import annotations

import random
from collections.abc import Callable
from typing import Any

from raylaunch._internal.core.protocol import commands as c
from raylaunch._internal.core.protocol import events as e
from raylaunch._internal.failures.causes import Cause
from raylaunch._internal.failures.endings import Ending, EndKind
from raylaunch._internal.plugins.hangs.commands import KeepStacks
from tests.simulator.fake_memory import FakeMemory
from tests.simulator.fake_parts import (
    CONNECTION_CLOSED,
    GROUP_TIMEOUT,
    KNOWABLE,
    WHOLE_SHARE,
    FakeClock,
    FakeGeneration,
    FakeWorker,
)
from tests.simulator.fake_placement import FakePlacement
from tests.simulator.schedules import Schedule

#: How long training takes, in seconds: one of these ranges is drawn for each generation.
TRAINING_SECONDS = ((0.05, 0.5), (10.0, 40.0), (20.0, 70.0), (20.0, 70.0))


class FakeCluster:
    """Worker processes and their messages; `placement` holds the nodes and groups, `clock` all scheduled messages."""

    def __init__(self, schedule: Schedule, rng: random.Random) -> None:
        self.spec = schedule.spec
        self.clock = FakeClock(rng)
        self.placement = FakePlacement(self.spec, self.clock, self._begin)
        self.memory = FakeMemory(self.clock)
        self.workers: dict[int, FakeWorker] = {}
        self.generations: dict[int, FakeGeneration] = {}
        self.wake: float | None = None
        # Set by faults: how many more starts or joins misbehave, and until when every generation crashes.
        self.start_fails = self.start_hangs = self.cannot_work = self.join_hangs = 0
        self.process_hangs = 0
        self.crash_until = 0.0
        self.no_script_until = 0.0
        #: The world size that the program doesn't support, or 0.
        self.bad_size = 0
        #: The only world size at which the program trains, or 0.
        self.needed_size = 0
        #: The largest micro-batch that fits into a GPU.
        self.fitting_batch = WHOLE_SHARE
        #: The generations that have failed because of that size.
        self.bad_size_failures: list[int] = []
        self.verdict_seconds = schedule.verdict_seconds
        self.asks = schedule.asks
        #: How many more generations fail on each bad node.
        self.coming_errors: list[Ending] = []
        self.bad_nodes: dict[str, int] = {}
        #: How many more generations fail on each flaky node, after a few steps.
        self.flaky_nodes: dict[str, int] = {}
        #: The number of the program's current loop, and when that loop began.
        self.loop = 0
        self.loop_began_at = 0.0
        self._carry: dict[type[c.Command], Callable[[Any], None]] = {
            c.RequestBundles: self._request,
            c.ReleaseBundles: self._release,
            c.StartWorker: self._start,
            c.ImportEarly: self._import_early,
            c.Promote: self._promote,
            c.CollectResult: self._collect,
            c.Notify: self._notify,
            c.StopWorkers: self._stop,
            c.KillWorkers: self._kill,
            KeepStacks: lambda _: None,
            c.WakeAt: self._wake_at,
            c.Log: lambda _: None,
            c.Finish: lambda _: self.memory.end_run(),
        }
        for slots in schedule.nodes:
            self.placement.add_node(slots)

    @property
    def bad_starts(self) -> int:
        """Return how many starts are still to go wrong."""
        return self.start_fails + self.start_hangs + self.process_hangs + self.cannot_work

    # -- commands and messages ----------------------------------------------------------------------------------------

    def say(self, worker: FakeWorker, event: type[e.Event], *args: Any) -> None:
        """Send a worker's message: at once, or when the worker can be reached again, or never."""
        if worker.alive and (worker.frozen or worker.cut):
            worker.held.append((event, args))
        else:
            self.clock.post(0.0005 + self.clock.rng.random() * 0.004, event, *args)

    def act(self, worker: FakeWorker, delay: float, function: Callable[..., None], *args: Any) -> None:
        """Let a worker do something later: not if it is dead by then, and only after a freeze."""
        self.clock.after(delay, self._act, worker, function, args)

    def _act(self, worker: FakeWorker, function: Callable[..., None], args: tuple[Any, ...]) -> None:
        if not worker.alive:
            return
        if worker.frozen:
            worker.pending.append((function, args))
        else:
            function(worker, *args)

    def carry_out(self, command: c.Command) -> None:
        """Carry out one of the coordinator's commands."""
        self._carry[type(command)](command)

    def _wake_at(self, command: c.WakeAt) -> None:
        self.wake = max(command.at, self.clock.now) + self.clock.rng.random() * 0.002

    def _request(self, command: c.RequestBundles) -> None:
        self.placement.request(command)

    def _release(self, command: c.ReleaseBundles) -> None:
        for number in command.groups:
            self.remove_group(number)

    def remove_group(self, number: int) -> None:
        """Remove a placement group, and end the workers in its bundles."""
        if number not in self.placement.groups:
            return
        for worker in self.workers.values():
            if worker.group == number and worker.alive:
                self.clock.after(0.01, self.die, worker, Ending(EndKind.KILLED, message="its group was removed"))
        self.placement.remove(number)

    # -- the life of a worker ----------------------------------------------------------------------------------------

    def _start(self, command: c.StartWorker) -> None:
        worker = FakeWorker(command.worker, command.group, command.bundle)
        worker.checked = command.check
        self.workers[worker.id] = worker
        if command.group in self.placement.groups:  # otherwise Ray never answers
            self._begin(worker)

    def _begin(self, worker: FakeWorker) -> None:
        group = self.placement.groups[worker.group]
        name = group.nodes[worker.bundle]
        if name is None:
            group.queued.append(worker)
        elif not self.placement.nodes[name].alive:
            self.placement.nodes[name].doomed.append(worker)  # Ray does not know yet; it will die when Ray does
        else:
            worker.node, worker.alive, worker.state = name, True, "starting"
            worker.frozen = self.placement.nodes[name].frozen
            self.act(worker, self.clock.any(0.05, 0.6), self._started)

    def _started(self, worker: FakeWorker) -> None:
        if self.process_hangs > 0:
            self.process_hangs -= 1
            return
        host = self.placement.nodes[worker.node].host
        slots = (
            self.placement.groups[worker.group].slots[worker.bundle] if worker.group in self.placement.groups else []
        )
        devices = tuple(str(slot) for slot in sorted(slots)) if self.spec.gpus_per_worker else ()
        versions = self.spec.versions
        if self.cannot_work > 0 and self.clock.rng.random() < 0.5:
            self.cannot_work -= 1
            versions = {"torch": "2.12.1"}
        cpus = 1 if sum(worker.node.encode()) % 2 else 64  # Half of the nodes prepare one spare at a time.
        process = (100 + worker.id, 7)
        self.say(worker, e.WorkerStarted, worker.id, worker.node, host, *process, versions, devices, (), (), cpus)
        worker.state = "warming"
        if self.start_hangs > 0:
            self.start_hangs -= 1
            return
        self.act(worker, self.clock.any(0.2, 2.5), self._ready)

    def _ready(self, worker: FakeWorker) -> None:
        if self.cannot_work > 0:
            self.cannot_work -= 1
            self.fail(
                worker, Ending(EndKind.CANNOT_WORK, message="torch is 2.12 here, 2.13 there", _cause=Cause.WRONG_SETUP)
            )
        elif worker.checked and self.bad_nodes.get(worker.node, 0) > 4:  # the check doesn't find everything
            self.fail(
                worker, Ending(EndKind.CANNOT_WORK, message="GPU 3 computes wrong results", _cause=Cause.UNHEALTHY_NODE)
            )
        elif self.clock.now < self.no_script_until:
            self.fail(worker, Ending(EndKind.CANNOT_WORK, message="no script", _cause=Cause.UNFIT_NODE))
        elif self.start_fails > 0:
            self.start_fails -= 1
            if self.clock.rng.random() < 0.5:
                self.fail(worker, Ending(EndKind.RAISED, error_type="ImportError", message="no torch"))
            else:
                self.die(worker, Ending(EndKind.KILLED))
        else:
            worker.state = "spare"
            self.clock.rng.choice("123")  # unused, but without it all recorded schedules would change
            self.say(worker, e.WorkerReady, worker.id, 20_000 + worker.id)

    def _import_early(self, command: c.ImportEarly) -> None:
        self.act(self.workers[command.worker], self.clock.any(0.0, 2.5), self._imported)

    def _imported(self, worker: FakeWorker) -> None:
        pinned = self.clock.rng.choice([(), ("rank",), ("world_size",)])
        self.say(worker, e.WorkerReady, worker.id, 20_000 + worker.id, pinned)

    def _promote(self, command: c.Promote) -> None:
        number = command.first.generation
        generation = self.generations.setdefault(number, FakeGeneration(number, command.first.world_size))
        generation.micro_batch_size = command.first.micro_batch_limit or WHOLE_SHARE
        self.memory.promote(generation)
        for worker in [self.workers[number] for number in command.workers]:
            generation.members.append(worker)
            worker.generation = generation
            if worker.alive:
                worker.state = "promoted"
                self.act(worker, self.clock.any(0.002, 0.05), self._arrive)
            else:  # it died, and that isn't known yet
                generation.deaths += 1
                self.break_up(generation)

    def _arrive(self, worker: FakeWorker) -> None:
        generation = worker.generation
        assert generation is not None
        worker.state = "joining"
        generation.arrived += 1
        if self.clock.rng.random() < 0.5:  # the others wait until the coordinator ends them
            patience = self.spec.timeouts.collective * self.clock.any(0.6, 1.6)
            self.act(worker, patience, self._suffer, GROUP_TIMEOUT, "joining")
        if generation.broken:
            self.act(worker, self.clock.any(0.05, 1.0), self._suffer, CONNECTION_CLOSED, "joining")
        elif generation.arrived == generation.world_size:
            if self.join_hangs > 0:
                self.join_hangs -= 1
                return
            self.clock.after(self.clock.any(0.01, 0.04), self._formed, generation)

    def _formed(self, generation: FakeGeneration) -> None:
        if generation.broken or any(w.frozen for w in generation.members):
            return
        self.memory.load(generation)
        seconds = self.clock.any(*self.clock.rng.choice(TRAINING_SECONDS))
        for worker in generation.members:
            worker.state = "running"
            self.say(worker, e.WorkerJoined, worker.id, generation.number)
            self.act(worker, seconds + self.clock.any(0.0, 0.2), self._return)
        if self.needed_size not in (0, generation.world_size):
            self.act(generation.members[0], 0.01, self._ask_for_size)
        elif generation.world_size == self.bad_size:
            self.bad_size_failures.append(generation.number)
            ending = Ending(EndKind.RAISED, error_type="RuntimeError", message="the mesh doesn't fit")
            self.act(self.clock.rng.choice(generation.members), 0.02, self.fail, ending)
        elif generation.micro_batch_size > self.fitting_batch:
            self.fill_gpus(generation)
        elif generation.number % 3 == 1:
            self.clock.after(seconds / 2, self.clock.post, 0.001, e.FirstStep, generation.number)
            self._emit_step(generation, after=seconds / 2)
        if self.clock.now < self.crash_until:
            victim = self.clock.rng.choice(generation.members)
            ending = Ending(EndKind.RAISED, error_type="ValueError", message="the same every time")
            self.act(victim, self.clock.any(0.01, 0.4), self.fail, ending)
        if self.coming_errors:
            ending = self.coming_errors.pop()
            for worker in generation.members:
                self.act(worker, self.clock.any(0.3, 0.4), self.fail, ending)

        for victim in generation.members:
            if self.bad_nodes.get(victim.node, 0) > 0:
                self.bad_nodes[victim.node] -= 1
                self.act(victim, self.clock.any(0.01, 3.0), self.die, Ending(EndKind.SIGNALED, signal=7))
                break
        for victim in generation.members:
            if self.flaky_nodes.get(victim.node, 0) > 0:
                self.flaky_nodes[victim.node] -= 1
                self._emit_step(generation, after=0.1)
                self.act(victim, 0.2, self.die, Ending(EndKind.SIGNALED, signal=7))
                break

    def _ask_for_size(self, worker: FakeWorker) -> None:
        """Announce the needed size, and then fail. The agent delivers the announcement first."""
        assert worker.generation is not None
        if worker.state != "running" or worker.cut:
            return
        defaults = ("", 0, 0, 0, 0, "")  # from `path` to `name_pattern`
        action = e.StateAction.NEEDS_FIXED_SIZE
        self.clock.post_once(0.0, e.StateUsed, worker.generation.number, action, *defaults, self.needed_size)
        self.fail(worker, Ending(EndKind.RAISED, error_type="StateError", message="a total", _cause=Cause.WRONG_STATE))

    def fill_gpus(self, generation: FakeGeneration) -> None:
        """Let the first and the last rank run out of GPU memory. Each announces that, and fails if it isn't ended."""
        for worker in (generation.members[0], generation.members[-1]):
            self.act(worker, 0.01, self._announce_full_gpu)

    def _announce_full_gpu(self, worker: FakeWorker) -> None:
        assert worker.generation is not None
        if worker.state != "running" or worker.cut:
            return
        defaults = ("", 0, 0, 0, 0, "", 0, "")  # from `path` to `reason`
        number, size = worker.generation.number, worker.generation.micro_batch_size
        self.clock.post_once(0.0, e.StateUsed, number, e.StateAction.OUT_OF_GPU_MEMORY, *defaults, size)
        ending = Ending(EndKind.RAISED, error_type="OutOfMemoryError", message="full", _cause=Cause.DEVICE_ERROR)
        self.act(worker, 10.0, self.fail, ending)

    def _emit_step(self, generation: FakeGeneration, *, after: float) -> None:
        step = int(10 * (self.clock.now - self.loop_began_at))
        defaults = (0, 0, 0.0, None, e.StepSource.PROGRAM, None)  # from `total` to `saved`
        self.clock.after(after, self.clock.post, 0.001, e.StepReached, step, generation.number, *defaults, self.loop)

    def _return(self, worker: FakeWorker) -> None:
        generation = worker.generation
        if worker.state == "running" and generation is not None and not generation.broken:
            if any((w.frozen or w.hung) and w.state == "running" for w in generation.members):
                self.act(worker, 1.0, self._return)  # blocked in a collective until its peer thaws
                return
            worker.state = "returned"
            self.say(worker, e.WorkerReturned, worker.id, generation.number)

    def _notify(self, command: c.Notify) -> None:
        if command.leaves and self.asks:
            for worker_id in command.workers:
                self.clock.post(0.001, e.SaveChecked, worker_id, True)
        if command.leaves and self.asks:
            self.act(self.workers[command.workers[0]], self.clock.any(0.01, 3.0), self._leave)
        elif not self.asks:
            self.clock.post(0.001, e.NoticeIgnored, command.generation)

    def _leave(self, worker: FakeWorker) -> None:
        """Let all ranks leave after the same step."""
        generation = worker.generation
        if worker.state != "running" or generation is None or generation.broken:
            return
        if any((w.frozen or w.hung) and w.state == "running" for w in generation.members):
            self.act(worker, 1.0, self._leave)
            return
        for member in generation.members:
            if member.state == "running":
                member.state = "returned"
                self.say(member, e.WorkerReturned, member.id, generation.number, True)

    def _collect(self, command: c.CollectResult) -> None:
        worker = self.workers[command.worker]
        if worker.alive:
            self.act(worker, self.clock.any(0.001, 0.05), self._collected, command.generation)
        else:
            self.clock.post(0.02, e.WorkerLost, worker.id, Ending(EndKind.KILLED, message="its value went with it"))

    def _collected(self, worker: FakeWorker, generation: int) -> None:
        self.say(worker, e.ResultCollected, worker.id, generation)

    # -- how a worker ends -------------------------------------------------------------------------------------------

    def fail(self, worker: FakeWorker, ending: Ending) -> None:
        """Let a worker report how it failed; its process lives on."""
        if worker.state in ("failed", "returned"):
            return
        worker.state = "failed"
        if ending.error_type.endswith("NotFiniteError"):  # The agent delivers this report before the failure.
            self.clock.post_once(0.0, e.StateUsed, worker.generation.number, e.StateAction.DIVERGED, "", 4, 7)
        self.say(worker, e.WorkerFailed, worker.id, worker.generation.number if worker.generation else 0, ending)
        if worker.generation is not None:
            self.break_up(worker.generation, worker, ending)

    def die(self, worker: FakeWorker, ending: Ending) -> None:
        """End a worker's process; the driver loop learns of it a little later."""
        if not worker.alive:
            return
        worker.alive = False
        ours, ending = worker.killed and worker.exiting is None, worker.exiting or ending
        self.clock.after(self.clock.any(0.005, 0.03), self._tell_of_death, worker, ending, ours)
        if worker.generation is not None:
            worker.generation.deaths += not worker.killed
            if worker.state != "returned":
                self.break_up(worker.generation, worker, ending)

    def die_slowly(self, worker: FakeWorker, ending: Ending, seconds: float) -> None:
        """Close a rank's sockets now, and end its process later: it has much GPU memory to free."""
        assert worker.generation is not None
        worker.state, worker.exiting = "failed", ending
        worker.generation.deaths += 1
        self.break_up(worker.generation, worker, ending)
        self.clock.after(seconds, self.die, worker, ending)

    def _tell_of_death(self, worker: FakeWorker, ending: Ending, ours: bool) -> None:
        """Report a death, with its real cause only if it came before our own kill."""
        if ours:
            self.clock.post(0.0, e.WorkerLost, worker.id, Ending(EndKind.SIGNALED, signal=9), True)
            return
        self.clock.post(0.001, e.WorkerLost, worker.id, ending, False)
        if ending.kind is EndKind.KILLED and self.clock.rng.random() < 0.3:  # the exact signal is known a little later
            known = Ending(EndKind.SIGNALED, signal=9)
            self.clock.post(self.clock.any(0.002, 1.0), e.WorkerLost, worker.id, known, False)

    def break_up(self, generation: FakeGeneration, by: FakeWorker | None = None, ending: Ending | None = None) -> None:
        """Break a generation up: most peers see their connections close, the others hang until the group's timeout."""
        if generation.broken:
            return
        generation.broken = True
        audible = by is not None and not (by.cut or by.frozen or by.killed)
        if ending is not None and audible and not ending._cause.is_collateral and ending.kind in KNOWABLE:
            generation.true_ending = ending
        for worker in generation.members:
            if worker.alive and worker.state in ("joining", "running"):
                if self.clock.rng.random() < 0.7:
                    self.act(worker, self.clock.any(0.001, 0.5), self._suffer, CONNECTION_CLOSED, worker.state)
                else:
                    self.act(worker, self.clock.any(5.0, 30.0), self._suffer, GROUP_TIMEOUT, worker.state)

    def _suffer(self, worker: FakeWorker, ending: Ending, state: str) -> None:
        if worker.state == state:
            self.fail(worker, ending)

    def _stop(self, command: c.StopWorkers) -> None:
        for number in command.workers:
            self.act(self.workers[number], self.clock.any(0.01, 1.5), self._terminated)

    def _terminated(self, worker: FakeWorker) -> None:
        if worker.stubborn or worker.generation is None:
            return
        if worker.state == "running" and self.clock.rng.random() < 0.5:
            worker.state = "returned"  # it has saved, and left
            self.say(worker, e.WorkerReturned, worker.id, worker.generation.number)
            self.break_up(worker.generation)
        else:
            self.fail(worker, Ending(EndKind.SIGNALED, signal=15))

    def _kill(self, command: c.KillWorkers) -> None:
        for number in command.workers:
            worker = self.workers[number]
            if worker.killed:
                continue
            worker.killed = True
            gone = Ending(EndKind.KILLED)
            if worker.exiting is not None and worker.alive:
                self.say(worker, e.WorkerLost, worker.id, worker.exiting, False, False)
            elif worker.state == "queued":
                self._forget(worker)
                self.clock.post(self.clock.any(0.002, 0.005), e.WorkerLost, worker.id, gone)
            elif not worker.alive:  # the death may be reported later
                if self.clock.rng.random() < 0.5:
                    self.clock.post(self.clock.any(0.002, 0.05), e.WorkerLost, worker.id, gone)
            elif worker.frozen and not self.placement.nodes[worker.node].frozen:
                worker.is_stuck_after_kill = not worker.cut
                if self.clock.rng.random() < 0.5:  # it may be reported as dead long before it is
                    self.clock.post(0.004, e.WorkerLost, worker.id, gone)
                self.clock.after(self.clock.any(4.0, 7.0), self.die, worker, gone)
            elif not worker.frozen and not worker.cut:
                self.clock.after(command.delay + self.clock.any(0.003, 0.05), self.die, worker, gone)
            # A worker on a frozen node, or one out of reach, gets the message when it can, or its lease ends it.

    def _forget(self, worker: FakeWorker) -> None:
        worker.state = "killed"
        if worker.group in self.placement.groups and worker in self.placement.groups[worker.group].queued:
            self.placement.groups[worker.group].queued.remove(worker)
        for node in self.placement.nodes.values():
            if worker in node.doomed:
                node.doomed.remove(worker)
