"""Writes the status of runs to Ray's key-value store, and reads it back.

`StatusPublisher` runs in each driver, and publishes the status of that driver's run. The subcommands in `cli/`
call `published_statuses` to read the statuses of all runs, which works on any node of the cluster.
"""

from __future__ import annotations

import asyncio
import contextlib
import os
import threading
import time
from collections.abc import Callable, Coroutine, Sequence
from dataclasses import replace
from typing import Any

import ray
import ray.exceptions

from raylaunch._internal.core.coordinator.actor import NAMESPACE, coordinated_runs
from raylaunch._internal.core.coordinator.journal import CLOSE_TIMEOUT, encode, user_name
from raylaunch._internal.core.driver.discovery import ray_job_id
from raylaunch._internal.core.driver.hooks import Driver, RunHooks
from raylaunch._internal.core.protocol.commands import Finish, Outcome
from raylaunch._internal.core.system.background import restart_after_errors
from raylaunch._internal.core.system.paths import ray_session_directory
from raylaunch._internal.plugins.reports.driver import LatestMetrics
from raylaunch._internal.plugins.reports.messages import ReportBatch
from raylaunch._internal.plugins.status import driver_files as status_files
from raylaunch._internal.plugins.status.coordinator import (
    ENDED,
    MAX_MESSAGE_BYTES,
    Activity,
    RunStatus,
    StatusMessage,
    without_driver,
)
from raylaunch._internal.plugins.status.driver_metrics import set_gauges
from raylaunch._internal.plugins.status.driver_notes import Notes
from raylaunch._internal.plugins.status.releases import parse_status
from raylaunch._internal.private_apis import ray_private
from raylaunch._internal.text import shorten_for_json

#: The shortest time between two status updates, in seconds.
MIN_PUBLISH_INTERVAL = 1.0
#: The longest time between two status updates, in seconds. The updates show other machines that the driver is alive.
MAX_PUBLISH_INTERVAL = 10.0
#: A status grows with the number of nodes, so a large run publishes only every `nodes / NODES_PER_SECOND` seconds.
NODES_PER_SECOND = 200
#: How long the driver waits before it publishes a change, in seconds, so that it doesn't slow down a rendezvous.
PUBLISH_DELAY = 0.1
#: How long to wait for the coordinator's answer, in seconds. The coordinator may be restarting.
COORDINATOR_TIMEOUT = 5.0
#: The number of ended runs that are kept in the key-value store.
KEPT_RUNS = 100

_KEY_PREFIX = b"status:"
_FINAL_STATES = {Outcome.SUCCEEDED: Activity.FINISHED, Outcome.STOPPED: Activity.STOPPED}


class ActivityLine:
    """Shows a line such as "raylaunch: waiting since 12:00:00" in the terminal while the run waits or re-forms."""

    def __init__(self, show_line: Callable[[str], None]) -> None:
        self._show_line = show_line
        self._activity = Activity.STARTING
        self._since = ""

    def show(self, status: RunStatus) -> None:
        if status.state is not self._activity:
            self._activity = status.state
            self._since = time.strftime("%H:%M:%S")

        # Every run waits briefly at first. To keep a normal start quiet, show the line only once the run has logged a
        # message.
        is_waiting = status.state in (Activity.WAITING, Activity.RE_FORMING)
        if is_waiting and status.messages:
            self._show_line(f"raylaunch: {status.state.value} since {self._since}")
        else:
            self._show_line("")


class StatusPublisher:
    """Publishes the status of the run from background tasks on the driver's event loop."""

    def __init__(self, driver: Driver, show: Callable[[RunStatus], None]) -> None:
        self._show = show
        self._coordinator = driver.config.coordinator
        self.notes = Notes(driver.journal, driver.config, on_change=self.schedule_update)
        self._driver_fields = {
            "journal": driver.journal.path,
            "driver_node_id": ray.get_runtime_context().get_node_id(),
            "driver_address": ray.util.get_node_ip_address(),
            "driver_pid": os.getpid(),
            "driver_user": user_name(),
            "ray_job": ray_job_id(os.environ) or "",
        }
        self._ray_session_dir = ray_session_directory()
        status_files.prepare(self._ray_session_dir)
        self._has_ended = False
        self._last_status: RunStatus | None = None
        self._metrics = LatestMetrics()
        self._update_needed = asyncio.Event()
        self._store_lock = asyncio.Lock()
        self._folder_lock = threading.Lock()

    def _write(self, status: RunStatus) -> None:
        # The file system of `log_dir` may hang, which must delay neither the other copies nor the driver's exit.
        writer = threading.Thread(target=self._write_to_folder, name="raylaunch-status", daemon=True)
        if status.state in ENDED or not self._folder_lock.locked():
            writer.start()
        try:
            status_files.write(self._ray_session_dir, status)
            _put(status)
        finally:
            if status.state in ENDED:
                writer.join(CLOSE_TIMEOUT)

    def _write_to_folder(self) -> None:
        with self._folder_lock:
            assert self._last_status is not None, "a status is kept before it is written"
            status_files.write_beside_journal(self._last_status)

    def record_metrics(self, batch: ReportBatch) -> None:
        self._metrics.put(batch)
        self.schedule_update()

    def schedule_update(self) -> None:
        self._update_needed.set()

    @restart_after_errors
    async def publish_changes(self) -> None:
        """Publish the scheduled updates at a limited rate, until Ray shuts down."""
        while ray.is_initialized():
            timer = asyncio.get_running_loop().call_later(MAX_PUBLISH_INTERVAL, self.schedule_update)
            await self._update_needed.wait()
            timer.cancel()
            if self._last_status is not None:
                await asyncio.sleep(PUBLISH_DELAY)
            self._update_needed.clear()
            # After a shutdown, calling the coordinator would start a new Ray session (Ray 2.60).
            if not self._has_ended and ray.is_initialized():
                await self._publish()
            nodes = 0 if self._last_status is None else len(self._last_status.nodes)
            # After `ray job stop`, Ray may kill this process at any moment, and each status may be the last.
            if self._last_status is None or self._last_status.job_stop_seconds is None:
                await asyncio.sleep(max(MIN_PUBLISH_INTERVAL, nodes / NODES_PER_SECOND))

    def end_run(self, finish: Finish) -> Coroutine[Any, Any, None]:
        """Stop the regular updates at once, and return a coroutine that publishes the final status."""
        self._has_ended = True
        return self._publish(finish)

    async def _publish(self, finish: Finish | None = None) -> None:
        """Request the status from the coordinator, add the fields that only the driver knows, and publish it."""
        answer = self._coordinator.run_status.remote(time.time() - time.monotonic())
        async with self._store_lock:
            try:
                status = await asyncio.wait_for(asyncio.wrap_future(answer.future()), COORDINATOR_TIMEOUT)
            except (ray.exceptions.RayActorError, asyncio.TimeoutError):
                status = self._last_status
            is_outdated = finish is None and self._has_ended
            if status is None or is_outdated:
                return

            status = replace(status, written=time.time(), **self._driver_fields, **self.notes.status_fields())
            if self._metrics.rank is not None:
                status = replace(status, metrics=self._metrics.values, metrics_rank=self._metrics.rank)
            if finish is not None:
                if status.state not in ENDED and finish.reason:  # The driver has ended the run, or has no answer.
                    message = StatusMessage(status.written, shorten_for_json(finish.reason, MAX_MESSAGE_BYTES))
                    status = replace(status, messages=(*status.messages, message))
                state = _FINAL_STATES.get(finish.outcome, Activity.FAILED)
                status = replace(status, state=state, ranks=finish.world_size, costs=finish.costs)

            self._last_status = status
            self._show(status)
            try:
                set_gauges(status)
                await asyncio.get_running_loop().run_in_executor(None, self._write, status)
            except Exception as error:
                # Ray's GCS may be restarting, or Ray or Python may be shutting down.
                is_shutting_down = not ray.is_initialized() or not threading.main_thread().is_alive()
                if not isinstance(error, ray.exceptions.RayError) and not is_shutting_down:
                    raise  # The background task logs the error.


def _put(status: RunStatus) -> None:
    """Write a status to the key-value store. If too many ended runs have accumulated, remove the oldest."""
    ray_private.put(_status_key(status.run), encode(status).encode(), NAMESPACE)
    if status.state in ENDED and len(ray_private.keys(_KEY_PREFIX, NAMESPACE)) > KEPT_RUNS:
        _remove_oldest_runs()


def _remove_oldest_runs() -> None:
    ended_runs = [status for status in published_statuses() if status.state in ENDED]
    ended_runs.sort(key=lambda status: status.written)
    for status in ended_runs[:-KEPT_RUNS]:
        forget(status.run)


def forget(run: str) -> None:
    """Remove all entries about a run from the key-value store."""
    for key in (_status_key(run), end_key(run), outcome_key(run)):
        ray_private.delete(key, NAMESPACE)


def published_statuses() -> list[RunStatus]:
    """Return the statuses of the cluster's active and recently ended runs, oldest first."""
    entries = [_read_status(key) for key in ray_private.keys(_KEY_PREFIX, NAMESPACE)]
    live_runs = coordinated_runs()
    return reconcile_statuses(
        [status for status in entries if status is not None],
        # A coordinator actor dies with its driver.
        has_driver=lambda status: status.run in live_runs,
        reread=lambda run: _read_status(_status_key(run)),
    )


def reconcile_statuses(
    statuses: Sequence[RunStatus], has_driver: Callable[[RunStatus], bool], reread: Callable[[str], RunStatus | None]
) -> list[RunStatus]:
    """Correct stored statuses that are out of date, and return them oldest first.

    An unfinished run whose driver is gone has ended. See `without_driver`.

    Args:
        statuses: The stored statuses of one cluster.
        has_driver: A function that returns whether the driver of a run is still alive.
        reread: A function that reads the stored status again, given a run's id.
    """
    runs = sorted(statuses, key=lambda status: status.started)

    for index, status in enumerate(runs):
        if status.state in ENDED:
            continue
        if has_driver(status):
            continue
        # The run may have ended normally since its status was read. In that case the final status is stored by now,
        # because the driver publishes it before the coordinator exits.
        runs[index] = without_driver(reread(status.run) or status)

    return runs


def _read_status(key: bytes) -> RunStatus | None:
    """Return a stored status, or None if it was removed, or is damaged."""
    data = ray_private.get(key, NAMESPACE)
    with contextlib.suppress(TypeError, ValueError):
        return None if data is None else parse_status(data)
    return None


def _status_key(run: str) -> bytes:
    return _KEY_PREFIX + run.encode()


def end_key(run: str) -> bytes:
    """Return the key under which `torchrun/attach.py` records that a run has ended."""
    return f"raylaunch:{run}:end".encode()


def outcome_key(run: str) -> bytes:
    """Return the key under which `torchrun/attach.py` stores a run's result or error."""
    return f"raylaunch:{run}:outcome".encode()


def hooks(driver: Driver) -> RunHooks:
    line = ActivityLine(driver.console.show_status_line)
    publisher = StatusPublisher(driver, show=line.show)

    async def publish() -> None:
        await asyncio.gather(publisher.publish_changes(), publisher.notes.record_commit())

    def publish_end(finish: Finish) -> None:
        driver.start_task(publisher.end_run(finish))

    return RunHooks(
        background=publish,
        after_message=publisher.notes.record_warning,
        messages={ReportBatch: publisher.record_metrics},
        after_decisions=publisher.schedule_update,
        commands={Finish: publish_end},
    )
