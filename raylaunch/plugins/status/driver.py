"""The status of all runs, in Ray's key-value store: every node can read it, also after the driver's death.

Each driver publishes the status of its run. The commands in `raylaunch/cli` read it. A copy on the disk
outlives the cluster (`driver_files.py`).
"""

from __future__ import annotations

import asyncio
import contextlib
import json
import os
import time
from collections.abc import Callable, Coroutine, Sequence
from dataclasses import replace
from typing import Any

import ray
import ray.exceptions

from raylaunch import ray_private
from raylaunch.core.coordinator.actor import NAMESPACE, actor_name
from raylaunch.core.coordinator.journal import decode, encode, user_name
from raylaunch.core.coordinator.machine import Coordinator
from raylaunch.core.driver.hooks import Driver, DriverHooks, SessionHooks
from raylaunch.core.protocol.commands import Finish, Outcome
from raylaunch.core.protocol.events import HoldRequested
from raylaunch.core.system.paths import session_folder
from raylaunch.options import RunSpec
from raylaunch.plugins.reports.driver import last_report
from raylaunch.plugins.reports.messages import ReportBatch
from raylaunch.plugins.status import driver_files as status_files
from raylaunch.plugins.status.coordinator import ENDED, Activity, RunStatus, status_of
from raylaunch.plugins.status.driver_metrics import set_gauges
from raylaunch.result import Report

#: The shortest time between two publications, in seconds. It is longer for runs on many nodes.
PERIOD_SECONDS = 1.0
NODES_PER_SECOND = 200
#: A change is published after this many seconds, so that the publication doesn't slow down a group that is forming.
DELAY_SECONDS = 0.1
#: How long the coordinator may take to answer, in seconds. It may be restarting.
ANSWER_SECONDS = 5.0
#: How many ended runs stay in the store.
KEPT_RUNS = 100

_PREFIX = b"status:"
_ENDS = {Outcome.SUCCEEDED: Activity.FINISHED, Outcome.STOPPED: Activity.STOPPED}


class ActivityLine:
    """While the run waits or re-forms, shows this in the last line of a terminal."""

    def __init__(self, show_line: Callable[[str], None]) -> None:
        self._show_line = show_line
        self._activity = Activity.STARTING
        self._since = ""

    def show(self, status: RunStatus) -> None:
        """Update the line."""
        if status.state is not self._activity:
            self._activity = status.state
            self._since = time.strftime("%H:%M:%S")
        # Every run waits at first. A healthy one starts before it has logged any message.
        waits = status.state in (Activity.WAITING, Activity.RE_FORMING) and bool(status.messages)
        self._show_line(f"raylaunch: {status.state.value} since {self._since}" if waits else "")


class StatusPublisher:
    """Publishes the status of the driver's current run. Runs on the driver's event loop, and never delays the run."""

    def __init__(self, coordinator: Any, launcher: str, journal: str, show: Callable[[RunStatus], None]) -> None:
        self._show = show
        self._coordinator = coordinator
        self._about = {
            "launcher": launcher,
            "journal": journal,
            "driver_node": ray.get_runtime_context().get_node_id(),
            "driver_host": ray.util.get_node_ip_address(),
            "driver_pid": os.getpid(),
            "driver_user": user_name(),
        }
        self._session = session_folder()
        status_files.prepare(self._session)
        self._run = ""  # the current run's id; "": there is none
        self._last: RunStatus | None = None
        self._report: Report | None = None  # the current run's last one
        self._changed = asyncio.Event()
        self._storing = asyncio.Lock()

    async def show_launcher(self, spec: RunSpec) -> None:
        """Publish that the driver has a launcher, which is shown while it has no run."""
        launcher = Coordinator()
        launcher.handle(HoldRequested(at=time.monotonic(), spec=spec))
        now = time.time()
        status = replace(status_of(launcher, 0.0), state=Activity.IDLE, started=now, written=now, **self._about)
        await self._change_store(self._write, status)

    async def remove_launcher(self) -> None:
        """Remove what `show_launcher` has published."""
        await self._change_store(self._remove, self._about["launcher"])

    def _write(self, status: RunStatus) -> None:
        status_files.write(self._session, status)
        _put(status)

    def _remove(self, run: str) -> None:
        status_files.remove(self._session, run)
        forget(run)

    async def _change_store(self, change: Callable[[Any], None], what: Any) -> None:
        async with self._storing:
            with contextlib.suppress(Exception):  # Ray's GCS is being restarted, or the session has ended
                await asyncio.get_running_loop().run_in_executor(None, change, what)

    def begin(self, run: str) -> None:
        """Publish the status of this run from now on."""
        self._run, self._report = run, None

    def reported(self, batch: ReportBatch) -> None:
        """Publish the current run's status with its last metrics in this batch soon."""
        if self._run and (report := last_report(self._run, batch)) is not None:
            self._report = report
            self.changed()

    def changed(self) -> None:
        """Publish the current run's status soon."""
        self._changed.set()

    async def publish_changes(self) -> None:
        """Publish the status after each change."""
        while ray.is_initialized():
            await self._changed.wait()
            if self._last is not None:
                await asyncio.sleep(DELAY_SECONDS)
            self._changed.clear()
            if self._run and ray.is_initialized():  # otherwise the call would start a new Ray session (2.60)
                await self._publish()
            nodes = 0 if self._last is None else len(self._last.nodes)
            await asyncio.sleep(max(PERIOD_SECONDS, nodes / NODES_PER_SECOND))

    def end(self, finish: Finish) -> Coroutine[Any, Any, None]:
        """Return a coroutine that publishes how the current run has ended."""
        publishing = self._publish(finish)
        self._run = ""
        return publishing

    def _publish(self, finish: Finish | None = None) -> Coroutine[Any, Any, None]:
        # Ask the coordinator now, not in the coroutine: the launcher's next run may begin before that.
        answer = self._coordinator.run_status.remote(time.time() - time.monotonic())
        return self._store(answer, self._run, finish, self._report)

    async def _store(self, answer: Any, run: str, finish: Finish | None, report: Report | None) -> None:
        async with self._storing:
            try:
                status = await asyncio.wait_for(asyncio.wrap_future(answer.future()), ANSWER_SECONDS)
            except (ray.exceptions.RayActorError, asyncio.TimeoutError):
                status = self._last
            if status is None or status.run != run or (finish is None and run != self._run):
                return
            status = replace(status, written=time.time(), **self._about)
            if report is not None:
                status = replace(status, metrics=report.metrics, metrics_rank=report.rank)
            if finish is not None:
                state = _ENDS.get(finish.outcome, Activity.FAILED)
                status = replace(status, state=state, ranks=finish.world_size, costs=finish.costs)
            self._last = status
            self._show(status)
            with contextlib.suppress(Exception):  # Ray's GCS is being restarted, or the session has ended
                set_gauges(status)
                await asyncio.get_running_loop().run_in_executor(None, self._write, status)


def _put(status: RunStatus) -> None:
    """Store a status. After the end of a run, remove those that have ended first."""
    ray_private.put(_key(status.run), encode(status).encode(), NAMESPACE)
    if status.state in ENDED and len(ray_private.keys(_PREFIX, NAMESPACE)) > KEPT_RUNS:
        ended = sorted([one for one in published() if one.state in ENDED], key=lambda one: one.written)
        for old in ended[:-KEPT_RUNS]:
            forget(old.run)


def forget(run: str) -> None:
    """Remove what is stored about a run that has ended."""
    for key in (_key(run), end_key(run), outcome_key(run)):
        ray_private.delete(key, NAMESPACE)


def published() -> list[RunStatus]:
    """Return the status of the current runs and of the last ones that have ended. The newest is last.

    A launcher is in the list while it has no run.
    """
    found = [status for key in ray_private.keys(_PREFIX, NAMESPACE) if (status := _get(key)) is not None]
    coordinators = {actor["name"] for actor in ray.util.list_named_actors(all_namespaces=True)}
    return current(found, lambda one: actor_name(one.launcher) in coordinators, lambda run: _get(_key(run)))


def current(
    stored: Sequence[RunStatus], has_driver: Callable[[RunStatus], bool], reread: Callable[[str], RunStatus | None]
) -> list[RunStatus]:
    """Return what holds now of a cluster's stored statuses, the newest last: their drivers may have died."""
    found = sorted(stored, key=lambda one: one.started)
    idle = [one for one in found if one.state is Activity.IDLE and has_driver(one)]
    found = [one for one in found if one.state is not Activity.IDLE]
    newest = {one.launcher: one.run for one in found}  # only this run of a launcher can be going on
    for number, one in enumerate(found):
        if one.state not in ENDED and not (newest[one.launcher] == one.run and has_driver(one)):
            # Either it has ended meanwhile, which is published before its coordinator ends, or its driver has died.
            now = reread(one.run) or one
            found[number] = now if now.state in ENDED else replace(now, state=Activity.DIED)
    busy = {one.launcher for one in found if one.state not in ENDED}
    return sorted([*found, *[one for one in idle if one.launcher not in busy]], key=lambda one: one.started)


def _get(key: bytes) -> RunStatus | None:
    """Return a stored status, or None if it was removed, or is from another version of raylaunch."""
    data = ray_private.get(key, NAMESPACE)
    with contextlib.suppress(TypeError, ValueError):
        return None if data is None else decode(RunStatus, json.loads(data))
    return None


def _key(run: str) -> bytes:
    return _PREFIX + run.encode()


def end_key(run: str) -> bytes:
    """Return the key of a run's `End`. See `torchrun/attach.py`."""
    return f"raylaunch:{run}:end".encode()


def outcome_key(run: str) -> bytes:
    """Return the key of a run's result or error. See `torchrun/attach.py`."""
    return f"raylaunch:{run}:outcome".encode()


def hooks() -> DriverHooks:
    """Return this plugin's hooks for the driver."""
    return DriverHooks(open_session=_open_session)


def _open_session(driver: Driver) -> SessionHooks:
    spec = driver.config.spec
    line = ActivityLine(driver.console.show_last_line)
    publisher = StatusPublisher(driver.config.coordinator, spec.run_id, driver.journal.path, line.show)

    def show_launcher() -> None:
        driver.start_task(publisher.show_launcher(spec))

    def publish_end(finish: Finish) -> None:
        driver.start_task(publisher.end(finish))

    def remove_launcher() -> None:
        driver.start_task(publisher.remove_launcher())

    return SessionHooks(
        loop_started=show_launcher if driver.held else None,
        background=publisher.publish_changes,
        run_began=lambda run: publisher.begin(run.spec.run_id),
        messages={ReportBatch: publisher.reported},
        after_decisions=publisher.changed,
        run_ended=publish_end,
        coordinator_done=remove_launcher if driver.held else None,
    )
