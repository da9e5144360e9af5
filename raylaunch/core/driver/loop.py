"""The driver loop: sends events to the coordinator, and carries out its commands. It makes no decisions.

It serves one run, or the runs of a launcher. Every event is numbered, and written to the journal before the coordinator
gets it (`coordinator_link.py`).

The asyncio loop runs in a separate thread, so that `run` works in notebooks, threads, Ray tasks and actors.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
import os
import threading
import time
from collections import deque
from collections.abc import Callable, Sequence
from dataclasses import replace
from typing import Any

import ray
import ray.exceptions

from raylaunch.core.coordinator.journal import Journal, short_name
from raylaunch.core.coordinator.state import Phase
from raylaunch.core.driver import connection, placement
from raylaunch.core.driver.caller import Caller
from raylaunch.core.driver.console import Console
from raylaunch.core.driver.coordinator_link import CoordinatorLink
from raylaunch.core.driver.executor import Executor
from raylaunch.core.driver.hooks import Driver, DriverHooks
from raylaunch.core.driver.nodes import EXCEPTION_SECONDS
from raylaunch.core.driver.run_handle import RunHandle
from raylaunch.core.protocol import commands as do
from raylaunch.core.protocol import events as e
from raylaunch.core.protocol.config import WorkerConfig
from raylaunch.core.system.background import Background
from raylaunch.errors import SIGTERM, ConfigError, EndKind, InternalError, LauncherClosedError
from raylaunch.options import Options

logger = logging.getLogger("raylaunch")

#: The interval between two calls of `placement.survey`, in seconds. It is longer in large clusters.
SURVEY_SECONDS = 1.0
SURVEY_NODES_PER_SECOND = 200
#: The longest time between two calls to the coordinator, in seconds. If it hangs, it must be replaced before the ranks'
#: lease (30 s) expires.
QUIET_SECONDS = 5.0
#: How long events are collected after a call to the coordinator, in seconds for each node: 50 ms for 1,000 nodes.
#: A call takes much more CPU time than an event.
BATCH_SECONDS_PER_NODE = 0.00005
#: After this many seconds without an event, the loop posts a `Tick`.
TICK_SECONDS = 60.0
#: How long Ray may take to return the cluster's resources, in seconds.
SHORTAGE_SECONDS = 5.0
#: Phases in which a snapshot would delay the next group: with 8,000 ranks it takes half a second.
NO_SNAPSHOTS = frozenset({Phase.RENDEZVOUS, Phase.PINGING, Phase.FORMING, Phase.DONE})
#: How long cancelled tasks may take to end, in seconds.
CANCEL_SECONDS = 1.0
#: How long `start` waits until the first agents are requested, in seconds. The caller's imports would delay them.
PRESTART_SECONDS = 0.5

_SHUT_DOWN = "ray.shutdown() was called during the run, which ended its workers"
#: The loops of this process whose threads are running.
_running_loops: set[DriverLoop] = set()


def abandon_all_runs(timeout: float) -> None:
    """End all runs and launchers of this process at once, and wait up to `timeout` seconds for their threads.

    Call this function before `ray.shutdown()`. Ray 2.60 ends the whole process if another thread calls Ray, or merely
    drops an object reference, while `ray.shutdown()` destroys the process's core worker.
    """
    deadline = time.monotonic() + timeout
    loops = list(_running_loops)
    for loop in loops:
        loop.abandon()
    for loop in loops:
        loop.wait(max(0.0, deadline - time.monotonic()))


class DriverLoop:
    """Carries out one run or, if `held`, the runs of a launcher, one after the other."""

    def __init__(
        self,
        config: WorkerConfig,
        options: Options,
        journal: Journal,
        caller: Caller,
        plugins: Sequence[DriverHooks],
        *,
        held: bool,
    ) -> None:
        self._spec = spec = config.spec
        self._held = held
        self._caller = caller
        self._journal = journal
        self._coordinator = coordinator = config.coordinator
        self._console = Console(config.logs, os.path.dirname(journal.path))
        self._executor = Executor(config, caller, self.post, self._console)
        self._link = CoordinatorLink(
            coordinator, config.coordinator_node, spec.timeouts.start, self._executor.without_secrets
        )
        #: The commands that don't involve Ray. The executor carries out the others.
        self._own_commands: dict[type[do.Command], Callable[[Any], None]] = {
            do.WakeAt: self._wake_at,
            do.Log: self._log,
            do.Finish: self._finished,
        }
        self._inbox: list[e.Event] = []
        self._wakeup = asyncio.Event()
        self._main_task: asyncio.Task[None]
        self._alarm: asyncio.TimerHandle | None = None
        self._posted_at = 0.0  # the time of the last event
        self._background = Background()
        self._deliveries = Background()
        self._shortage = ""
        self._run: RunHandle | None = None  # the current run
        self._stopping: RunHandle | None = None  # the last run that was asked to stop
        self._delivering: set[RunHandle] = set()
        self._queue: deque[RunHandle] = deque()
        self._released = False  # no further run starts
        self._phase = Phase.NEW
        self._error: BaseException | None = None
        #: Guards `_closed`. Reentrant, because signal handlers acquire it too.
        self._closing = threading.RLock()
        self._closed = False
        self._done = threading.Event()
        driver = Driver(
            options=options,
            config=config,
            held=held,
            caller_cpus=caller.own_cpus(),
            journal=journal,
            console=self._console,
            workers=self._executor,
            start_task=self._deliveries.start,
        )
        #: The plugins' hooks for this session.
        self.hooks = [plugin.open_session(driver) for plugin in plugins if plugin.open_session is not None]
        self._executor.hooks = self.hooks
        self._loop = asyncio.new_event_loop()
        self._thread = threading.Thread(target=self._work, name=f"raylaunch-{spec.run_id}", daemon=True)

    # -- called from the driver's own thread ---------------------------------------------------------------------------

    def start(self) -> None:
        """Start the loop, and the first agents. A launcher then reserves the resources for its runs."""
        self._main_task = self._loop.create_task(self._main())
        try:
            self._thread.start()
            self._executor.prestarted.wait(PRESTART_SECONDS)
        except BaseException:  # Ctrl-C
            self.abandon()
            raise

    def request(self, run: RunHandle) -> None:
        """Queue a run. Its future gets the result."""
        self._queue.append(run)
        if not self._soon(self._next_run):
            self._fail_all()

    def stop(self, run: RunHandle, reason: str, signal: int = SIGTERM) -> None:
        """Stop a run gracefully, with this signal for ranks that ignore notices. A second call ends it at once."""
        self._soon(self._post_stop, run, reason, signal)

    def announce_preemption(self) -> None:
        """Request a checkpoint, because all nodes of the run are about to end."""
        self._soon(self._post_preemption, "SIGUSR1 in the driver")

    def release(self, reason: str) -> None:
        """Release everything. The current run is stopped, and no further run starts."""
        self._soon(self._post_release, reason)

    def abandon(self) -> None:
        """End everything at once, without the coordinator, which may hang."""
        self._soon(self._abandon)

    def wait(self, seconds: float) -> bool:
        """Wait until everything has ended. Return whether that took at most `seconds`."""
        if not self._done.wait(seconds):
            return False
        self._thread.join()
        return True

    def _soon(self, call: Callable[..., Any], *args: Any) -> bool:
        """Schedule a call on the loop. Return False if the loop has ended."""
        with self._closing:
            if not self._closed:
                self._loop.call_soon_threadsafe(call, *args)
            return not self._closed

    # -- runs ----------------------------------------------------------------------------------------------------------

    def _next_run(self) -> None:
        while self._queue and self._run is None and not self._released:
            run = self._queue.popleft()
            if run.future.set_running_or_notify_cancel():
                self._run = run
                self._executor.begin(run.config)
                for hooks in self.hooks:
                    if hooks.run_began is not None:
                        hooks.run_began(run)
                ray_start_seconds = connection.take_start_seconds()
                self.post(e.RunRequested(spec=run.spec, ray_start_seconds=ray_start_seconds))

    def _post_stop(self, run: RunHandle, reason: str, signal: int = SIGTERM) -> None:
        if run is self._run:  # otherwise it has ended, and the next run must not be stopped
            self._executor.at_once, self._stopping = self._stopping is run, run
            self.post(e.StopRequested(reason=reason, signal=signal))

    def _post_preemption(self, reason: str) -> None:
        if self._run is not None:
            self.post(e.PreemptionAnnounced(reason=reason))

    def _abandon(self) -> None:
        self._executor.at_once = True
        self._main_task.cancel()

    def _post_release(self, reason: str) -> None:
        self._released = True
        if self._held or self._run is not None:
            self.post(e.ReleaseRequested(reason=reason))
        elif self._phase is not Phase.DONE:  # its run was cancelled before it began, so the coordinator has no run
            self._main_task.cancel()

    def _finished(self, command: do.Finish) -> None:
        run, self._run = self._run, None
        assert run is not None, "a run that ends was requested"
        self._delivering.add(run)
        values = [self._executor.values.get(worker) for worker in command.workers]
        self._executor.values.clear()  # a launcher may stay open for long, and the values may be large
        self._executor.run = None
        if self._held and not self._released:  # otherwise the agents end
            self._executor.release_call(run.config)
        shortage, self._shortage = self._shortage, ""
        for hooks in self.hooks:
            if hooks.run_ended is not None:
                hooks.run_ended(command)
        self._deliveries.start(self._deliver(run, command, values, shortage))
        logger.info("`raylaunch report %s` shows more", short_name(self._journal.path))
        self._next_run()

    async def _deliver(self, run: RunHandle, finish: do.Finish, values: list[Any], shortage: str) -> None:
        exception = None
        if finish.root_cause is not None and finish.root_cause.ending.kind is not EndKind.NODE_LOST:
            exception = await self._executor.exception(finish.root_cause.node, finish.culprit)
        for hooks in self.hooks:
            if hooks.before_result is not None:
                await self._loop.run_in_executor(None, hooks.before_result)
        # In a separate thread: it unpickles the user's exception, and runs the future's callbacks.
        await self._loop.run_in_executor(None, run.finish, finish, values, exception, shortage)
        self._delivering.discard(run)

    def _fail_all(self) -> None:
        """Fail all remaining runs, so that no caller waits forever."""
        error = self._why_over()
        left = [self._run] if self._run is not None else []
        left += self._delivering
        while self._queue:
            left.append(self._queue.popleft())
        for run in left:
            run.fail(error)

    def _why_over(self) -> BaseException:
        if self._error is None or isinstance(self._error, asyncio.CancelledError):
            return LauncherClosedError(f"launcher {self._spec.run_id} is closed")
        if isinstance(self._error, (ConfigError, ConnectionError)):
            return self._error
        # A call after `ray.shutdown()` makes Ray 2.60 open a new session, in which the run's actors are unknown.
        in_new_session = type(self._error).__name__ == "ActorHandleNotFoundError"
        if in_new_session or not ray.is_initialized():
            return ConfigError(_SHUT_DOWN)
        error = InternalError(f"the launcher itself failed: {self._error!r}; please report it")
        error.__cause__ = self._error
        return error

    # -- the loop ------------------------------------------------------------------------------------------------------

    def _work(self) -> None:
        _running_loops.add(self)
        try:
            asyncio.set_event_loop(self._loop)
            self._loop.run_until_complete(self._main_task)
        except BaseException as error:  # otherwise the driver's thread would wait forever
            self._error = error
            if self._run is None and not isinstance(
                error, asyncio.CancelledError
            ):  # otherwise the run's future gets the error
                logger.exception("the launcher itself failed")
        finally:
            with self._closing:
                self._closed = True
            for hooks in self.hooks:
                if hooks.loop_stopped is not None:
                    hooks.loop_stopped()
            self._console.close()
            self._loop.close()
            self._journal.close()
            for hooks in self.hooks:
                if hooks.close is not None:
                    hooks.close()
            self._fail_all()
            self._done.set()
            _running_loops.discard(self)

    async def _main(self) -> None:
        try:
            if self._held:  # before anything is awaited: a run or the release may be requested meanwhile
                self.post(e.HoldRequested(spec=self._spec))
            for hooks in self.hooks:
                if hooks.loop_started is not None:
                    hooks.loop_started()
            self._executor.start()
            await self._wakeup.wait()  # until a run is requested, which must be the first event
            await self._link.decide([])  # waits until the coordinator has started
            # The run's timeouts begin when the coordinator has started, which may take long.
            self._inbox = [replace(event, at=time.monotonic()) for event in self._inbox]
            self._background.start(self._survey())
            self._background.start(self._listen_for_missed_heartbeats())
            self._background.start(self._listen_for_stops())
            for hooks in self.hooks:
                if hooks.background is not None:
                    self._background.start(hooks.background())
            while self._phase is not Phase.DONE:
                with contextlib.suppress(asyncio.TimeoutError):
                    await asyncio.wait_for(self._wakeup.wait(), QUIET_SECONDS)
                self._wakeup.clear()
                if self._run is not None and time.monotonic() > self._posted_at + TICK_SECONDS:
                    self._tick()  # shows in the journal that a quiet run still runs
                if not ray.is_initialized():  # `_survey` wakes the loop when the session ends
                    raise ConfigError(_SHUT_DOWN)
                await self._handle_inbox()
                await asyncio.sleep(round(self._executor.node_count() * BATCH_SECONDS_PER_NODE, 3))
            for hooks in self.hooks:
                if hooks.coordinator_done is not None:
                    hooks.coordinator_done()
            await self._deliveries.finish(2 * EXCEPTION_SECONDS)  # one for the exception, one to unpickle it
        finally:
            self._deliveries.cancel()
            self._background.cancel()
            if ray.is_initialized() and self._link.own_node_lives():
                await self._executor.end()  # without a session, Ray 2.60 would start a new one for the first call
                ray.kill(self._coordinator)
            left = asyncio.all_tasks() - {self._main_task}
            for task in left:
                task.cancel()
            if left:
                await asyncio.wait(left, timeout=CANCEL_SECONDS)

    def post(self, event: e.Event) -> None:
        """Set the event's time, and add the event to the inbox. Call this method only on the loop's thread."""
        event.at = time.monotonic()
        self._inbox.append(event)
        self._posted_at = event.at
        self._wakeup.set()

    async def _handle_inbox(self) -> None:
        batch, self._inbox = self._inbox, []
        first = self._link.next_event
        self._journal.record(first, batch)
        decisions = await self._link.decide(batch)
        self._journal.record(first, decisions)
        for seq, decision in enumerate(decisions, first):
            if decision is None:
                continue
            if decision.refused:
                logger.error("%s (event %d of the journal %s)", decision.reason, seq, self._journal.path)
            if any(
                isinstance(command, do.Finish) and command.outcome is do.Outcome.NO_ROOM
                for command in decision.commands
            ):
                self._shortage = await self._describe_shortage()  # before the groups are released
            self._phase = decision.after
            if decision.commands:
                self._executor.carry_out(decision.commands)
            for command in decision.commands:
                if type(command) in self._own_commands:
                    self._own_commands[type(command)](command)
        for hooks in self.hooks:
            if hooks.after_decisions is not None:
                hooks.after_decisions()
        if self._phase not in NO_SNAPSHOTS and not self._inbox:
            await self._link.shorten_history()

    # -- commands that don't involve Ray -------------------------------------------------------------------------------

    def _wake_at(self, command: do.WakeAt) -> None:
        if self._alarm is not None:
            self._alarm.cancel()
        delay = max(0.0, command.at - time.monotonic())
        self._alarm = self._loop.call_later(delay, self._tick)

    def _tick(self) -> None:
        self.post(e.Tick())

    def _log(self, command: do.Log) -> None:
        level = logging.WARNING if command.level is do.Level.WARNING else logging.INFO
        if command.shortage:
            self._background.start(self._log_shortage(level, command.text))
        else:
            logger.log(level, "%s", command.text)

    async def _log_shortage(self, level: int, text: str) -> None:
        logger.log(level, "%s\n%s", text, await self._describe_shortage())

    async def _describe_shortage(self) -> str:
        groups = self._executor.placement_groups()
        describing = self._loop.run_in_executor(None, placement.shortage, self._spec, groups, self._caller.describe)
        try:
            return await asyncio.wait_for(describing, SHORTAGE_SECONDS)
        except asyncio.TimeoutError:
            return "Ray's head node doesn't answer: it may be down, or unreachable from this node"

    # -- what Ray doesn't report ---------------------------------------------------------------------------------------

    async def _survey(self) -> None:
        """Post changes of the nodes and of other jobs' placement groups."""
        dead: frozenset[str] = frozenset()
        draining: frozenset[str] = frozenset()
        waiting: tuple[str, ...] = ()
        size: tuple[Any, ...] = ()
        while ray.is_initialized():
            began = time.monotonic()
            try:
                seen = await self._loop.run_in_executor(None, placement.survey, self._spec, self._executor.unhealthy)
            except Exception as error:  # Ray's GCS is being restarted
                logger.debug("can't read the state of the cluster: %r", error)
                await asyncio.sleep(SURVEY_SECONDS)
                continue
            took = time.monotonic() - began
            self._executor.prestart(seen)
            for node in seen.dead - dead:
                self.post(e.NodeLost(node=node))
            for node in seen.draining.keys() - draining:
                self.post(e.NodeDraining(node=node, seconds=seen.draining[node]))
                if node == ray.get_runtime_context().get_node_id():
                    self._post_preemption("the driver's node is being drained, and the run ends with it")
            if bool(seen.others_waiting) != bool(waiting):
                self.post(e.OthersWaiting(waiting=bool(seen.others_waiting), groups=seen.others_waiting))
            if size != (measured := (seen.nodes, seen.enough, seen.growth)):
                size = measured
                nodes, enough, growth = size
                self.post(e.ClusterMeasured(nodes=nodes, enough=enough, growth=growth))
            dead, draining, waiting = seen.dead, frozenset(seen.draining), seen.others_waiting
            # Ray's table also has all groups that were ever removed, so the survey of an old cluster may take long.
            await asyncio.sleep(max(SURVEY_SECONDS, seen.nodes / SURVEY_NODES_PER_SECOND, min(10 * took, 10.0)))
        self._wakeup.set()  # Ray's futures never complete after the end of the session

    async def _listen_for_stops(self) -> None:
        """Stop the current run when `raylaunch stop` asks for it."""
        while ray.is_initialized():
            try:
                run_id, at_once = await self._coordinator.next_stop.remote()
            except ray.exceptions.RayActorError:
                await asyncio.sleep(0.5)  # it is being restarted
                continue
            for _ in range(1 + at_once):
                if self._run is not None and self._run.spec.run_id == run_id:  # otherwise it has just ended
                    self._post_stop(self._run, "`raylaunch stop` was called")

    async def _listen_for_missed_heartbeats(self) -> None:
        """Post missed heartbeats and unreachable nodes."""
        while ray.is_initialized():
            try:
                silence = await self._coordinator.next_silent.remote()
                for worker, seconds in silence.workers:
                    self.post(e.HeartbeatMissed(worker=worker, silent=seconds))
                for node, seconds, refused in silence.nodes:
                    self.post(e.NodeUnreachable(node=node, seconds=seconds, refused=refused))
            except ray.exceptions.RayActorError:
                self._wakeup.set()  # it restarts without state, and is_current() waits until the loop restores it
                await asyncio.sleep(0.5)
