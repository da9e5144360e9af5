"""Finds the run that the user refers to, on a cluster or in the log directory, and implements `raylaunch stop`.

`raylaunch stop` works from any node. The command asks the coordinator's actor to pass the request to the driver.
"""

from __future__ import annotations

import contextlib
import os
import shlex
import time
from collections.abc import Callable, Sequence
from dataclasses import dataclass, replace
from typing import Any

import ray
import ray.exceptions

from raylaunch._deadlines import Deadline
from raylaunch._internal.cli.clusters import FoundCluster, address_from_env, connected, ended_clusters, running_clusters
from raylaunch._internal.cli.stored_runs import status_beside, statuses_in, trust_team
from raylaunch._internal.core.coordinator.actor import NAMESPACE, actor_name, coordinated_runs
from raylaunch._internal.core.coordinator.journal import user_name
from raylaunch._internal.core.driver.discovery import NO_CLUSTER, with_other_users_clusters
from raylaunch._internal.core.system.run_folders import JOURNAL_FILE, ONLY_LOG_DIR, default_log_dir, journals_in
from raylaunch._internal.failures.errors import ConfigError
from raylaunch._internal.plugins.status.coordinator import ENDED, Activity, RunStatus
from raylaunch._internal.plugins.status.driver import published_statuses
from raylaunch._internal.plugins.status.releases import advice_for_other_release
from raylaunch._user_paths import local_path

#: Timeout for a call to a coordinator.
COORDINATOR_TIMEOUT = 30.0
#: How long a run's driver may take to acknowledge a stop, in seconds.
DRIVER_TIMEOUT = 30.0

#: Poll interval while waiting for the run to end. Ray's key-value store has no notifications.
POLL_INTERVAL = 0.2
LOG_DIR_ADVICE = (
    "If the run had a log directory, `raylaunch status --log-dir DIR` shows it, even after its end."
    " `logs` and `report` take that option too"
)


class WhichRunError(ConfigError):
    """Several runs match the user's arguments."""


@dataclass(frozen=True)
class FoundRun:
    """A run and its cluster."""

    status: RunStatus
    cluster: FoundCluster


class RunFinder(contextlib.ExitStack):
    """Finds runs. Use it as a context manager, because it stays connected to the last cluster that it queried."""

    def __init__(self) -> None:
        super().__init__()
        #: The reasons why `known` may have missed a run, such as a cluster that it couldn't reach.
        self.doubts: list[str] = []
        self._address = ""

    def known(self, *, stored: bool = False, wanted: str | None = None) -> list[FoundRun]:
        """Return all runs, the newest last. Raise an error if there is neither a run nor a usable cluster.

        With `stored`, the runs in the log directory count too. Those with another id than `wanted` may be left out.
        """
        log_dir = default_log_dir() if stored else ""
        env_address = address_from_env()
        clusters = running_clusters()
        runs: list[FoundRun] = []
        cluster_errors = []
        for cluster in clusters:
            try:
                if cluster.reads_from_disk and cluster.address != env_address:
                    statuses = cluster.runs_on_disk()
                else:
                    statuses = self._query_statuses(cluster)
                    self._note_starting_runs(statuses)
                runs += [FoundRun(status, cluster) for status in statuses]
            except (ConfigError, ConnectionError) as error:
                cluster_errors.append(str(error))
        self.doubts += cluster_errors
        if not env_address:
            # `ended_clusters` can't see the processes of other containers, so it may return a cluster that is still
            # running. Skip the runs that were already found above.
            seen_journals = {candidate.status.journal for candidate in runs}
            for cluster in ended_clusters():
                runs += [
                    FoundRun(status, cluster)
                    for status in cluster.runs_on_disk()
                    if status.journal not in seen_journals
                ]
        if log_dir:
            runs = self._with_stored_runs(runs, log_dir, wanted)
        if not runs and len(cluster_errors) == len(clusters):
            if cluster_errors:
                raise ConnectionError("; ".join(self.doubts))
            if stored and ONLY_LOG_DIR in os.environ:  # The clusters don't matter, and the user knows the option.
                raise ConfigError("; ".join(self.doubts))
            message = (
                f"{NO_CLUSTER}, and none has left a run here. If you have just launched a run here, wait until Ray has"
                " started. Otherwise, run this command on a node of your cluster. If the run was started with"
                " RAY_TMPDIR or TMPDIR, set that variable to the same value. For a job of Slurm, use"
                " `srun --jobid=JOB --overlap --nodes=1 --ntasks=1 raylaunch ...`, or afterwards `raylaunch report`."
                f" {LOG_DIR_ADVICE}"
            )
            raise ConfigError(with_other_users_clusters("; ".join([*self.doubts, message])))
        return sorted(runs, key=lambda candidate: candidate.status.started)

    def _with_stored_runs(self, runs: list[FoundRun], log_dir: str, wanted: str | None) -> list[FoundRun]:
        """Add the submissions in a log directory. If a cluster knows a submission too, its status is more recent."""
        try:
            statuses = statuses_in(log_dir, wanted)
        except OSError as error:
            self.doubts.append(f"the log directory {log_dir} can't be read: {error.strerror}")
            statuses = []

        unknown_cluster = FoundCluster(is_unknown=True)
        stored = {
            (status.run, _submission_of(status.journal)): FoundRun(status, unknown_cluster) for status in statuses
        }
        merged = []
        for run in runs:
            copy = stored.pop((run.status.run, _submission_of(run.status.journal)), None)
            if copy is not None:
                merged.append(_with_local_journal(run, copy.status.journal))
            elif ONLY_LOG_DIR not in os.environ:
                merged.append(run)
        if not stored and not merged and os.path.isdir(log_dir):
            self.doubts.append(f"{log_dir} has no such run that you can read. For a team's, set RAYLAUNCH_LOG_GROUP")
        return [*stored.values(), *merged]

    def find(self, run: str | None, *, ended: bool = False) -> FoundRun:
        """Return the run that `choose` selects from all known runs, or raise `ConfigError`.

        With `ended`, `run` may also be a journal's path, which selects an earlier submission too.
        """
        if ended and run and "/" in run:
            return self._find_submission(os.path.realpath(local_path(run)))
        known = self.known(stored=ended, wanted=run)
        # A submission whose driver has just vanished still looks active, and must not hide its successor.
        latest = {candidate.status.run: candidate for candidate in known}
        known = [found for found in known if not found.cluster.is_unknown or found is latest[found.status.run]]
        try:
            return choose(known, run, ended=ended)
        except ConfigError as error:
            message = "; ".join([str(error), *self.doubts])
            if not address_from_env() and not isinstance(error, WhichRunError):
                message = with_other_users_clusters(message)
            if ended and ONLY_LOG_DIR not in os.environ and not isinstance(error, WhichRunError):
                message += f". {LOG_DIR_ADVICE}"
            raise type(error)(message) from None

    def _find_submission(self, path: str) -> FoundRun:
        journal = path
        if os.path.isdir(path):  # A run's folder stands for its latest submission.
            journal = [os.path.join(path, JOURNAL_FILE), *journals_in(path)][-1]
        with contextlib.suppress(ConfigError, ConnectionError):
            for run in self.known():
                if _submission_of(run.status.journal) == _submission_of(journal):
                    return _with_local_journal(run, journal)
        trust_team(os.path.dirname(journal))
        status = status_beside(journal)
        if status is None:
            raise ConfigError(f"{path}: not a journal that you can read. For a team's, set RAYLAUNCH_LOG_GROUP")
        return FoundRun(status, FoundCluster(is_unknown=True))

    def refresh(self, run: FoundRun) -> RunStatus:
        """Return a run's present status. Raises `ConfigError` or `ConnectionError`."""
        if run.cluster.is_unknown:
            statuses = list(filter(None, [status_beside(run.status.journal)]))
        elif run.cluster.reads_from_disk:
            self.disconnect()
            statuses = run.cluster.runs_on_disk()
        else:
            statuses = self._query_statuses(run.cluster)
        for candidate in statuses:
            if run.status.run == candidate.run:
                return candidate
        raise ConfigError(f"run {run.status.run} isn't known any more")

    def connect(self, address: str) -> None:
        """Switch the connection to this cluster, as `connected` does. An empty address only disconnects."""
        if address != self._address:
            self.close()
            self._address = ""
            if address:
                self.enter_context(connected(address))
            self._address = address

    def disconnect(self) -> None:
        self.connect("")

    def ask_coordinator(self, run: FoundRun, method: str, **arguments: Any) -> Any:
        """Connect to a run's cluster, and call a method of its coordinator. Raise `ConnectionError` if that fails."""
        self.connect(run.cluster.address)
        try:
            coordinator = ray.get_actor(actor_name(run.status.run), namespace=NAMESPACE)
            return ray.get(getattr(coordinator, method).remote(**arguments), timeout=COORDINATOR_TIMEOUT)
        except (ray.exceptions.RayError, TimeoutError, ValueError, AttributeError, TypeError) as error:
            # The last two errors mean that the coordinator of another release has other methods.
            text = f"run {run.status.run}: its coordinator doesn't answer: {type(error).__name__}"
            raise ConnectionError(text + advice_for_other_release(run.status)) from error

    def _query_statuses(self, cluster: FoundCluster) -> list[RunStatus]:
        self.connect(cluster.address)
        return published_statuses()

    def _note_starting_runs(self, statuses: Sequence[RunStatus]) -> None:
        """Note the runs that have announced their ids, but have no status until Ray has started their coordinators."""
        for run_id in sorted(coordinated_runs() - {status.run for status in statuses}):
            self.doubts.append(f"run {run_id} has no status yet, and is probably still starting, so try again shortly")


def _submission_of(journal: str) -> tuple[str, ...]:
    """Identify a journal's submission, wherever its folder is mounted or copied."""
    return tuple(journal.rsplit("/", 2)[1:])


def _with_local_journal(run: FoundRun, journal: str) -> FoundRun:
    """Use this machine's path of a run's journal, unless the nodes of the cluster will read the logs."""
    return replace(run, status=replace(run.status, journal=journal)) if run.cluster.reads_from_disk else run


def choose(known: Sequence[FoundRun], run: str | None, *, ended: bool = False) -> FoundRun:
    """Select a run by its id, or else by the id of its Ray job. If `run` is None, select the only active run.

    If `ended` is true and no matching run is active, the matching run that ended last is selected.
    This function raises `ConfigError` if no run matches, and `WhichRunError` if several active runs match.
    """
    active = [candidate for candidate in known if candidate.status.state not in ENDED]
    matches = [candidate for candidate in known if run in (None, candidate.status.run)]
    if run and not matches:
        matches = [candidate for candidate in known if candidate.status.ray_job == run]
    best_matches = [candidate for candidate in matches if candidate in active]
    if len(best_matches) > 1:
        raise WhichRunError(f"several runs are active, so specify an id: {format_run_ids(best_matches)}")
    if ended and not best_matches:
        best_matches = matches
    if best_matches:
        # `reversed` resolves a tie in favor of the run that is listed last.
        return max(reversed(best_matches), key=lambda candidate: candidate.status.written)

    # No run qualifies, so explain why.
    if run is None:
        raise ConfigError("no run is active")
    states = [candidate.status.state for candidate in matches]
    if states:
        raise ConfigError(f"run {run!r} has already ended: {states[-1].value}")
    alternatives = f"active runs: {format_run_ids(active)}" if active else "no run is active"
    hint = ". Without RAY_ADDRESS, this machine's other clusters are searched too" if address_from_env() else ""
    raise ConfigError(f"no run {run!r}; {alternatives}{hint}")


def format_run_ids(runs: Sequence[FoundRun]) -> str:
    """Format the ids of runs. An id that occurs on several clusters is followed by its cluster's address."""
    ids = [candidate.status.run for candidate in runs]
    return ", ".join(
        f"{name} (with RAY_ADDRESS={shlex.quote(candidate.cluster.address)})" if ids.count(name) > 1 else name
        for name, candidate in zip(ids, runs, strict=True)
    )


# -- `raylaunch stop` --------------------------------------------------------------------------------------------------


def stop(run: str | None, *, at_once: bool, log: Callable[[str], None]) -> RunStatus:
    """Stop a run, wait until it has ended, and return its final status. If `run` is None, stop the only run.

    The wait has no timeout, because the ranks may be saving a checkpoint. But `ConnectionError` is raised if the
    driver doesn't acknowledge the request within `DRIVER_TIMEOUT`.
    """
    with RunFinder() as finder:
        try:
            target = only_run(finder.known(), finder.doubts) if run is None else finder.find(run)
        except ConfigError as error:
            raise type(error)(_describe_outside_run(finder, run) or str(error)) from None
        status = target.status
        finder.ask_coordinator(target, "request_stop", at_once=at_once)
        log(f"run {status.run} is being stopped{'' if at_once else '; its ranks may save a checkpoint'}")
        deadline = Deadline(DRIVER_TIMEOUT)
        while (latest_status := finder.refresh(target)).state not in ENDED:
            # The driver acknowledges by publishing a new status with the state STOPPING. A new status alone proves
            # nothing, because the driver may have published a routine update and then been suspended.
            is_acknowledged = latest_status.state is Activity.STOPPING and latest_status.written != status.written
            if not is_acknowledged and deadline.has_passed:
                # The message suggests SIGKILL, because SIGTERM has no effect on a suspended process.
                pid = latest_status.driver_pid
                raise ConnectionError(
                    f"run {latest_status.run}: its driver, process {pid} on {latest_status.driver_address}, doesn't"
                    f" answer. If it is suspended, continue it with `fg` or `kill -CONT {pid}`. `kill -KILL {pid}` ends"
                    " the run without a checkpoint"
                )
            time.sleep(POLL_INTERVAL)
        return latest_status


def _describe_outside_run(finder: RunFinder, run: str | None) -> str:
    """Say how to stop a run that only the log directory knows, or return "" if there is no such run."""
    with contextlib.suppress(ConfigError, ConnectionError):
        target = finder.find(run, ended=True) if run and default_log_dir() else None
        if target is not None and target.cluster.is_unknown:
            status = target.status
            if status.state in ENDED:
                return f"run {status.run!r} has already ended: {status.state.value}"
            return (
                f"run {status.run} is known here only from its log directory. Run `raylaunch stop {status.run}` on a"
                f" node of its cluster, such as {status.driver_address}"
            )
    return ""


def only_run(known: Sequence[FoundRun], doubts: Sequence[str]) -> FoundRun:
    """Return the run to stop when the user gave no id. Raise `ConfigError` if the choice is in any doubt."""
    try:
        target = choose(known, None)
    except ConfigError as error:
        raise type(error)("; ".join([str(error), *doubts])) from None
    if doubts:
        doubt = f"there may be more runs ({'; '.join(doubts)})"
    elif target.status.driver_user != user_name():
        doubt = f"the only run belongs to the user {target.status.driver_user!r}"
    else:
        return target
    raise ConfigError(f"{doubt}, so give the id: `raylaunch stop {target.status.run}`")
