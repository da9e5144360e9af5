"""The driver loop, which sends events to the coordinator and executes the commands that the coordinator returns.

Each run has one `DriverLoop`. The loop makes no decisions about the run. It repeats the
following cycle until the coordinator reaches the phase DONE:

1. Events arrive from node agents, from timers, from the user, and from a task that polls the cluster. `post` stamps
   each event with the current time and appends it to the inbox.
2. `_handle_inbox` takes the oldest events from the inbox, numbers them, and writes them to the journal. The journal is
   written first so that it also contains an event that crashes the coordinator.
3. The coordinator receives the events in one call (see `coordinator_link.py`), and returns its decisions. A decision
   contains the next phase and a list of commands. The decisions are written to the journal too.
4. The `Executor` starts to execute the commands. The loop doesn't wait for their results, which arrive as new events in
   a later cycle.

The cycle runs on an asyncio event loop in a background thread. This lets `raylaunch.run` work in notebooks, threads,
Ray tasks and actors, any of which may already have an event loop. The user's thread (see `runner.py`) calls methods
that schedule the actual work on the background thread, and then waits for the run's future.

There are two ways to interrupt the run. `stop` asks the coordinator to stop it. `abandon` bypasses the coordinator and
kills all workers. However the loop exits, the future receives a result or an exception, so no caller waits forever.

Start reading at `_main`, and continue with `_handle_inbox` and `_finish_run`.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
import os
import secrets
import threading
import time
from collections.abc import Callable, Sequence
from concurrent.futures import Future
from dataclasses import replace
from typing import Any

import ray
import ray.exceptions

from raylaunch._deadlines import Deadline
from raylaunch._internal.core.coordinator.journal import Journal, short_name
from raylaunch._internal.core.coordinator.state import Phase
from raylaunch._internal.core.driver import placement, private_ray
from raylaunch._internal.core.driver.caller import Caller
from raylaunch._internal.core.driver.console import Console
from raylaunch._internal.core.driver.console_logging import announcing_wait
from raylaunch._internal.core.driver.coordinator_link import MAX_BATCH_SIZE, CoordinatorLink
from raylaunch._internal.core.driver.executor import Executor
from raylaunch._internal.core.driver.hooks import Driver, driver_functions
from raylaunch._internal.core.driver.nodes import DELETION_TIMEOUT, EXCEPTION_TIMEOUT
from raylaunch._internal.core.driver.outcome import build_error, build_result, record_shown_traceback
from raylaunch._internal.core.protocol import commands, events, facts
from raylaunch._internal.core.protocol.config import WorkerConfig
from raylaunch._internal.core.system import own_ray
from raylaunch._internal.core.system.background import Background, restart_after_errors, result_within
from raylaunch._internal.failures.endings import EndKind
from raylaunch._internal.failures.errors import ConfigError, InternalError
from raylaunch._internal.failures.signals import SIGTERM
from raylaunch._internal.options.run_options import Options
from raylaunch._internal.options.timeouts import MIN_LEASE_SECONDS, OUTAGE_ADVICE
from raylaunch._result import Costs, RunResult

logger = logging.getLogger("raylaunch")

#: The minimum interval between two calls of `placement.survey`, in seconds.
SURVEY_INTERVAL = 1.0
#: A large cluster is polled less often, so that the driver fetches at most this many node records per second.
SURVEY_NODES_PER_SECOND = 200
#: The user is warned if a survey takes this many seconds.
SILENT_STORE_SECONDS = 20.0
#: The longest interval between two calls to the coordinator, in seconds. The loop calls it even if there are no events,
#: because a hung coordinator must be detected and replaced before the ranks' lease expires.
MAX_CALL_INTERVAL = MIN_LEASE_SECONDS / 10
#: After each call to the coordinator, the loop sleeps for this many seconds per node (50 ms for 1,000 nodes) to let
#: events accumulate. Batching saves CPU time, because a call costs much more than an event.
BATCH_SECONDS_PER_NODE = 0.00005
#: After this many seconds without an event, the loop posts a `Tick`.
TICK_INTERVAL = 60.0
#: How long Ray may take to return the cluster's resources, in seconds.
RESOURCE_QUERY_TIMEOUT = 5.0
#: In these phases the driver doesn't back up the coordinator's state. A backup takes half a second with 8,000 ranks,
#: which would delay the next generation.
PHASES_WITHOUT_BACKUP = frozenset({Phase.RENDEZVOUS, Phase.FORMING, Phase.DONE})
#: How long the loop waits for cancelled asyncio tasks, in seconds.
CANCEL_TIMEOUT = 1.0
#: `DriverLoop.start` waits up to this many seconds for the background thread to create the first agents. Otherwise the
#: user's thread might go on to import modules, and compete with the background thread for the GIL.
PRESTART_TIMEOUT = 0.5

_RAY_SHUTDOWN_MESSAGE = "ray.shutdown() was called during the run, which ended its workers"
#: The loops of this process whose threads are running.
_running_loops: set[DriverLoop] = set()


def abandon_all_runs(timeout: float) -> None:
    """Abandon all runs of this process, and wait up to `timeout` seconds for their threads.

    Call this function before `ray.shutdown()`. Ray 2.60 terminates the whole process if another thread calls Ray, or
    merely drops an object reference, while `ray.shutdown()` is destroying the core worker.
    """
    deadline = Deadline(timeout)
    loops = list(_running_loops)

    for loop in loops:
        loop.abandon()
    for loop in loops:
        loop.wait(deadline.remaining)


class DriverLoop:
    """Connects the coordinator to the cluster during a run, and passes the run's outcome to `future`."""

    def __init__(
        self,
        config: WorkerConfig,
        options: Options,
        journal: Journal,
        caller: Caller,
        *,
        future: Future[RunResult],
    ) -> None:
        self._future = future
        self._spec = config.spec
        self._caller = caller
        self._journal = journal
        self._coordinator = config.coordinator
        self._console = Console(config.logs, os.path.dirname(journal.path))
        self._executor = Executor(config, caller, self.post, self._console)
        self._link = CoordinatorLink(
            actor=config.coordinator,
            local_raylet=config.coordinator_node,
            start_timeout=config.spec.timeouts.start,
            outage_timeout=config.spec.lease_seconds,
            without_secrets=self._executor.without_secrets,
        )
        #: The handlers for commands that don't involve Ray. The executor handles all other commands.
        self._local_handlers: dict[type[commands.Command], Callable[[Any], None]] = {
            commands.WakeAt: self._wake_at,
            commands.Log: self._log,
            commands.Finish: self._finish_run,
        }

        self._inbox: list[events.Event] = []
        self._wakeup = asyncio.Event()
        self._main_task: asyncio.Task[None]
        self._tick_timer: asyncio.TimerHandle | None = None
        self._last_event_at = 0.0
        self._store_address = ray.get_runtime_context().gcs_address
        self._last_survey: placement.Survey | None = None
        self._background = Background()
        #: The task that delivers the result, and the tasks of plugins. A normal shutdown waits for these tasks.
        self._deliveries = Background()
        #: Allows time to fetch the exception of a failed rank, and the same time again to unpickle it.
        self._delivery_timeout = 2 * EXCEPTION_TIMEOUT
        #: A description of the missing resources, for the error message of a run that couldn't be placed.
        self._shortage: str | None = None

        self._phase = Phase.NEW
        #: The latest figures from the coordinator, in case the driver has to end the run itself.
        self._costs = Costs()
        self._world_size = 0
        #: When the coordinator last made a decision about a run that hasn't ended. The user's thread reads this time.
        self.last_decision_at = 0.0
        self._error: BaseException | None = None

        #: Guards `_closed`. The lock is reentrant because signal handlers acquire it too.
        self._close_lock = threading.RLock()
        self._closed = False
        #: Set when the run's resources have been released. The console may still have output to show.
        self.released = threading.Event()
        self._done = threading.Event()

        driver = Driver(
            options=options,
            config=config,
            caller_cpus=caller.cpus_outside_placement_group(),
            journal=journal,
            console=self._console,
            workers=self._executor,
            start_task=self._deliveries.start,
            call_soon=self._schedule,
            show_message=self._executor.show_message,
        )
        #: The callbacks of the plugins and of the kind of worker for this run.
        self.hooks = [hooks(driver) for hooks in driver_functions(config, "hooks")]
        self._executor.hooks = self.hooks

        self._loop = asyncio.new_event_loop()
        self._thread = threading.Thread(target=self._thread_main, name=f"raylaunch-{self._spec.run_id}", daemon=True)

    # -- methods for the user's thread ---------------------------------------------------------------------------------

    def start(self) -> None:
        """Start the background thread and the first agents."""
        self._main_task = self._loop.create_task(self._main())
        try:
            self._thread.start()
            self._executor.prestarted.wait(PRESTART_TIMEOUT)
        except BaseException:  # Ctrl-C
            self.abandon()
            raise

    def request_run(self, function: Any) -> None:
        """Begin the run. `function` is the `ObjectRef` of the `PickledCall`, or None if the ranks run a script."""
        self._schedule(self._post_request, function)

    def stop(self, reason: str, *, source: events.StopSource, signal: int = SIGTERM) -> None:
        """Request a stop. The ranks first receive a notice, and ranks that don't poll for notices receive `signal`."""
        self._schedule(self.post, events.StopRequested(reason=reason, signal=signal, source=source))

    def announce_preemption(self) -> None:
        """Ask the ranks to save a checkpoint, because all nodes of the run are about to be preempted."""
        self._schedule(self.post, events.PreemptionAnnounced(reason="SIGUSR1 in the driver"))

    def abandon(self) -> None:
        """Kill all workers and shut down without involving the coordinator, which may be hung."""
        self._schedule(self._abandon)

    def wait(self, seconds: float) -> bool:
        """Wait up to `seconds` for the loop to shut down, and return whether it has shut down."""
        if not self._done.wait(seconds):
            return False
        self._thread.join()
        return True

    def _schedule(self, call: Callable[..., Any], *args: Any) -> None:
        """Schedule a call on the background thread, unless the loop has already shut down."""
        with self._close_lock:
            if not self._closed:
                self._loop.call_soon_threadsafe(call, *args)

    # -- starting and finishing the run --------------------------------------------------------------------------------

    def _post_request(self, function: Any) -> None:
        self._executor.set_function(function)
        ray_start_seconds = private_ray.take_start_seconds()
        seed = secrets.randbits(48)  # The driver's program may have seeded `random`.
        self.post(events.RunRequested(spec=self._spec, ray_start_seconds=ray_start_seconds, seed=seed))

    def _abandon(self) -> None:
        self._executor.kill_immediately = True
        self._main_task.cancel()

    def _finish_run(self, finish: commands.Finish) -> None:
        self._executor.kill_immediately |= finish.kills_at_once
        self._delivery_timeout += DELETION_TIMEOUT * len(finish.directories_to_clean)
        self._deliveries.start(self._deliver_outcome(finish))
        if finish.outcome is not commands.Outcome.SUCCEEDED or finish.recoveries:
            logger.info("for details, run `raylaunch report %s`", short_name(self._journal.path))

    async def _deliver_outcome(self, finish: commands.Finish) -> None:
        """Complete the run's future. If a rank has failed, first fetch its exception from the agent."""
        exception = None
        if finish.root_cause is not None and finish.root_cause.ending.kind is not EndKind.NODE_LOST:
            exception = await self._executor.fetch_exception(finish.root_cause.node_id, finish.culprit)

        for hooks in self.hooks:
            if hooks.before_result is not None:
                await self._loop.run_in_executor(None, hooks.before_result)

        run_id = self._spec.run_id
        journal = self._journal.path
        if finish.outcome is commands.Outcome.SUCCEEDED:
            await self._executor.clean_directories(finish.directories_to_clean)
            values = [self._executor.values.get(worker) for worker in finish.workers]
            result = build_result(finish, values, run_id=run_id, journal=journal)
            for hooks in self.hooks:
                result = hooks.complete_result(result)
            self._future.set_result(result)
        else:
            notes = [hooks.explain_failure() for hooks in self.hooks] if finish.root_cause is not None else []
            details = "\n".join(filter(None, [self._shortage, *notes]))
            # Unpickling the exception runs the user's code, which may block.
            error = await asyncio.to_thread(build_error, finish, exception, details, run_id=run_id, journal=journal)
            self._future.set_exception(error)

    def _explain_early_exit(self) -> BaseException:
        """Return the exception that tells the user why the loop has shut down."""
        if self._error is None:
            return InternalError(f"the run has ended, but its outcome wasn't ready in time; see {self._journal.path}")
        if isinstance(self._error, (ConfigError, ConnectionError)):
            return self._error

        # A call after `ray.shutdown()` opens a new Ray session, in which the run's actors are unknown (Ray 2.60).
        in_new_ray_session = type(self._error).__name__ == "ActorHandleNotFoundError"
        is_abandoned = isinstance(self._error, asyncio.CancelledError)  # See `abandon_all_runs`.
        if is_abandoned or in_new_ray_session or not ray.is_initialized():
            return ConnectionError(_RAY_SHUTDOWN_MESSAGE)

        error = InternalError(f"raylaunch's driver loop failed: {self._error!r}; please report it")
        error.__cause__ = self._error
        return error

    # -- the loop ------------------------------------------------------------------------------------------------------

    def _thread_main(self) -> None:
        _running_loops.add(self)
        try:
            asyncio.set_event_loop(self._loop)
            self._loop.run_until_complete(self._main_task)
        except BaseException as error:  # Every error must reach the user's thread, which is waiting for a result.
            self._error = error
            # During a run, the run's future reports the error instead.
            if self._future.done() and not isinstance(error, asyncio.CancelledError):
                logger.exception("raylaunch's driver loop failed")
        finally:
            self._close()

    def _close(self) -> None:
        with self._close_lock:
            self._closed = True
        self._cancel_remaining_tasks()

        for hooks in self.hooks:
            hooks.close()
        self._console.close()
        self._loop.close()
        self._journal.close()

        if not self._future.done():
            self._future.set_exception(self._explain_early_exit())
        record_shown_traceback(self._future.exception())
        # This object is part of reference cycles, which must not keep large arguments or return values alive.
        del self._future
        self._executor.release_objects()
        self.released.set()
        self._done.set()
        _running_loops.discard(self)

    def _cancel_remaining_tasks(self) -> None:
        """Let all tasks clean up while the event loop is open. A task's clean-up may start another task.

        This isn't part of the main task, which `abandon` may cancel at any point.
        """
        deadline = Deadline(CANCEL_TIMEOUT)
        while (tasks := asyncio.all_tasks(self._loop)) and not deadline.has_passed:
            for task in tasks:
                task.cancel()
            self._loop.run_until_complete(asyncio.wait(tasks, timeout=CANCEL_TIMEOUT))

    async def _main(self) -> None:
        """Exchange events and commands until the coordinator is done, and then clean up the cluster."""
        try:
            await self._start_up()

            while self._phase is not Phase.DONE:
                await self._wait_for_events()
                await self._handle_inbox()
                batching_delay = round(self._executor.node_count() * BATCH_SECONDS_PER_NODE, 3)
                await asyncio.sleep(batching_delay)

            await self._deliveries.finish(self._delivery_timeout)
        except (Exception, asyncio.CancelledError) as error:
            self._error = error
            if self._phase is not Phase.DONE:
                await self._record_early_exit()
            raise
        finally:
            await self._shut_down()

    async def _record_early_exit(self) -> None:
        """Tell the journal and the plugins that the driver has ended the run, or it would seem to have died."""
        outcome = commands.Outcome.FAILED
        reason = self._executor.without_secrets(str(self._explain_early_exit()))
        is_abandoned = isinstance(self._error, asyncio.CancelledError)
        if is_abandoned:
            reason = "the driver has killed the run's workers, after an interrupt, an error or ray.shutdown()"
            outcome = commands.Outcome.STOPPED if self._phase is Phase.STOPPING else outcome
        self._journal.state(facts.RunEnded(at=time.monotonic(), outcome=outcome, reason=reason))

        if ray.is_initialized() and self._link.is_local_raylet_alive():
            finish = commands.Finish(outcome=outcome, reason=reason, world_size=self._world_size, costs=self._costs)
            for hooks in self.hooks:
                if commands.Finish in hooks.commands:
                    hooks.commands[commands.Finish](finish)
            await self._deliveries.finish(CANCEL_TIMEOUT if is_abandoned else self._delivery_timeout)

    async def _start_up(self) -> None:
        """Wait for the run's request and for the coordinator, and then start the tasks that produce events."""
        for hooks in self.hooks:
            if hooks.background is not None:
                self._background.start(hooks.background())
        self._executor.start()

        # `RunRequested` must be the first event. Wait for it before starting the tasks that post other events.
        await self._wakeup.wait()
        with announcing_wait("Ray to start the run's coordinator"):
            await self._link.decide([])
        # The coordinator may have been slow to start. That time must not count towards the run's timeouts.
        self._inbox = [replace(event, at=time.monotonic()) for event in self._inbox]

        self._background.start(self._poll_cluster())
        self._background.start(self._listen_for_missed_heartbeats())
        self._background.start(self._listen_for_stops())

    async def _wait_for_events(self) -> None:
        """Wait until an event is posted, or until the next call to the coordinator is due."""
        await result_within(self._wakeup.wait(), MAX_CALL_INTERVAL)
        self._wakeup.clear()

        if time.monotonic() > self._last_event_at + TICK_INTERVAL:
            self._tick()  # The tick tells readers of the journal that the run is still alive.
        if not ray.is_initialized():  # `_poll_cluster` wakes up the loop after `ray.shutdown()`.
            raise ConnectionError(_RAY_SHUTDOWN_MESSAGE)

    async def _shut_down(self) -> None:
        """Remove the run's actors and placement groups, if Ray is still available.

        The remaining output comes after the resources, because the console's reader may pause, as `less` does.
        """
        self._deliveries.cancel()
        self._background.cancel()
        # Ray 2.60 would reinitialize itself if it were called after a shutdown.
        if ray.is_initialized() and self._link.is_local_raylet_alive():
            try:
                await self._executor.shut_down()
            finally:
                if ray.is_initialized():
                    ray.kill(self._coordinator)
            self.released.set()
            with contextlib.suppress(asyncio.CancelledError):  # `abandon` ends this wait.
                await self._executor.finish_output()

    def post(self, event: events.Event) -> None:
        """Set the event's time, and add the event to the inbox. Call this method only on the loop's thread."""
        event.at = time.monotonic()
        self._journal.mask(event)
        self._inbox.append(event)
        self._last_event_at = event.at
        self._wakeup.set()

    async def _handle_inbox(self) -> None:
        batch = self._inbox[:MAX_BATCH_SIZE]
        self._inbox = self._inbox[MAX_BATCH_SIZE:]
        if self._inbox:
            self._wakeup.set()
        first_number = self._link.next_event_number
        self._journal.record(first_number, batch)
        decisions = await self._link.decide(batch)
        self._journal.record(first_number, decisions)
        if self._phase is not Phase.DONE:
            self.last_decision_at = time.monotonic()

        for event_number, decision in enumerate(decisions, first_number):
            if decision is None:
                continue
            if decision.refused:
                logger.error("%s (event %d of the journal %s)", decision.reason, event_number, self._journal.path)
            if any(_is_placement_timeout(command) for command in decision.commands):
                # Describe the placement groups now, because the same decision removes them.
                self._shortage = await self._describe_shortage()

            self._phase = decision.after
            for fact in decision.facts:
                if isinstance(fact, facts.Totaled):
                    self._costs = fact.costs
                elif isinstance(fact, facts.StageBegan):
                    self._world_size = fact.world_size or self._world_size

            if decision.commands:
                self._executor.carry_out(decision.commands)
            self._carry_out_locally(decision.commands)

        for hooks in self.hooks:
            hooks.after_decisions()

        if self._phase not in PHASES_WITHOUT_BACKUP and not self._inbox:
            await self._link.shorten_history()

    # -- commands that don't involve Ray -------------------------------------------------------------------------------

    def _carry_out_locally(self, batch: Sequence[commands.Command]) -> None:
        for command in batch:
            if type(command) in self._local_handlers:
                self._local_handlers[type(command)](command)

    def _wake_at(self, command: commands.WakeAt) -> None:
        """Schedule a `Tick`, replacing any tick that was scheduled earlier."""
        if self._tick_timer is not None:
            self._tick_timer.cancel()
        delay = max(0.0, command.at - time.monotonic())
        self._tick_timer = self._loop.call_later(delay, self._tick)

    def _tick(self) -> None:
        self.post(events.Tick())

    def _log(self, command: commands.Log) -> None:
        level = getattr(logging, command.level.name)
        if command.shortage:
            self._background.start(self._log_shortage(level, command.text))
        else:
            logger.log(level, "%s", command.text)

    async def _log_shortage(self, level: int, text: str) -> None:
        logger.log(level, "%s\n%s", text, await self._describe_shortage())

    async def _describe_shortage(self) -> str:
        groups = self._executor.placement_groups()
        description = self._loop.run_in_executor(
            None, placement.describe_shortage, self._spec, groups, self._caller.describe
        )
        no_answer = "Ray's head node doesn't answer: it may be down, or unreachable from this node"
        shortage = await result_within(description, RESOURCE_QUERY_TIMEOUT)
        return no_answer if shortage is None else shortage

    # -- background tasks that produce events --------------------------------------------------------------------------

    @restart_after_errors
    async def _poll_cluster(self) -> None:
        """Poll Ray for changes to the nodes and to the placement groups of other jobs."""
        while ray.is_initialized():
            started_at = time.monotonic()
            warning = self._loop.call_later(SILENT_STORE_SECONDS, self._warn_of_silent_store)
            try:
                survey = await self._survey()
            finally:
                warning.cancel()
            if survey is None:
                break
            survey_seconds = time.monotonic() - started_at

            self._executor.prestart(survey)
            self._post_cluster_changes(self._last_survey, survey)
            self._last_survey = survey

            # Ray keeps removed placement groups in its table, so a survey of a long-lived cluster can be slow.
            interval_for_duration = min(10 * survey_seconds, 10.0)
            interval_for_size = survey.nodes / SURVEY_NODES_PER_SECOND
            await asyncio.sleep(max(SURVEY_INTERVAL, interval_for_size, interval_for_duration))

        # Ray's futures never complete after `ray.shutdown()`, so no other task would wake up the loop.
        self._wakeup.set()

    async def _survey(self) -> placement.Survey | None:
        """Return the state of the cluster as soon as Ray's control store answers, or None after `ray.shutdown()`."""
        while ray.is_initialized():
            try:
                return await asyncio.to_thread(
                    placement.survey, self._spec, self._executor.unhealthy_nodes, self._executor.used_groups
                )
            except Exception as error:  # The control store may be restarting.
                logger.debug("can't read the state of the cluster: %r", error)
                await asyncio.sleep(SURVEY_INTERVAL)
        return None

    def _warn_of_silent_store(self) -> None:
        limit = f"a minute by default. {OUTAGE_ADVICE}"
        if self._spec.has_long_ray_limits:
            limit = f"{own_ray.outage_seconds(self._spec.timeouts.unreachable):.0f} s"
        logger.warning(
            "Ray's control store at %s has not answered for %g s. The ranks keep running, but Ray gives up after %s",
            self._store_address,
            SILENT_STORE_SECONDS,
            limit,
        )

    def _post_cluster_changes(self, previous: placement.Survey | None, survey: placement.Survey) -> None:
        """Post an event for each difference between two surveys. `previous` is None for the first survey."""
        already_dead = previous.dead if previous else frozenset()
        for node in survey.dead - already_dead:
            self.post(events.NodeLost(node=node))

        already_draining = set(previous.draining) if previous else set()
        for node in survey.draining.keys() - already_draining:
            self.post(events.NodeDraining(node=node, seconds=survey.draining[node]))
            if node == ray.get_runtime_context().get_node_id():
                reason = "the driver's node is being drained, and the run ends with it"
                self.post(events.PreemptionAnnounced(reason=reason))

        if survey.others != (previous.others if previous else events.OthersWaiting(waiting=False)):
            self.post(replace(survey.others))  # `post` sets the time of the copy.

        if previous is None or not survey.has_same_capacity(previous):
            blocked = survey.is_blocked or self._caller.holds_any(self._spec.bundle_resources)
            self.post(
                events.ClusterMeasured(
                    nodes=survey.nodes,
                    enough=survey.enough,
                    growth=survey.growth,
                    blocked=blocked,
                    has_gpus=survey.has_gpus,
                    essential_nodes=survey.essential_nodes,
                    bundles=survey.bundles,
                )
            )

    @restart_after_errors
    async def _listen_for_stops(self) -> None:
        """Long-poll the coordinator's actor for requests from `raylaunch stop`, and stop the run."""
        while ray.is_initialized():
            try:
                immediately = await self._coordinator.next_stop.remote()
            except ray.exceptions.RayActorError:
                await asyncio.sleep(0.5)  # Ray is restarting the coordinator.
                continue

            source = events.StopSource.COMMAND_NOW if immediately else events.StopSource.COMMAND
            self.post(events.StopRequested(reason="`raylaunch stop` was called", source=source))

    @restart_after_errors
    async def _listen_for_missed_heartbeats(self) -> None:
        """Long-poll the coordinator's actor for missed heartbeats and unreachable nodes, and post them as events."""
        while ray.is_initialized():
            try:
                for event in await self._coordinator.next_silent.remote():
                    if isinstance(event, events.NodeUnreachable) and not event.refused:
                        self._executor.note_outage(event.node)
                    self.post(event)
            except ray.exceptions.RayActorError:
                # Ray is restarting the coordinator, which loses its state. Wake up the loop so that it restores the
                # state promptly, because ranks that call `is_current()` are blocked until then.
                self._wakeup.set()
                await asyncio.sleep(0.5)


def _is_placement_timeout(command: commands.Command) -> bool:
    return isinstance(command, commands.Finish) and command.outcome is commands.Outcome.NO_ROOM
