"""The worker actor: a `FunctionRank` in a process that Ray has started in the worker's bundle.

The actor is neither async nor threaded, so Ray runs its methods on the main thread. Most of this module undoes Ray's
changes to the process, so that signals and output behave as they do under torchrun. The node's agent creates and calls
the actor through `agent.py`.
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

from raylaunch._internal.core.pickling.pickled_call import PickledCall, PickledValue
from raylaunch._internal.core.protocol.commands import Process
from raylaunch._internal.core.protocol.config import WorkerConfig
from raylaunch._internal.core.protocol.exit_record import record_session
from raylaunch._internal.core.protocol.inline import from_pieces
from raylaunch._internal.core.protocol.worker_calls import RankSettings
from raylaunch._internal.core.rank import current
from raylaunch._internal.core.rank.rank_setup import replace_environ
from raylaunch._internal.core.system.env import ray_variables
from raylaunch._internal.core.system.hidden_threads import start_hidden_thread
from raylaunch._internal.core.system.libc import libc
from raylaunch._internal.core.system.procfs import own_process, start_time
from raylaunch._internal.failures.endings import Ending
from raylaunch._internal.options.user_env import is_rays_debugger
from raylaunch._internal.private_apis import ray_private
from raylaunch._internal.workers.function_rank import FunctionRank


class WorkerActor(FunctionRank):
    """The Ray actor of a worker. Until its promotion, it writes its output to the file `startup_log`."""

    def __init__(self, worker_id: int, startup_log: str, *pieces: bytes) -> None:
        self._ray_log_descriptors = (os.dup(1), os.dup(2))
        self._redirect(startup_log, startup_log)
        _unbuffer_output()
        # A local Ray passes on the driver's terminal, and reading it from another process group would stop the rank.
        with open(os.devnull, "rb") as empty_input:
            os.dup2(empty_input.fileno(), 0)
        config: WorkerConfig = from_pieces(pieces)

        # RAY_ADDRESS lets programs that train_fn starts connect to the same cluster.
        cluster_env = {"RAY_ADDRESS": ray.get_runtime_context().gcs_address}
        replace_environ({**ray_variables(os.environ), **cluster_env, **config.worker_env()})
        # Ray 2.60's default debugger skips a breakpoint without debugpy, and otherwise waits silently for an editor.
        if "RAY_DEBUG" not in os.environ and is_rays_debugger(
            "PYTHONBREAKPOINT", os.environ.get("PYTHONBREAKPOINT", "")
        ):
            del os.environ["PYTHONBREAKPOINT"]

        # Ray 2.60 blocks SIGINT, and its SIGTERM handler aborts the process after 3 s, perhaps during a checkpoint.
        signal.pthread_sigmask(signal.SIG_UNBLOCK, [signal.SIGINT])
        signal.signal(signal.SIGTERM, signal.SIG_DFL)
        leader = _enter_new_unix_process_group()
        # `finish` runs the exit handlers, but afterwards it still needs Ray to send its reply.
        atexit.unregister(ray.shutdown)
        ray_private.restart_collector_thread(start_hidden_thread)

        super().__init__(worker_id, config, ray.cloudpickle)
        record_session(self._exit_record.path, leader)

    def identify(self) -> tuple[Process, tuple[str, ...]]:
        """Return this process's pid and start time, and the GPUs that Ray has assigned to the actor."""
        return own_process(), tuple(ray.get_runtime_context().get_accelerator_ids()["GPU"])

    def join(self, rank: RankSettings, call: PickledCall, shards: list[Any]) -> Ending | None:
        """Become a rank, and reply with None on success or with an `Ending` on failure.

        `shards` is `CommandBatch.shards`, wrapped in a list so that Ray doesn't resolve it before the call.
        """
        for plugin in self._hooks:
            if plugin.open_shards is not None and shards[0] is not None:
                current.shards = plugin.open_shards(shards[0])
        return self._join(rank, io.BytesIO(call.data), call.references, call.buffers)

    def collect(self) -> tuple[Ending | None, tuple[PickledValue] | None]:
        """Reply with `(None, value)`, or with `(ending, None)` if train_fn's return value can't be pickled."""
        file = io.BytesIO()
        failure = self._dump_value(file)
        if failure is not None:
            return failure, None
        return None, (PickledValue(file.getbuffer()),)

    def _redirect(self, stdout: str, stderr: str) -> None:
        """Redirect the output, and note the new paths in Ray's logs of this actor, which the dashboard shows."""
        super()._redirect(stdout, stderr)
        for descriptor, path in zip(self._ray_log_descriptors, (stdout, stderr), strict=True):
            note = f"{ray_private.UNFORWARDED_LINE_PREFIX}raylaunch writes this worker's output to {path}\n"
            with contextlib.suppress(OSError):  # The disk may be full.
                os.write(descriptor, os.fsencode(note))


def _enter_new_unix_process_group() -> Process:
    """Move this process into a new Unix process group that Ray doesn't know, and return the leader of that group.

    Ray 2.55 starts a worker in the raylet's group, which may receive the driver's Ctrl-C. Ray 2.60 makes the worker a
    group leader, and sends SIGKILL to the whole group 0.2 s after it considers the worker dead. That can kill
    multiprocessing's resource tracker before it has freed the rank's shared memory.

    The new group therefore needs an id other than this process's pid. A short-lived child creates the group, so the
    child's pid becomes the group's id. Later, the agent kills the group's members, except for the resource tracker.
    """
    pid = os.posix_spawn(sys.executable, [sys.executable, "-Sc", "import time; time.sleep(5)"], {}, setpgroup=0)
    leader = Process(pid, start_time(pid) or 0)
    os.setpgid(0, pid)
    os.kill(pid, signal.SIGKILL)
    with contextlib.suppress(ChildProcessError):  # With Ray's subreaper option, workers ignore SIGCHLD.
        os.waitpid(pid, 0)
    return leader


def _unbuffer_output() -> None:
    """Make stdout and stderr unbuffered, like torchrun's `python -u`. Otherwise the final SIGKILL would lose output."""
    for name, descriptor in (("stdout", 1), ("stderr", 2)):
        raw = io.FileIO(descriptor, "wb", closefd=False)
        stream = io.TextIOWrapper(raw, encoding="utf-8", errors="backslashreplace", write_through=True)
        setattr(sys, name, stream)
        setattr(sys, f"__{name}__", stream)

    libc.setbuf(ctypes.c_void_p.in_dll(libc, "stdout"), None)
