"""Finds the journals of runs, for `raylaunch report` and `raylaunch replay`, and replays a journal.

`raylaunch replay` prints the events of a journal, and checks that their decisions can be reproduced.
"""

from __future__ import annotations

import contextlib
import dataclasses
import glob
import os
import pwd
import tempfile
import time
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import Any

from raylaunch.core.coordinator.journal import ray_session_prefix, read_header
from raylaunch.core.coordinator.journal import replay as replayed_steps
from raylaunch.core.protocol.commands import Promote
from raylaunch.core.protocol.events import Event
from raylaunch.core.system import shared_folders
from raylaunch.errors import ConfigError, Ending, printable, short_id
from raylaunch.plugins.reports.curves import summary_path
from raylaunch.plugins.status.coordinator import RunStatus

#: Timeout for fetching a journal from the driver's node.
NODE_TIMEOUT = 60.0

#: Fields of events that are shown.
_SHOWN = ("worker", "generation", "group", "node", "waiting", "silent", "step")


@contextlib.contextmanager
def journal_of(run: str | None) -> Iterator[str]:
    """Provide the path of a run's journal on this machine. Raises `ConfigError`.

    `run`: this path, a run's id, or its launcher's name; None: the only active run, or the one that ended last. A
    run's status names its journal. A journal on another node is copied, with its metrics, for the duration of the
    context. Without a status, only this user's journals among Ray's logs are found. A journal that is given by its path
    may be anyone's.
    """
    if run is not None and os.path.isfile(run):
        yield run
        return
    from raylaunch.cli.runs import Runs, WhichRunError  # a journal's path needs no Ray

    status, data, unknown = None, None, ""
    problem = ""
    metrics = None
    try:
        with Runs() as runs:
            found = runs.find(run, ended=True)
            status = found.status
            problem = _why_unreadable(status.journal, _driver_users(status))
            if problem and not found.cluster.session:
                runs.connect(found.cluster.address)
                data = _fetch(status, status.journal)
                metrics = None if data is None else _fetch(status, summary_path(status.journal))
    except WhichRunError:
        raise
    except ConfigError as error:
        unknown = f"; {error}"
    if data is not None:
        with tempfile.TemporaryDirectory() as folder:
            copy = Path(folder, "journal.jsonl")
            copy.write_bytes(data)
            if metrics is not None:
                Path(summary_path(str(copy))).write_bytes(metrics)
            yield str(copy)
    elif status is not None:
        if problem:
            where = f"{status.journal} on {status.driver_host}"
            if os.path.lexists(status.journal):
                raise ConfigError(f"run {status.run}: {problem}. If you trust the journal, give its path: {where}")
            raise ConfigError(f"run {status.run}: its journal was removed, or its node doesn't send it: {where}")
        yield status.journal
    elif journals := _journals_on_disk(run):
        yield journals[-1]
    else:
        what = "no run is known here" if run is None else f"{run}: neither a journal nor a run that is known here"
        raise ConfigError(
            f"{what}{unknown}. A journal's path works too: LOG_DIR/RUN/journal.jsonl, or LOG_DIR/LAUNCHER/journal.jsonl"
        )


def _fetch(run: RunStatus, path: str) -> bytes | None:
    """Return a file from a run's driver's node, or None if the node or the file is gone."""
    import ray
    import ray.exceptions
    from ray.util.scheduling_strategies import NodeAffinitySchedulingStrategy

    read: Any = ray.remote(_read)
    where = NodeAffinitySchedulingStrategy(run.driver_node, soft=False)
    try:
        reading = read.options(num_cpus=0, max_retries=0, scheduling_strategy=where).remote(run, path)
        data: bytes = ray.get(reading, timeout=NODE_TIMEOUT)
    except ray.exceptions.RayError:
        return None
    return data


def _read(run: RunStatus, path: str) -> bytes:
    return shared_folders.read_bytes(path, owners=_driver_users(run))


def _driver_users(run: RunStatus) -> list[int]:
    """Return the id of the user who has started a run, if this machine knows that user. A cluster may have several."""
    if run.driver_user.isdecimal():
        return [int(run.driver_user)]
    try:
        return [pwd.getpwnam(run.driver_user).pw_uid]
    except KeyError:
        return []


def _why_unreadable(journal: str, owners: Sequence[int] = ()) -> str:
    """Return why a journal can't be read or may have been planted, or "". `owners`: further users who may own it."""
    try:
        os.close(shared_folders.opener(journal, os.O_RDONLY, owners=owners))
    except OSError as error:
        return str(error)
    return ""


def _journals_on_disk(run: str | None) -> list[str]:
    """Return this user's journals of a run or launcher among Ray's logs, the newest last."""

    def of(name: str) -> list[str]:
        paths = glob.glob(f"{glob.escape(ray_session_prefix())}2*/logs/raylaunch/{name}/journal*.jsonl")
        return [path for path in paths if not _why_unreadable(path)]

    found = of("*") if run is None else of(glob.escape(run))
    if run is not None and not found:  # a launcher's runs are called NAME-1, NAME-2 and so on
        launcher = of(glob.escape(run.rpartition("-")[0]))
        found = [path for path in launcher if f'"run_id":"{run}"'.encode() in shared_folders.read_bytes(path)]
    return sorted(found, key=os.path.getmtime)


# -- `raylaunch replay` ------------------------------------------------------------------------------------------------


def replay(path: str) -> int:
    """Print a journal, one line per event. Return the exit code. Raises OSError, ValueError."""
    header = read_header(path)
    different: list[int] = []
    count = unrecorded = 0
    ranks: dict[int, int] = {}
    for step in replayed_steps(path):
        assert header is not None, "a journal with events has a header"
        if not count:
            _print(f"{header.run}: {time.strftime('%Y-%m-%d', time.localtime(header.time))} on {header.host}")
        decision = step.decision
        change = decision.before.value
        if decision.after is not decision.before:
            change += f" -> {decision.after.value}"
        count += 1
        unrecorded += step.same is None
        mark = ""
        if step.same is False:
            different.append(step.seq)
            mark = "  (the recorded decision differs)"
        at = _time_of_day(step.event.at - header.clock + header.time)
        what = f"{_describe(step.event, ranks):42}  {change:24}  g{decision.generation}  {decision.reason}{mark}"
        _print(f"{step.seq:5}  {at}  {what}".rstrip())
        for command in decision.commands:
            if isinstance(command, Promote):
                ranks.update({worker: assigned.rank for worker, assigned in command.assignments()})
    if not count:
        raise ValueError(f"{path} contains no events")
    _print(_summary(count, unrecorded, different))
    return 1 if different else 0


def _print(text: str) -> None:
    print(printable(text))  # noqa: T201 - the command's output


def _time_of_day(at: float) -> str:
    return f"{time.strftime('%H:%M:%S', time.localtime(at))}.{int(at * 1000) % 1000:03}"


def _describe(event: Event, ranks: dict[int, int]) -> str:
    """Return an event's line, such as `WorkerFailed rank=3 generation=1 raised`. `ranks`: those of the workers."""
    parts = [type(event).__name__]
    for field in dataclasses.fields(event):
        value = getattr(event, field.name)
        if isinstance(value, Ending):
            parts.append(value.kind.value)
        elif field.name == "worker" and value in ranks:
            parts.append(f"rank={ranks[value]}")
        elif field.name in _SHOWN:
            parts.append(f"{field.name}={short_id(value) if field.name == 'node' else value}")
    return " ".join(parts)


def _summary(count: int, unrecorded: int, different: list[int]) -> str:
    events = f"{count} event{'s'[: count != 1]}"
    if different:
        shown = ", ".join(map(str, different[:10])) + (", ..." if len(different) > 10 else "")
        return f"{events}; NOT the same decisions as recorded: {len(different)} differ, events {shown}"
    text = f"{events}; every recorded decision was reproduced"
    return text + (f" ({unrecorded} without a record: the driver ended before it was written)" if unrecorded else "")
