"""Helpers for tests on a real cluster: runs in the background, waiting for events, and a search for leftovers."""

from __future__ import annotations

import contextlib
import json
import os
import re
import signal
import subprocess
import sys
import time
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Any

import psutil

from raylaunch._internal.core.protocol.rank_command import Logs, RankCommand
from raylaunch._internal.options.run_ids import random_id
from raylaunch._internal.options.run_options import Options
from raylaunch._internal.plugins import PLUGINS
from raylaunch._internal.workers import FORKS
from raylaunch.testing import BackgroundRun
from raylaunch.testing._background_run import DEFAULT_TIMEOUT as LONGEST

#: With this folder on PYTHONPATH, any Python behaves like conda's.
CONDA = str(Path(__file__).with_name("conda"))

#: The options for actors without a process group. They still import torch, for their store.
NO_GROUP = {"backend": None, "preload": None}


def light_forks(*modules: str) -> dict[str, Any]:
    """Return the options for forks that share the import of `modules`, such as the module of their function.

    A forkserver also imports `torch._dynamo`. That takes seconds, and only DDP and optimizers need it. So these forks
    do without that module, unless `modules` names it.
    """
    return {"isolation": "process", "preload": ("tests.helpers.without_dynamo", *modules)}


def saves_spares(request: Any) -> bool:
    """Return whether a test's runs have no spares unless the test asks for them.

    The tests of the first tier get the same defaults as users. The nightly variants do without spares, because each
    spare costs seconds of CPU time.
    """
    return request.node.get_closest_marker("nightly") is not None


def eventually(condition: Callable[[], Any], what: str, seconds: float = LONGEST) -> Any:
    """Wait until `condition` returns something true, and return it."""
    until = time.monotonic() + seconds
    while True:
        result = condition()
        if result:
            return result
        assert time.monotonic() < until, f"{what}: not within {seconds} s"
        time.sleep(0.05)


def cli(cluster: Any, *arguments: str) -> subprocess.Popen[str]:
    """Start a `raylaunch` command in another process, as on any node of the cluster."""
    environment = {**os.environ, "RAY_ADDRESS": cluster.address}
    line = [sys.executable, "-m", "raylaunch", *arguments]
    return subprocess.Popen(line, env=environment, stdout=subprocess.PIPE, stderr=subprocess.PIPE, text=True)


class Run(BackgroundRun):
    """A run in the background, with access to its journal."""

    def running(self, *args: Any, **options: Any) -> Any:
        """Wait as `BackgroundRun` does, but return the coordinator's own status, which says where each rank runs."""
        return super().running(*args, **options)._details

    def wait_for_event(self, name: str, count: int = 1) -> dict[str, Any]:
        """Wait until the journal has `count` events of this kind; return the last."""
        return eventually(lambda: len(found := self.events(name)) >= count and found[-1], f"{name} in {self.journal}")

    def living_workers(self) -> set[int]:
        """Return the pids of the run's ranks and spares."""
        return {event["pid"] for event in self.events("WorkerStarted") if runs(event["pid"])}

    def wait_for_spares(self, count: int) -> set[int]:
        """Wait until exactly `count` spares are ready beside the running ranks, and return the spares' pids."""

        def pids_if_ready() -> set[int] | None:
            ranks = pids_of(self.running(spares=count))
            spares = self.living_workers() - ranks  # The journal may be behind the status.
            return spares if len(spares) == count else None

        return self.wait_until(pids_if_ready, f"{count} spares")

    def events(self, name: str) -> list[dict[str, Any]]:
        """Return the journal's events of one kind."""
        return [line for line in journal_lines(self.journal) if line.get("event") == name]


class CommandRun(Run):
    """A command in the background, with access to its journal."""

    def __init__(self, cluster: Any, command: RankCommand, arguments: dict[str, Any]) -> None:
        super().__init__(cluster, lambda: command, arguments)

    def _run(self, train_fn: Callable[..., Any], arguments: dict[str, Any]) -> Any:
        from raylaunch._internal.core.driver.runner import execute_run

        run_id = arguments.pop("run_id", random_id())
        logs = arguments.pop("logs", Logs())
        options = Options(backend=None, **arguments)
        return execute_run(
            options,
            run_id,
            command=train_fn(),
            logs=logs,
            workers=FORKS,
            plugins=PLUGINS,
        )


def pids_of(status: Any) -> set[int]:
    """Return the pids of the ranks in a run's status."""
    return {member.process.pid for member in status.members.values()}


def nodes_of(status: Any) -> set[str]:
    """Return the ids of the ranks' nodes in a run's status."""
    return {member.node for member in status.members.values()}


def journal_lines(path: Path) -> list[dict[str, Any]]:
    """Return a journal's complete lines."""
    text = path.read_text() if path.exists() else ""
    return [json.loads(line) for line in text.splitlines(keepends=True) if line.endswith("\n")]


def leftovers(log_dir: Path) -> list[str]:
    """Return what runs have left: processes (by pids in journals, and by environment), folders, actors, groups."""
    import ray
    from ray.util.placement_group import placement_group_table

    left = []
    # Another run on this machine may have the same id, but it has another RAY_TMPDIR.
    own_directory = f"RAY_TMPDIR={os.environ['RAY_TMPDIR']}"
    for journal in log_dir.glob("*/[0-9]*/journal.jsonl"):
        run_id = journal.parents[1].name
        left += [f"folder {folder}" for folder in run_folders(run_id)]
        for line in journal_lines(journal):
            if line.get("event") == "WorkerStarted" and _same_process(line["pid"], line["pid_started"]):
                left.append(f"worker process {line['pid']}")
        wanted = re.compile(rf"^RAYLAUNCH_RUN_ID={re.escape(run_id)}$")
        for process in psutil.process_iter():
            with contextlib.suppress(psutil.Error, OSError):
                environment = Path(f"/proc/{process.pid}/environ").read_text(errors="replace").split("\0")
                if own_directory in environment and any(map(wanted.match, environment)):
                    left.append(f"process {process.pid} with the run's environment: {process.cmdline()}")
    if not ray.is_initialized() and "RAY_ADDRESS" not in os.environ:
        return left  # The run had its own Ray. A query would start another Ray, with Ray's default settings.
    left += [str(actor) for actor in ray.util.list_named_actors(all_namespaces=True) if "raylaunch" in str(actor)]
    for info in placement_group_table().values():
        if info["name"].startswith("raylaunch:") and info["state"] != "REMOVED":
            left.append(f"placement group {info['name']} {info['state']}")
    return left


def run_folders(name: str) -> list[Path]:
    """Return the folders of a run on the nodes of this machine."""
    root = Path(os.environ["RAY_TMPDIR"])
    return [*root.glob(f"raylaunch-{name}-*"), *root.glob(f"ray-*/raylaunch-{name}-*")]


def nothing_is_left(log_dir: Path, seconds: float = 10.0, *, pids: Sequence[int] = (), port: int | None = None) -> None:
    """Check that the runs with journals there, these processes and this port are gone within `seconds`."""

    def left() -> list[str]:
        # An ended process still has its sockets until its last thread has exited.
        others = [f"process {pid}" for pid in pids if runs(pid)] + ([f"port {port}"] if port and listens(port) else [])
        return leftovers(log_dir) + others

    until = time.monotonic() + seconds
    while (found := left()) and time.monotonic() < until:
        time.sleep(0.05)
    assert not found, f"left after {seconds:g} s: {found}"


def listens(port: int) -> bool:
    """Return whether a process listens there."""
    connections = psutil.net_connections("tcp")
    return any(one.status == psutil.CONN_LISTEN and one.laddr.port == port for one in connections)


def actor_pids(node: Any, name: str) -> list[int]:
    """Return the pids of the actors of this class on a node, found among its raylet's children."""
    found = []
    for process in psutil.Process(node.all_processes["raylet"][0].process.pid).children(recursive=True):
        with contextlib.suppress(psutil.Error):
            if name in " ".join(process.cmdline()):
                found.append(process.pid)
    return found


def coordinator_pid(cluster: Any) -> int:
    """Wait until the cluster's first node has exactly one coordinator actor, and return its pid."""

    def find() -> list[int] | None:
        found = actor_pids(cluster.nodes[0], "CoordinatorActor")
        return found if len(found) == 1 else None

    (pid,) = eventually(find, "the coordinator's process")
    return pid


def kill_coordinator(cluster: Any) -> None:
    """Kill the coordinator of the cluster's only run, and wait until its process is gone."""
    pid = coordinator_pid(cluster)
    os.kill(pid, signal.SIGKILL)
    eventually(lambda: not psutil.pid_exists(pid), "the coordinator is gone")


def _same_process(pid: int, started: int) -> bool:
    try:
        fields = Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()
    except OSError:
        return False
    return fields[0] not in ("Z", "X") and int(fields[19]) == started


def runs(pid: int) -> bool:
    """Return whether a process exists and is no zombie."""
    try:
        return psutil.Process(pid).status() != psutil.STATUS_ZOMBIE
    except psutil.NoSuchProcess:
        return False


def offline_head(home: Path) -> dict[str, str]:
    """Return the variables that keep the dashboard's process of Ray 2.60 from contacting outside addresses."""
    # Without this file, Ray asks the clouds' metadata services where it runs.
    (home / "ray_bootstrap_config.yaml").write_text("{}")
    return {"HOME": str(home), "RAY_USAGE_STATS_REPORT_URL": "http://127.0.0.1:1"}
