"""The interfaces through which the agent controls its workers, whichever kind of process they are.

A worker is either a Ray actor (`workers/actors/`) or a forked process (`workers/forks/`). Each kind of worker
implements two interfaces. The agent has one `WorkerKind`, which creates the workers and owns any helper processes that
they share. A `NodeWorker` is the agent's proxy for a single worker. The agent calls its methods in this order, where
the calls in parentheses are optional:

    start -> prepare -> (import_early) -> join -> run -> result -> finish -> close

A worker's process reports a failure by replying with an `Ending`, which is plain data and can cross any process
boundary. Within the agent, `check_reply` turns such a reply into a `WorkerFailedError`.
"""

from __future__ import annotations

import abc
import asyncio
import contextlib
from collections.abc import Callable, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from signal import SIGCONT
from typing import TYPE_CHECKING, Any, TypeVar

from raylaunch._internal.core.node.helper_process import log_path, startup_log_name
from raylaunch._internal.core.node.numa import choose_cpu_binding
from raylaunch._internal.core.node.processes import POLL_INTERVAL, ProcessHandle
from raylaunch._internal.core.node.rank_output import Source
from raylaunch._internal.core.protocol.commands import Assignment, Process, StartWorker
from raylaunch._internal.core.protocol.config import WorkerConfig
from raylaunch._internal.core.protocol.worker_calls import RankSettings
from raylaunch._internal.core.system.background import restart_after_errors
from raylaunch._internal.core.system.paths import NO_RANK_FILES, working_directory
from raylaunch._internal.failures.endings import Ending, EndKind
from raylaunch._internal.failures.signals import SIGTERM

if TYPE_CHECKING:
    from ray.util.placement_group import PlacementGroup

T = TypeVar("T")


class WorkerGoneError(Exception):
    """The worker exited or was closed before a call completed."""


class WorkerFailedError(Exception):
    """The worker can't become a rank, for the reason that `ending` describes. This error never leaves the agent."""

    def __init__(self, ending: Ending) -> None:
        super().__init__(ending)
        self.ending = ending


def check_reply(reply: T | Ending) -> T:
    """Return the reply from a worker's process, or raise `WorkerFailedError` if the reply is an `Ending`."""
    if isinstance(reply, Ending):
        raise WorkerFailedError(reply)
    return reply


class NodeWorker(abc.ABC):
    """The agent's proxy for a worker's process. Calls raise `WorkerGoneError` once the process has exited."""

    def __init__(self, worker: int, config: WorkerConfig) -> None:
        self._worker = worker
        self._config = config
        self._directory = config.directory
        #: The name of the startup log, which receives the worker's output until its promotion.
        self._startup_log_name = startup_log_name(worker)
        #: The worker's process. The pid is 0 until the process has started.
        self._process = Process(pid=0, started=0)
        #: The pickled exception that train_fn raised, if any.
        self.exception: bytes | None = None
        #: The GPUs of the bundle that Ray has assigned to this worker. If this is empty, the coordinator assigns them.
        self.own_devices: tuple[str, ...] = ()
        #: The future outcome of train_fn: its `Ending` and its pickled exception. `join` sets this attribute.
        self._run_reply: asyncio.Future[tuple[Ending, bytes | None]] | None = None
        #: The port of the worker's TCPStore, or 0 until the worker is prepared.
        self.port = 0
        #: Names the rank in messages, such as "rank 3 on host-a". The agent sets this attribute at the promotion.
        self.rank_label = ""
        #: The rank's log files. The agent sets this attribute at the promotion.
        self.files = NO_RANK_FILES
        self._has_returned = False
        self._closed = False
        self._is_spare = True
        self._thread = ThreadPoolExecutor(1, f"raylaunch-worker-{worker}")

    @abc.abstractmethod
    async def start(self) -> Process:
        """Start the worker's process and return it. Raises `WorkerFailedError` if the process can't start."""

    @abc.abstractmethod
    async def prepare(self) -> int | Ending:
        """Make the worker import the modules that a rank needs, and open a TCPStore.

        Returns:
            The port of the store, or an `Ending` on failure. The failure isn't raised, because the agent checks the
            node's health at the same time, and prefers to report a problem with the node.
        """

    @abc.abstractmethod
    async def import_early(self, record: Path) -> tuple[str, ...]:
        """Make the spare import the libraries in `record`, a file that lists the imports of a rank on this node.

        Returns:
            The names of the `Assignment` fields on which the imports depend. See `WorkerReady.pinned`.

        Raises:
            WorkerFailedError: The imports have made the process unfit to become a rank.
        """

    @abc.abstractmethod
    async def join(self, assignment: Assignment, *, function: Any, shards: Any) -> None:
        """Promote the worker to a rank, and wait until it has joined. Raises `WorkerFailedError` if that fails.

        `CommandBatch` describes `function` and `shards`.
        """

    def capture_output(self, shown_sources: Sequence[Source], log_directory: str) -> Sequence[Source]:  # noqa: ARG002
        """Return the rank's streams that the worker sends to the console itself. This call precedes `run`.

        `shown_sources` are all streams that the console shows. The agent reads the remaining streams from their files
        in `log_directory`.
        """
        return ()

    async def run(self) -> Ending:
        assert self._run_reply is not None, "join must be called first"
        ending, self.exception = await self._run_reply
        self._has_returned = ending.kind is EndKind.RETURNED
        return ending

    def rank_pid(self) -> int:
        """Return the pid of the rank's process, or 0 if it hasn't started."""
        return self._process.pid

    def at_prompt(self) -> bool:
        """Return whether the rank is waiting for input from the user, for example in a debugger."""
        return False

    @abc.abstractmethod
    async def result(self) -> Any:
        """Return an ObjectRef for a 1-tuple with the rank's return value.

        If the rank can't deliver its value, the result is an `Ending`, which the agent forwards to the driver.
        """

    async def finish(self) -> None:  # noqa: B027 - a script has exited by itself
        """Wait for the exit handlers of a function that has returned."""

    def stop(self, seconds: float, signal: int = SIGTERM) -> None:  # noqa: ARG002 - subclasses use `seconds`
        """Send a signal that asks the rank to exit within `seconds`.

        This default implementation only sends the signal, and relies on the coordinator to enforce the timeout.
        """
        with ProcessHandle(self._process) as handle:
            handle.kill(signal)

    @restart_after_errors
    async def keep_spare_running(self) -> None:
        """Until the worker is promoted or closed, resume its processes whenever a signal has stopped them.

        Missing heartbeats would reveal a stopped spare only after a timeout, for which a recovery would have to wait.
        """
        while self._is_spare and not self._closed:
            self._resume()
            await asyncio.sleep(POLL_INTERVAL)

    def end_spare_phase(self) -> None:
        """Resume the worker for the last time, just before `join`. The user may stop a rank on purpose."""
        self._is_spare = False
        self._resume()

    def _resume(self) -> None:
        """Send SIGCONT to the worker's processes. A process that isn't stopped ignores the signal."""
        for process in self._processes():
            # `ProcessHandle` raises OSError if the agent has run out of file descriptors.
            with contextlib.suppress(OSError), ProcessHandle(process) as handle:
                handle.kill(SIGCONT)

    def _processes(self) -> tuple[Process, ...]:
        return (self._process,)

    def kill_actor(self) -> None:  # noqa: B027 - only actors need it
        """Make Ray release the resources of a worker that has survived SIGKILL. A fork holds no such resources."""

    def dismiss(self) -> bool:
        """Let Ray end the worker, if SIGKILL would cause a false report. Return whether Ray is ending the worker."""
        return False

    def close(self) -> None:
        """Release the proxy's resources. The process either exits by itself or is killed separately by the agent."""
        self._closed = True
        self._thread.shutdown(wait=False)
        log_path(self._directory, self._startup_log_name).unlink(missing_ok=True)

    async def _in_thread(self, call: Callable[..., T], *arguments: Any) -> T:
        """Call a function in this proxy's own thread. Use this for calls that may block on a file system or on Ray."""
        if self._closed:
            raise WorkerGoneError
        return await asyncio.get_running_loop().run_in_executor(self._thread, call, *arguments)

    def _rank_settings(self, assignment: Assignment) -> RankSettings:
        cpus, note = choose_cpu_binding(self._config.spec.numa_binding, assignment, use_gpu=self._config.use_gpu)
        return RankSettings(
            assignment=assignment,
            files=self.files,
            cpus=cpus,
            note=note,
            ray_cwd=working_directory(),
        )


class WorkerKind(abc.ABC):
    """Creates the workers of a node, and owns the processes that they need besides their own.

    The default methods suit a kind of worker without such processes. All methods run on the agent's event loop.
    """

    @abc.abstractmethod
    def create(self, command: StartWorker, placement_group: PlacementGroup) -> NodeWorker:
        """Return a new worker, whose process has not started yet."""

    def command_handlers(self) -> Mapping[type, Callable[[Any], object]]:
        """Return the handlers of the commands that only this kind of worker needs, by the type of the command."""
        return {}

    def begin_generation(self, generation: int) -> None:  # noqa: B027 - optional
        """Take note of a new generation, before the node's workers join it."""

    def explain_death(self) -> Ending | None:
        """Return the cause for a worker that has died without an exit record, or None if the cause is unknown."""
        return None

    def owns(self, process: Process) -> bool:  # noqa: ARG002 - for subclasses
        """Return whether this object terminates a process that a dead worker has left. Otherwise the agent kills it."""
        return False

    def kill_owned_processes(self) -> None:  # noqa: B027 - optional
        """Kill these processes immediately, because the node has lost contact with the coordinator."""

    async def close(self, *, at_once: bool) -> None:  # noqa: B027 - optional
        """Terminate all remaining processes, without a grace period if `at_once` is set. The workers are dead."""
