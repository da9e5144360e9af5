"""Generations of real ranks on several nodes, without Ray: each node is a folder and the agent's `Snapshots`.

The ranks are forks of one process that has imported torch, so a generation costs a fraction of a second.
"""

from __future__ import annotations

import contextlib
import glob
import json
import multiprocessing
import multiprocessing.connection
import multiprocessing.forkserver
import multiprocessing.resource_tracker
import os
import signal
import socketserver
import sys
import tempfile
import threading
import traceback
from collections.abc import Callable, Sequence
from dataclasses import replace
from pathlib import Path
from typing import Any

import cloudpickle
import pytest
import torch.distributed as dist

import raylaunch
from raylaunch._internal.core.coordinator.run import Run
from raylaunch._internal.core.protocol.agent_socket import (
    AGENT_SOCKET,
    CHECK_PATH,
    DROP_SNAPSHOTS,
    IS_CURRENT,
    IS_PATH_UNSHARED,
    KEEP_SNAPSHOT,
    PEAK_EXCEEDS,
    SHOW_MESSAGE,
    SNAPSHOTS,
    STATE_USED,
)
from raylaunch._internal.core.protocol.commands import Assignment
from raylaunch._internal.core.protocol.events import StateAction, StateUsed
from raylaunch._internal.core.rank import seeds
from raylaunch._internal.core.rank.current import step_loop
from raylaunch._internal.core.system.env import rank_env
from raylaunch._internal.failures.errors import RaylaunchError
from raylaunch._internal.plugins.snapshots.agent import SnapshotHolder
from raylaunch.state._checks.experiment import data

#: State's own limit would leave the samples uncompared on a busy machine, and a test would then miss its refusal.
SAMPLE_SECONDS = 30.0

PRELOAD = [
    "torch._dynamo",
    "torch.distributed.fsdp",
    "raylaunch.state._saving.checkpoints.storage",
    "raylaunch.state._state",
    "pytest",
    "tests.helpers.trainings",
    "tests.helpers.forked_ranks",
]
#: Gloo's errors for a peer that has died.
LOST_PEER = ("Connection closed by peer", "Connection reset by peer", "Broken pipe")


class Node(socketserver.ThreadingUnixStreamServer):
    daemon_threads = True

    def __init__(self, cluster: Cluster) -> None:
        self.folder = tempfile.TemporaryDirectory(prefix="node-", dir="/tmp")  # TMPDIR may be too long for sockets.
        self.snapshots, self.cluster, self.lock = SnapshotHolder(self.folder.name), cluster, threading.Lock()
        super().__init__(f"{self.folder.name}/{AGENT_SOCKET}", Requests)
        threading.Thread(target=self.serve_forever, args=(0.01,), daemon=True).start()

    def parts(self) -> list[Path]:
        return sorted(Path(self.folder.name, SNAPSHOTS).glob("*"))

    def drop_snapshots(self) -> None:
        self.snapshots.drop([part.name for part in self.parts()])

    def end(self) -> None:
        self.shutdown()
        self.server_close()
        self.drop_snapshots()
        self.folder.cleanup()


class Requests(socketserver.StreamRequestHandler):
    server: Node

    def handle(self) -> None:
        kind, _, payload = self.rfile.readline().decode().partition(" ")
        node, value = self.server, json.loads(payload or "null")
        with node.lock:
            if kind == DROP_SNAPSHOTS:
                node.snapshots.drop(value)
            elif kind == SHOW_MESSAGE:
                node.cluster.messages.append(value["text"])
            elif kind == STATE_USED:
                node.cluster.events.append(StateUsed(**{**value, "action": StateAction(value["action"])}))
            answers = {
                IS_CURRENT: not node.cluster.fenced,
                PEAK_EXCEEDS: False,
                CHECK_PATH: False,
                IS_PATH_UNSHARED: False,
            }
            answer = node.snapshots.keep(*value) if kind == KEEP_SNAPSHOT else answers.get(kind, True)
        self.wfile.write(b"yes\n" if answer else b"no\n")

    def finish(self) -> None:
        self.rfile.close()


class Cluster:
    """Nodes by letter. They are created when a generation first uses them."""

    def __init__(self, folder: Path) -> None:
        self.folder = folder
        self.nodes: dict[str, Node] = {}
        self.run_id = "r"
        self.generation = 0
        self.fenced = False
        self.elastic = False
        self.follows_exception = False
        self.may_save_in_background = False
        self.last_suspect_step: int | None = None
        #: If a test sets this, the generations belong to one run, which chooses their seeds and remembers their paths.
        self.coordinated_run: Run | None = None
        #: What the last generation has told the coordinator.
        self.events: list[StateUsed] = []
        #: What the last generation has told the user.
        self.messages: list[str] = []

    def run(
        self, ranks: str, function: Callable[..., Any], *args: Any, agents: bool = True, **kwargs: Any
    ) -> list[Any]:
        """Run a generation: "aab" has two ranks on one node, and one on another. When a rank dies, all are killed.

        Return each rank's value or exception, or None for a killed rank. A rank may notice the death of its peer just
        before its own kill. Its result is then None too, so that the results don't depend on which happens first.
        """
        self.generation, self.messages = self.generation + 1, []
        inherited_fields = self._inherited_fields()
        self.events = []
        forks, names = multiprocessing.get_context("forkserver"), list(dict.fromkeys(ranks))
        forks.set_forkserver_preload(PRELOAD)
        store, processes = self.folder / f"store-{self.generation}", []
        for rank, name in enumerate(ranks):
            place = rank, ranks[:rank].count(name), names.index(name), len(ranks), ranks.count(name), len(names)
            assignment = Assignment(
                self.generation,
                *place,
                "127.0.0.1",
                1,
                0,
                follows_exception=self.follows_exception,
                may_save_in_background=self.may_save_in_background,
                last_suspect_step=self.last_suspect_step,
            )
            assignment = replace(assignment, **inherited_fields)
            env = rank_env(
                assignment, run_id=self.run_id, max_restarts=9, error_file="", virtual_local_rank=False, use_gpu=False
            )
            if agents:
                node = self.nodes[name] = self.nodes.get(name) or Node(self)
                env |= {"RAYLAUNCH_AGENT": node.folder.name, "RAYLAUNCH_LEASE": "60"}
                env["RAYLAUNCH_TOKEN"] = f"t-{self.generation}-{rank}"
                env["RAYLAUNCH_WORLD_SIZES"] = "1:9:1" if self.elastic else str(len(ranks))
            call = cloudpickle.dumps((function, args, kwargs))
            processes.append(forks.Process(target=_rank, args=(env, store, call)))
            processes[-1].start()
        running = {process.sentinel: process for process in processes}
        try:
            while running and not any(process.exitcode for process in processes):
                ended = multiprocessing.connection.wait(running, 200)
                assert ended, "the ranks hang"
                running.pop(ended[0]).join()
        finally:
            for process in running.values():
                process.kill()
                process.join()
        files = [store.with_suffix(f".{rank}") for rank in range(len(ranks))]
        return [cloudpickle.loads(file.read_bytes()) if file.exists() else None for file in files]

    def _inherited_fields(self) -> dict[str, Any]:
        if self.coordinated_run is None:
            return {}
        history = self.coordinated_run.state_history
        for event in self.events:
            history.record(event)
        seed = self.coordinated_run.seed_of(self.generation)
        return {
            "seed": seed,
            "state_paths": history.paths,
            "interrupted_path": history.interrupted_path,
        }

    def lose(self, names: str) -> None:
        for name in list(names):
            self.nodes.pop(name).end()


def start_forkserver(server: multiprocessing.forkserver.ForkServer, modules: Sequence[str], **env: str) -> None:
    """Start a forkserver that imports `modules` besides State, and has further environment variables."""
    server.set_forkserver_preload([*PRELOAD, *modules])
    with pytest.MonkeyPatch.context() as patch:
        # Python 3.11's forkserver ignores `sys.path`, and silently skips the modules that it can't find.
        for name, value in {"PYTHONPATH": os.pathsep.join(sys.path), **env}.items():
            patch.setenv(name, value)
        server.ensure_running()


def stop_forkserver(server: multiprocessing.forkserver.ForkServer) -> None:
    """Kill a forkserver and the processes that hold its pipe, such as the children of a killed rank."""
    if server._forkserver_pid is None:
        return
    # The workers of a leftover DataLoader hold that pipe too. If SIGKILL ended them, torch would raise in this process.
    for child in multiprocessing.active_children():
        child.terminate()
        child.join()
    kill_holders(server._forkserver_alive_fd)
    server._stop()


def kill_holders(own_descriptor: int, *, spared: int | None = None) -> None:
    """Kill the other processes that have an end of one of this process's pipes, except for the pid `spared`."""
    pipe = os.readlink(f"/proc/self/fd/{own_descriptor}")
    for descriptor in glob.glob("/proc/[0-9]*/fd/*"):
        pid = int(descriptor.split("/")[2])
        with contextlib.suppress(OSError):
            if pid not in (os.getpid(), spared) and os.readlink(descriptor) == pipe:
                os.kill(pid, signal.SIGKILL)


class SharedForkserver:
    """The forkserver of each `Cluster`. It is kept for the next test module, unless that module needs other imports."""

    def __init__(self) -> None:
        self._server = multiprocessing.forkserver._forkserver
        self._modules: Sequence[str] | None = None

    def preload(self, modules: Sequence[str]) -> None:
        """Let the next ranks be forks of a process that has imported `modules`."""
        if modules != self._modules:
            stop_forkserver(self._server)
            start_forkserver(self._server, modules, OMP_NUM_THREADS="1")
            self._modules = modules

    def stop(self) -> None:
        stop_forkserver(self._server)
        # A rank's own forkserver outlives that rank, and the tracker would wait for it.
        tracker = multiprocessing.resource_tracker._resource_tracker
        kill_holders(tracker.getfd(), spared=tracker._pid)
        tracker._stop()


def become_a_rank() -> None:
    """Let the step loop of the calling fork behave as in a rank, and not as in a child process of a rank."""
    step_loop(raylaunch.get_context()._control_page)._is_child = False  # These ranks are started by multiprocessing.


def _rank(env: dict[str, str], store: Path, call: bytes) -> None:
    import torch

    os.environ.update(env, GLOO_SOCKET_IFNAME="lo")
    torch.set_num_threads(1)
    data.SAMPLE_SECONDS = SAMPLE_SECONDS
    dist.init_process_group("gloo", f"file://{store}", rank=int(env["RANK"]), world_size=int(env["WORLD_SIZE"]))
    function, args, kwargs = cloudpickle.loads(call)
    seeds.seed_rank()
    try:
        result = function(*args, **kwargs)
        dist.barrier()
    except Exception as error:
        traceback.print_exc()
        mentions_lost_peer = any(phrase in str(error) for phrase in LOST_PEER)
        if mentions_lost_peer and not isinstance(error, RaylaunchError):
            os._exit(1)
        result = error
    unfinished = store.with_suffix(f".{env['RANK']}.part")
    unfinished.write_bytes(cloudpickle.dumps(result))
    unfinished.rename(store.with_suffix(f".{env['RANK']}"))
    os._exit(isinstance(result, Exception))
