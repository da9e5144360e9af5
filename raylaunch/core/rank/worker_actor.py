"""The worker actor: a `FunctionRank` in a process that Ray has started in the worker's bundle.

It is a plain actor, so Ray executes its methods on the main thread. `node/actor_worker.py` creates and calls it.
"""

from __future__ import annotations

import atexit
import contextlib
import ctypes
import io
import os
import signal
import sys
from typing import Any

import ray
import ray.cloudpickle

from raylaunch import ray_private
from raylaunch.core.pickling.pickled_call import PickledCall, PickledValue
from raylaunch.core.protocol.commands import Process
from raylaunch.core.protocol.config import WorkerConfig
from raylaunch.core.protocol.exit_record import record_session
from raylaunch.core.protocol.worker_calls import RankSettings, own_process
from raylaunch.core.rank.function_rank import FunctionRank
from raylaunch.core.rank.rank_setup import replace_environ
from raylaunch.core.system.env import set_by_ray
from raylaunch.core.system.linux import start_time
from raylaunch.errors import Ending


class WorkerActor(FunctionRank):
    """A worker's Ray actor. `log`: the file for its output until it becomes a rank."""

    def __init__(self, number: int, config: WorkerConfig, log: str) -> None:
        self._actor_logs = os.dup(1), os.dup(2)
        self._redirect(log, log)
        _unbuffer_output()
        cluster = {"RAY_ADDRESS": ray.get_runtime_context().gcs_address}  # for programs that train_fn starts
        replace_environ({**set_by_ray(os.environ), **cluster, **config.worker_env()})
        # Ray 2.60 blocks SIGINT, and its handler of SIGTERM aborts the process after 3 s, perhaps during a checkpoint.
        signal.pthread_sigmask(signal.SIG_UNBLOCK, [signal.SIGINT])
        signal.signal(signal.SIGTERM, signal.SIG_DFL)
        leader = _enter_new_process_group()
        atexit.unregister(ray.shutdown)  # `finish` runs the exit handlers, and still needs Ray to return
        super().__init__(number, config, ray.cloudpickle)
        record_session(self._exit_record.path, leader)

    def identify(self) -> tuple[Process, tuple[str, ...]]:
        """Return this process, and the GPUs that Ray has assigned to it."""
        return own_process(), tuple(ray.get_runtime_context().get_accelerator_ids()["GPU"])

    def join(self, rank: RankSettings, call: PickledCall, shards: list[Any]) -> Ending | None:
        """Become a rank. Returns why that failed, or None. `shards` has one item: `RunConfig.shards`."""
        for plugin in self._hooks:
            if plugin.open_shards is not None and shards[0] is not None:
                self._shards = plugin.open_shards(shards[0])
        return self._join(rank, io.BytesIO(call.data), call.references, call.buffers)

    def collect(self) -> tuple[Ending | None, tuple[PickledValue] | None]:
        """Return two objects: why train_fn's value can't be sent, and the value. One of them is None."""
        file = io.BytesIO()
        failed = self._dump_value(file)
        return failed, None if failed else (PickledValue(file.getbuffer()),)

    def _redirect(self, stdout: str, stderr: str) -> None:
        """Redirect the output, and leave the new paths in the actor's own logs, which Ray's dashboard shows."""
        super()._redirect(stdout, stderr)
        for log, path in zip(self._actor_logs, (stdout, stderr), strict=True):
            with contextlib.suppress(OSError):  # the disk is full
                os.write(
                    log, os.fsencode(f"{ray_private.UNFORWARDED}raylaunch writes this worker's output to {path}\n")
                )


def _enter_new_process_group() -> Process:
    """Move this process into a new process group whose id isn't its pid. Returns the group's leader, which has ended.

    Ray 2.55 starts a worker in the raylet's group, which may get the driver's Ctrl-C. Ray 2.60 starts it as a group
    leader, and sends SIGKILL to that group 0.2 s after giving the worker up. That may be too soon for multiprocessing's
    resource tracker, which frees the rank's shared memory. The agent ends the new group, and spares the tracker.
    """
    pid = os.posix_spawn(sys.executable, [sys.executable, "-Sc", "import time; time.sleep(5)"], {}, setpgroup=0)
    leader = Process(pid, start_time(pid) or 0)
    os.setpgid(0, pid)
    os.kill(pid, signal.SIGKILL)
    with contextlib.suppress(ChildProcessError):  # Ray's subreaper option makes workers ignore SIGCHLD
        os.waitpid(pid, 0)
    return leader


def _unbuffer_output() -> None:
    """Do what `python -u` does, as under torchrun. A rank ends by SIGKILL, which loses what is still in a buffer."""
    for name, number in (("stdout", 1), ("stderr", 2)):
        raw = io.FileIO(number, "wb", closefd=False)
        stream = io.TextIOWrapper(raw, encoding="utf-8", errors="backslashreplace", write_through=True)
        setattr(sys, name, stream)
        setattr(sys, f"__{name}__", stream)
    libc = ctypes.CDLL(None)
    libc.setbuf(ctypes.c_void_p.in_dll(libc, "stdout"), None)
