"""Reads the statuses of the runs in a log directory, which needs no cluster and works on any machine.

A driver rewrites its status regularly, so an unfinished run whose status is old has lost its driver. A submission
without a status, such as one of an earlier release, is described from its journal.
"""

from __future__ import annotations

import contextlib
import json
import logging
import os
import time
from dataclasses import replace
from typing import Any

from raylaunch._internal.core.system import file_clocks, run_folders, shared_folders
from raylaunch._internal.plugins.status.coordinator import ENDED, NO_STEP, RunStatus, without_driver
from raylaunch._internal.plugins.status.releases import parse_status
from raylaunch._internal.text import printable

logger = logging.getLogger("raylaunch")

#: A driver counts as dead once its status is this many seconds old. NFS may hide a new file for 60 s, and the rest
#: allows for the driver's `MAX_PUBLISH_INTERVAL`.
MAX_SILENCE = 90.0


def statuses_in(log_dir: str, run: str | None = None) -> list[RunStatus]:
    """Return the status of each submission. If a run has the id `run`, skip the other runs. Raises OSError."""
    names = os.listdir(log_dir)
    statuses: list[RunStatus] = []
    for name in [run] if run in names else names:
        trust_team(f"{log_dir}/{name}")
        statuses += filter(None, map(status_beside, run_folders.journals_in(f"{log_dir}/{name}")))
    return statuses


def trust_team(folder: str) -> None:
    """Accept the files of a folder's owner, if the folder belongs to the group in RAYLAUNCH_LOG_GROUP."""
    group = run_folders.team_group()
    with contextlib.suppress(OSError):
        if group is not None and (folder_status := os.lstat(folder)).st_gid == group:
            shared_folders.trust(folder_status.st_uid)


def status_beside(journal: str) -> RunStatus | None:
    """Return the status of a journal's submission, or None if the submission is unreadable or untrusted."""
    try:
        status = _read_status(journal)
        is_silent = status.state not in ENDED and _seconds_of_silence(journal) > MAX_SILENCE
    except OSError:
        return None
    except (AttributeError, LookupError, TypeError, ValueError):
        # Otherwise the user would take an earlier submission for the latest one.
        logger.warning("%s is skipped, because it is empty or damaged, and has no valid status", printable(journal))
        return None
    if status.journal != journal:  # This machine mounts the folder elsewhere.
        status = replace(status, journal=journal)
    return _final_status(status) if is_silent else status


def _seconds_of_silence(journal: str) -> float:
    """Return the age of a submission's status, or of its journal if it has none. The driver's clock may differ."""
    folder = os.path.dirname(journal)
    status_file = os.path.join(folder, run_folders.STATUS_FILE)
    written = os.path.getmtime(status_file if os.path.exists(status_file) else journal)
    return time.monotonic() - file_clocks.to_monotonic(written, directory=folder)


def _final_status(status: RunStatus) -> RunStatus:
    """Return the status of a silent run. On a full disk, its journal may have an end that its status has missed."""
    with contextlib.suppress(OSError, AttributeError, LookupError, TypeError, ValueError):
        end = _status_from_journal(status.journal)
        if end.state in ENDED:
            known = ("state", "generation", "failed", "restart_count", "costs", "messages", "written")
            return replace(status, **{name: getattr(end, name) for name in known})
    return without_driver(status)


def _read_status(journal: str) -> RunStatus:
    with contextlib.suppress(FileNotFoundError, ValueError):
        return parse_status(shared_folders.read_bytes(f"{os.path.dirname(journal)}/{run_folders.STATUS_FILE}"))
    return _status_from_journal(journal)


def _status_from_journal(journal: str) -> RunStatus:
    """Return a run's outcome and size, from the few fields that the journals of all releases have in common."""
    data = shared_folders.read_bytes(journal)
    data = data[: data.rfind(b"\n") + 1]
    header = _last_line_with(data, b'{"header":')["header"]
    spec = _last_line_with(data, b'"event":"RunRequested"').get("spec", {})
    min_ranks, max_ranks = spec.get("num_workers", (0, 0))
    generation = _last_line_with(data, b',"before":').get("generation", 0)
    commands = _last_line_with(data, b'"command":"Finish"').get("commands", ())
    finish: dict[str, Any] = next((command for command in commands if command["command"] == "Finish"), {})
    cause = finish.get("root_cause") or {}

    state = "training" if generation else "starting"
    written = os.path.getmtime(journal)
    if finish:
        state = {"succeeded": "finished", "stopped": "stopped"}.get(finish["outcome"], "failed")
        # A copy of the file has a new modification time.
        written = header["time"] + _last_line_with(data, b',"event":')["at"] - header["clock"]
    restarts = finish.get("restart_count", finish.get("restarts", 0))
    fields = {
        **dict.fromkeys(("formed", "step_time", "total_steps", "steps_per_second"), 0),
        **dict.fromkeys(("idle", "nodes"), ()),
        "run": header["run"],
        "state": state,
        "ranks": finish.get("world_size", 0),
        "min_ranks": min_ranks,
        "max_ranks": max_ranks,
        "generation": generation,
        "cause": "",
        "failed": None if cause.get("rank") is None else cause,
        "restart_count": restarts,
        "restarts_used": restarts,
        "max_restarts": spec.get("max_restarts", 0),
        "step": NO_STEP,
        "costs": {"elapsed_seconds": written - header["time"], **finish.get("costs", {})},
        "messages": [{"time": written, "text": finish["reason"]}] if finish.get("reason") else [],
        "metrics": {},
        "started": header["time"],
        "written": written,
        "driver_host": header["host"],  # This older name makes `parse_status` translate the names in the journal too.
        "driver_user": header["user"],
        "version": header.get("version", ""),
    }
    return parse_status(json.dumps(fields))


def _last_line_with(data: bytes, text: bytes) -> dict[str, Any]:
    """Return the last line that contains a text, or {}. A text with quotation marks can't match inside a string."""
    position = data.rfind(text)
    if position < 0:
        return {}
    line: dict[str, Any] = json.loads(data[data.rfind(b"\n", 0, position) + 1 : data.index(b"\n", position)])
    return line
