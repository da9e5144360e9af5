"""Finds the journals of runs, for `raylaunch report` and `raylaunch replay`."""

from __future__ import annotations

import contextlib
import glob
import os
import tempfile
from collections.abc import Iterator
from pathlib import Path
from typing import Any

from raylaunch.coordinator.journal import sessions
from raylaunch.coordinator.run_status import Activity, RunStatus
from raylaunch.errors import ConfigError

#: Timeout for fetching a journal from the driver's node.
NODE_TIMEOUT = 60.0


@contextlib.contextmanager
def journal_of(run: str | None) -> Iterator[str]:
    """Provide the path of a run's journal on this machine. Raises `ConfigError`.

    `run`: this path, a run's id, or its launcher's name; None: the newest run. The cluster knows the journals of its
    runs. A journal on another node is copied for the duration of the context. Without a cluster, only those among Ray's
    logs are found.
    """
    if run is not None and os.path.isfile(run):
        yield run
        return
    from raylaunch.cli.runs import connected
    from raylaunch.driver.status_publisher import published  # a journal's path needs no Ray

    newest, data, no_cluster = None, None, ""
    try:
        with connected():
            known = [
                one for one in published() if run in (None, one.run, one.launcher) and one.state is not Activity.IDLE
            ]
            newest = known[-1] if known else None
            if newest is not None and not os.path.exists(newest.journal):
                data = _fetch(newest)
    except ConfigError as error:
        no_cluster = f"; {error}"
    if data is not None:
        with tempfile.TemporaryDirectory() as folder:
            copy = Path(folder, "journal.jsonl")
            copy.write_bytes(data)
            yield str(copy)
    elif newest is not None:
        if not os.path.exists(newest.journal):
            where = f"{newest.driver_host}, which doesn't send it: {newest.journal}"
            raise ConfigError(f"run {newest.run}: its journal is on {where}")
        yield newest.journal
    elif found := _journals_on_disk(run):
        yield found[-1]
    else:
        what = "no run is known here" if run is None else f"{run}: neither a journal nor a run that is known here"
        raise ConfigError(what + no_cluster)


def _fetch(run: RunStatus) -> bytes | None:
    """Return a run's journal from its driver's node, or None if the node or the file is gone."""
    import ray
    import ray.exceptions
    from ray.util.scheduling_strategies import NodeAffinitySchedulingStrategy

    read: Any = ray.remote(_read)
    where = NodeAffinitySchedulingStrategy(run.driver_node, soft=False)
    try:
        reading = read.options(num_cpus=0, max_retries=0, scheduling_strategy=where).remote(run.journal)
        data: bytes = ray.get(reading, timeout=NODE_TIMEOUT)
    except ray.exceptions.RayError:
        return None
    return data


def _read(path: str) -> bytes:
    return Path(path).read_bytes()


def _journals_on_disk(run: str | None) -> list[str]:
    """Return the journals of a run or launcher among Ray's logs, the newest last."""

    def of(name: str) -> list[str]:
        return glob.glob(f"{glob.escape(sessions())}2*/logs/raylaunch/{name}/journal*.jsonl")

    found = of("*") if run is None else of(glob.escape(run))
    if run is not None and not found:  # a launcher's runs are called NAME-1, NAME-2 and so on
        launcher = of(glob.escape(run.rpartition("-")[0]))
        found = [path for path in launcher if f'"run_id":"{run}"' in Path(path).read_text(encoding="utf-8")]
    return sorted(found, key=os.path.getmtime)
