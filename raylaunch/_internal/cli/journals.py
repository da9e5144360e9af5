"""Finds the journals of runs, for `raylaunch report` and `raylaunch replay`, and replays a journal.

`raylaunch replay` prints the events of a journal, and checks that their decisions can be reproduced.
"""

from __future__ import annotations

import contextlib
import dataclasses
import glob
import logging
import os
import pwd
import shlex
import tempfile
import time
from collections.abc import Callable, Iterator, Sequence
from pathlib import Path
from typing import Any, TypeVar

from raylaunch._internal.cli.node_errors import describe_node_error
from raylaunch._internal.cli.report.old_formats import release_of
from raylaunch._internal.core.coordinator.journal import replay as replayed_steps
from raylaunch._internal.core.driver import discovery
from raylaunch._internal.core.protocol.commands import Promote
from raylaunch._internal.core.protocol.events import Event
from raylaunch._internal.core.protocol.record import FORMAT, read_header
from raylaunch._internal.core.system import shared_folders
from raylaunch._internal.core.system.paths import LOG_SUBDIRECTORY
from raylaunch._internal.core.system.pinned_calls import on_node
from raylaunch._internal.core.system.run_folders import ONLY_LOG_DIR, is_in_submission, journals_in, run_folder_of
from raylaunch._internal.failures.endings import Ending
from raylaunch._internal.failures.errors import ConfigError
from raylaunch._internal.plugins.reports.curves import summary_path
from raylaunch._internal.plugins.status.coordinator import RunStatus
from raylaunch._internal.text import plural, printable, short_id
from raylaunch._version import __version__

logger = logging.getLogger("raylaunch")

T = TypeVar("T")

#: Timeout for fetching a journal from the driver's node.
NODE_TIMEOUT = 60.0

#: The event fields that `raylaunch replay` prints.
_PRINTED_FIELDS = ("worker", "generation", "group", "node", "waiting", "silent", "step")


@contextlib.contextmanager
def journal_of(run: str | None) -> Iterator[str]:
    """Yield a local path to a run's journal, or raise `ConfigError` if there is no such journal.

    `run` is a journal's path or a run's id. None selects the only active run, or else the run that ended last. If `run`
    is a path, the file's owner isn't checked.
    """
    if run is not None and os.path.isfile(run):
        yield run
    else:
        with tempfile.TemporaryDirectory() as directory:
            yield _find_journal(run, copy_directory=directory)


@contextlib.contextmanager
def journals_of(run: str | None) -> Iterator[list[str]]:
    """Yield the journals of all submissions of a run, oldest first. A journal's path yields only that journal."""
    with journal_of(run) as latest:
        run_folder = run_folder_of(latest)
        candidates = []
        if latest != run:
            if os.path.dirname(run_folder).endswith(f"/{LOG_SUBDIRECTORY}"):  # Each job has its own session directory.
                candidates.append(_journals_in_sessions(os.path.basename(run_folder)))
            candidates.append([path for path in journals_in(run_folder) if path == latest or _is_readable(path)])
        original = os.path.realpath(latest)
        yield next((paths for paths in candidates if original in map(os.path.realpath, paths)), [latest])


def status_of(run: str, *, journal: str, is_named: bool) -> RunStatus | None:
    """Return the status of a journal's submission, or None. Unless the user has named it, the journal may be a copy."""
    from raylaunch._internal.cli.runs import RunFinder

    with contextlib.suppress(ConfigError, OSError), RunFinder() as finder:
        status = finder.find(run, ended=True).status
        if is_named:
            return status if os.path.samefile(journal, status.journal) else None
        if Path(journal).parts[-2:] == Path(status.journal).parts[-2:]:
            return status
    return None


def _find_journal(run: str | None, *, copy_directory: str) -> str:
    """Return a local path to a run's journal. One on another node is copied to `copy_directory`, with its metrics."""
    from raylaunch._internal.cli.runs import RunFinder, WhichRunError  # Imported late, because importing Ray is slow.

    with RunFinder() as finder:
        try:
            target = finder.find(run, ended=True)
        except WhichRunError:
            raise
        except (ConfigError, ConnectionError) as error:
            return _journal_without_status(run, error)

        status = target.status
        try:
            _check_access(status.journal, _trusted_owners(status))
        except OSError as error:
            # The copy keeps the name of its folder, which identifies the submission.
            original = Path(os.path.abspath(status.journal))
            copy_path = os.path.join(copy_directory, original.parent.name, original.name)
            problem = "it was removed, or it is on another machine"
            if not target.cluster.reads_from_disk:
                finder.connect(target.cluster.address)
                problem = _fetch(status, status.journal, copy_path)
            if not os.path.exists(copy_path):
                raise ConfigError(_describe_access_error(status, error, problem=problem)) from None
            _fetch(status, summary_path(status.journal), summary_path(copy_path))
            _fetch_other_submissions(status, copy_directory)
            return copy_path
        return status.journal


def _journal_without_status(run: str | None, lookup_error: Exception) -> str:
    """Return this user's newest journal of a run whose status is unknown here, as on a job's login node."""
    journals = _journals_in_sessions(run)
    if not journals:
        subject = "no run is known here" if run is None else f"{run}: neither a journal nor a run that is known here"
        raise ConfigError(f"{subject}; {lookup_error}. A journal's path works too: LOG_DIR/RUN/latest/journal.jsonl")
    return max(reversed(journals), key=os.path.getmtime)


def _journals_in_sessions(run: str | None) -> list[str]:
    """Return this user's journals in Ray's session directories and in their copies. A run's oldest comes first."""
    if ONLY_LOG_DIR in os.environ:
        return []
    pattern = os.path.join(LOG_SUBDIRECTORY, "*" if run is None else glob.escape(run))
    copied_sessions = glob.glob(f"{glob.escape(discovery.kept_journals_directory())}/*")
    # On a job's first node, a journal and its copy both exist. The original comes later, and replaces the copy.
    journals = {}
    # The name of a session directory begins with its time.
    for directory in sorted([*copied_sessions, *discovery.ray_session_directories()], key=os.path.basename):
        for run_folder in glob.glob(pattern, root_dir=directory):
            for path in filter(_is_readable, journals_in(os.path.join(directory, run_folder))):
                journals[os.path.relpath(path, os.path.dirname(directory))] = path
    return list(journals.values())


def _is_readable(journal: str) -> bool:
    with contextlib.suppress(OSError):
        _check_access(journal)
        return os.path.getsize(journal) > 0
    return False


def _describe_access_error(status: RunStatus, error: OSError, *, problem: str) -> str:
    location = f"{shlex.quote(status.journal)} on {status.driver_address}"
    if os.path.lexists(status.journal):
        return f"run {status.run}: {error}. If you trust the journal, give its path: {location}"
    return f"run {status.run}: its journal {location} can't be read: {problem}"


def _fetch(run: RunStatus, path: str, copy_path: str) -> str:
    """Copy a file from the driver's node. Return why that has failed, or an empty string."""
    import ray.exceptions

    try:
        data = _on_drivers_node(run, _read, run, path)
    except ray.exceptions.RayError as error:
        return describe_node_error(error)
    Path(copy_path).parent.mkdir(exist_ok=True)
    Path(copy_path).write_bytes(data)
    return ""


def _fetch_other_submissions(run: RunStatus, copy_directory: str) -> None:
    """Copy the journals and metrics of a run's other submissions from the driver's node, into a run's layout."""
    import ray.exceptions

    if not is_in_submission(run.journal):  # The nodes of an earlier release can't list submissions.
        return
    run_folder = run_folder_of(run.journal)
    try:
        journals = _on_drivers_node(run, journals_in, run_folder)
    except ray.exceptions.RayError as error:
        logger.warning("the earlier submissions in %s are skipped: %s", run_folder, describe_node_error(error))
        return
    for journal in journals:
        if journal != run.journal:
            copy_path = os.path.join(copy_directory, os.path.relpath(journal, run_folder))
            if problem := _fetch(run, journal, copy_path):
                logger.warning("%s is skipped: %s", journal, problem)
            _fetch(run, summary_path(journal), summary_path(copy_path))


def _on_drivers_node(run: RunStatus, function: Callable[..., T], *arguments: Any) -> T:
    import ray

    answer = on_node(run.driver_node_id, function, max_retries=0).remote(*arguments)
    result: T = ray.get(answer, timeout=NODE_TIMEOUT)
    return result


def _read(run: RunStatus, path: str) -> bytes:
    return shared_folders.read_bytes(path, owners=_trusted_owners(run))


def _trusted_owners(run: RunStatus) -> list[int]:
    """Return a list with the uid of the user who started a run, or an empty list if this machine lacks that user."""
    if run.driver_user.isdecimal():
        return [int(run.driver_user)]
    try:
        return [pwd.getpwnam(run.driver_user).pw_uid]
    except KeyError:
        return []


def _check_access(journal: str, owners: Sequence[int] = ()) -> None:
    """Raise OSError if a journal is unreadable or untrusted. `owners` lists additional users to trust."""
    os.close(shared_folders.opener(journal, os.O_RDONLY, owners=owners))


# -- `raylaunch replay` ------------------------------------------------------------------------------------------------


def replay(path: str) -> int:
    """Print a journal, one line per event. Return 0 if every recorded decision was reproduced, otherwise 1.

    This function raises OSError or ValueError for an unreadable or empty journal, or for another release's journal.
    """
    header = read_header(path)
    if header is not None and (header.format, header.version) != (FORMAT, __version__):
        release = release_of(path) if header.format is None else f"{header.version} (format {header.format})"
        raise ValueError(
            f"{path} was written by raylaunch {release}, and this is {__version__} (format {FORMAT}), which may decide"
            " differently. Replay the journal with the release that has written it, or use `raylaunch report`"
        )
    mismatches: list[int] = []
    event_count = 0
    unrecorded = 0
    ranks: dict[int, int] = {}
    for step in replayed_steps(path):
        assert header is not None, "a journal with events has a header"
        if event_count == 0:
            _print(f"{header.run}: {time.strftime('%Y-%m-%d', time.localtime(header.time))} on {header.host}")
        decision = step.decision
        change = decision.before.value
        if decision.after is not decision.before:
            change += f" -> {decision.after.value}"
        event_count += 1
        if step.same is None:
            unrecorded += 1
        mark = ""
        if step.same is False:
            mismatches.append(step.seq)
            mark = "  (the recorded decision differs)"
        at = _time_of_day(step.event.at - header.clock + header.time)
        columns = f"{_describe(step.event, ranks):42}  {change:24}  g{decision.generation}  {decision.reason}{mark}"
        _print(f"{step.seq:5}  {at}  {columns}".rstrip())
        for command in decision.commands:
            if isinstance(command, Promote):
                ranks.update({worker: assigned.rank for worker, assigned in command.assignments()})
    if event_count == 0:
        raise ValueError(f"{path} contains no events")
    _print(_summary(event_count, unrecorded, mismatches))
    return 1 if mismatches else 0


def _print(text: str) -> None:
    print(printable(text))  # noqa: T201 - the command's output


def _time_of_day(at: float) -> str:
    return f"{time.strftime('%H:%M:%S', time.localtime(at))}.{int(at * 1000) % 1000:03}"


def _describe(event: Event, ranks: dict[int, int]) -> str:
    """Describe an event, as in `WorkerFailed rank=3 generation=1 raised`. `ranks` maps worker ids to ranks."""
    parts = [type(event).__name__]
    for field in dataclasses.fields(event):
        value = getattr(event, field.name)
        if isinstance(value, Ending):
            parts.append(value.kind.value)
        elif field.name == "worker" and value in ranks:
            parts.append(f"rank={ranks[value]}")
        elif field.name in _PRINTED_FIELDS:
            parts.append(f"{field.name}={short_id(value) if field.name == 'node' else value}")
    return " ".join(parts)


def _summary(event_count: int, unrecorded: int, mismatches: list[int]) -> str:
    events = plural(event_count, "event")
    if mismatches:
        shown = ", ".join(map(str, mismatches[:10])) + (", ..." if len(mismatches) > 10 else "")
        return f"{events}; NOT the same decisions as recorded: {len(mismatches)} differ, events {shown}"
    text = f"{events}; every recorded decision was reproduced"
    return text + (f" ({unrecorded} without a record: the driver ended before it was written)" if unrecorded else "")
