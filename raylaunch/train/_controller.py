"""The actor that keeps the list of checkpoints, calls the user's callbacks, and lets the ranks wait for each other.

The actor runs on the driver's node and outlives all generations, like Ray Train's controller, but it starts no workers.
So neither a killed rank nor a lost node can interrupt a change of the list, and a callback keeps its state.

Ray Train's collective functions become *collective calls*. Each rank numbers its calls, and sends each call to
`Controller.call`. When all ranks of the generation have arrived, the controller runs the method of `Records` that the
call names, and all ranks receive its result. These calls don't use torch's process group, because a program may destroy
that group before its last report, as Accelerate's `end_training` does.

A report consists of two calls, "report" before the upload and "commit" after it. An asynchronous upload commits from a
background thread while the program makes further calls, so the commits have their own sequence of numbers.
"""

from __future__ import annotations

import asyncio
import contextlib
import pickle
import secrets
from collections import deque
from collections.abc import Sequence
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass, field
from pathlib import PurePosixPath
from typing import Any, NamedTuple

import ray.cloudpickle
import ray.train
from ray.train import Checkpoint, ControllerError

from raylaunch._internal.failures.errors import ConfigError
from raylaunch.train._preemption import Preemptions, RankNotice
from raylaunch.train._ray_train_private import CheckpointList, dead_worker_error

#: The name of the call with which a rank says that its function has returned. The rank doesn't wait for its peers.
RETURN = "return"
COMMIT = "commit"
#: The errors with which the controller ends a run. Ray 2.55 has no `PreemptionError`.
FINAL_ERRORS = (ControllerError, getattr(ray.train, "PreemptionError", ControllerError))
COLLECTIVE_RULE = (
    "All ranks must call ray.train.report, get_preemption_info and the functions of ray.train.collective, in the same"
    " order. A rank without a checkpoint passes checkpoint=None"
)
#: How long a rank that has raised an exception may wait for the exceptions of its peers, in seconds. raylaunch kills
#: the peers at once afterwards, whereas Ray Train collects the exceptions of a whole poll interval.
PEER_EXCEPTION_SECONDS = 1.0


class Caller(NamedTuple):
    """The rank that calls the controller."""

    generation: int
    restart_count: int
    rank: int
    world_size: int


class Arrival(NamedTuple):
    """A rank's value for the first call of its generation."""

    node_id: str
    restart_count: int


class Upload(NamedTuple):
    """The upload that one rank intends, or the upload on which all ranks have agreed."""

    directory: str
    has_checkpoint: bool
    is_async: bool


class RankReport(NamedTuple):
    """The arguments of one rank's `ray.train.report`, after the upload."""

    metrics: dict[str, Any]
    #: The name of the directory that the rank has uploaded to, or None if the rank has no checkpoint.
    directory: str | None


def portable(error: BaseException) -> BaseException:
    """Return an exception, or a description of it if pickling can't copy it, as with many custom constructors."""
    try:
        pickle.loads(ray.cloudpickle.dumps(error))  # noqa: S301 - this process's own pickle
    except Exception:
        return RuntimeError(f"{type(error).__name__}: {error}")
    return error


class Records:
    """The checkpoints and the callbacks of a run. All methods run in the single thread of `executor`.

    Each method for a collective call takes the values of all ranks, in the order of the ranks.
    """

    def __init__(self, storage: Any, checkpoint_config: Any, run_context: Any, *, max_preemptions: int) -> None:
        self.executor = ThreadPoolExecutor(max_workers=1)
        self._storage = storage
        self._checkpoints = CheckpointList(checkpoint_config=checkpoint_config, storage_context=storage)
        self._run_context = run_context
        self._callback_error: Exception | None = None
        #: The name of the checkpoint for each staging directory. See `report`.
        self._final_names: dict[str, str] = {}
        #: The names of the generation's reports that haven't been committed, from the oldest to the newest.
        self._pending_names: deque[str] = deque()
        self._preemptions = Preemptions(max_preemptions)

    def begin(self, arrivals: Sequence[Arrival]) -> tuple[list[str], Checkpoint | None]:
        """Return the node of each rank, and the checkpoint from which the generation resumes."""
        nodes = [arrival.node_id for arrival in arrivals]
        self._preemptions.begin_generation(nodes, restart_count=arrivals[0].restart_count)
        self._pending_names.clear()
        latest = self._checkpoints.latest_checkpoint_result
        return nodes, None if latest is None else latest.checkpoint

    def barrier(self, _values: Sequence[None]) -> None:
        return None

    def broadcast_from_rank_zero(self, values: Sequence[bytes]) -> bytes:
        return values[0]

    def get_preemption_info(self, notices: Sequence[RankNotice]) -> tuple[Any, bool]:
        return self._preemptions.answer(notices)

    def report(self, values: Sequence[tuple[Upload, RankNotice]]) -> tuple[Upload, bool]:
        """Begin a report. Choose the directory for its upload, and decide whether the ranks exit afterwards.

        An upload into a listed checkpoint could be interrupted, and would then leave a mixture of two checkpoints. So
        the ranks upload to a staging directory if the name is listed, or if an earlier report is about to list it.
        """
        uploads, notices = zip(*values, strict=True)
        name = str(PurePosixPath(uploads[0].directory or self._storage.make_default_checkpoint_dir_name()))
        directory = name
        if name in self._pending_names or self._checkpoints.has_path(self._checkpoint(name).path):
            directory = f"{name}.replacement-{secrets.token_hex(4)}"
            self._final_names[directory] = name
        self._pending_names.append(name)

        has_checkpoint = any(upload.has_checkpoint for upload in uploads)
        should_exit = self._preemptions.record_report(notices, has_checkpoint=has_checkpoint)
        is_async = any(upload.is_async for upload in uploads)
        return Upload(directory=directory, has_checkpoint=has_checkpoint, is_async=is_async), should_exit

    def commit(self, values: Sequence[RankReport | None]) -> Checkpoint | None:
        """End a report: list its checkpoint, and return that checkpoint. Training goes on during the callbacks.

        A rank whose upload has failed passes None. The checkpoint is then incomplete, so the report is dropped.
        """
        self._pending_names.popleft()
        reports = [report for report in values if report is not None]
        if len(reports) < len(values):
            return None
        names = {report.directory for report in reports if report.directory is not None}
        if len(names) > 1:
            raise ValueError(f"the ranks have reported checkpoints in different directories: {sorted(names)}")

        metrics = [report.metrics for report in reports]
        name = names.pop() if names else None
        if name in self._final_names:
            checkpoint = self._overwrite(self._final_names.pop(name), staged=self._checkpoint(name), metrics=metrics)
        else:
            checkpoint = None if name is None else self._checkpoint(name)
            self._checkpoints.add_report(metrics, checkpoint, replaces=checkpoint)
        self.executor.submit(self._call_callbacks, "after_report", metrics=metrics, checkpoint=checkpoint)
        return checkpoint

    def _overwrite(self, name: str, *, staged: Checkpoint, metrics: Sequence[dict[str, Any]]) -> Checkpoint:
        """Copy a staged checkpoint over a listed checkpoint. Meanwhile, the list has the staged checkpoint instead."""
        self._checkpoints.add_report(metrics, staged, replaces=self._checkpoint(name))
        checkpoint = self._storage.persist_current_checkpoint(staged, name)
        self._checkpoints.add_report(metrics, checkpoint, replaces=staged)
        staged.filesystem.delete_dir(staged.path)
        return checkpoint

    def _checkpoint(self, name: str) -> Checkpoint:
        path = self._storage.build_checkpoint_path_from_name(name)
        return Checkpoint(path, filesystem=self._storage.storage_filesystem)

    def get_all_reported_checkpoints(self) -> list[Any]:
        return self._checkpoints.reported_checkpoints()

    def result(self) -> Any:
        return self._checkpoints.result()

    def after_exception(self, exceptions: dict[int, Exception]) -> None:
        self._call_callbacks("after_exception", worker_exceptions=exceptions)

    def _call_callbacks(self, hook: str, **arguments: Any) -> None:
        """Call a method of each `UserCallback`. After an exception, the next call of `run` ends the training."""
        callbacks = () if self._run_context is None else self._run_context.run_config.callbacks
        try:
            for callback in callbacks:
                getattr(callback, hook)(run_context=self._run_context, **arguments)
        except Exception as error:
            self._callback_error = self._callback_error or error

    def run(self, name: str, *arguments: Any) -> Any:
        """Call a method. An error of the storage is worth a restart, and any other error ends the run."""
        self._raise_callback_error()
        try:
            result = getattr(self, name)(*arguments)
        except (OSError, ConfigError, *FINAL_ERRORS):
            raise
        except Exception as error:
            raise ControllerError(portable(error)) from error
        self._raise_callback_error()
        return result

    def _raise_callback_error(self) -> None:
        if self._callback_error is not None:
            raise ControllerError(portable(self._callback_error)) from self._callback_error


@dataclass
class _Call:
    """A collective call, with the name and the rank with which it has begun."""

    name: str
    first_rank: int
    values: dict[int, Any] = field(default_factory=dict)
    outcome: asyncio.Future[Any] = field(default_factory=asyncio.Future)


class Controller:
    """The actor. Ray repeats a call after a broken connection, so a repeated call has no further effect."""

    def __init__(self, storage: Any, checkpoint_config: Any, run_context: Any, *, max_preemptions: int) -> None:
        self._records = Records(storage, checkpoint_config, run_context, max_preemptions=max_preemptions)
        self._generation = 0
        self._restart_count = 0
        self._world_size = 1
        #: The latest collective calls of the current generation, by whether they are commits, and by their numbers.
        self._calls: dict[tuple[bool, int], _Call] = {}
        #: The exceptions of the current generation, by rank.
        self._exceptions: dict[int, Exception] = {}
        self._have_all_raised = asyncio.Event()

    async def call(self, caller: Caller, number: int, name: str, value: Any) -> Any:
        """Take part in a collective call, and return its result when all ranks have arrived."""
        await self._enter_generation(caller)
        is_commit = name == COMMIT
        call = self._calls.setdefault((is_commit, number), _Call(name=name, first_rank=caller.rank))
        self._calls.pop((is_commit, number - 2), None)  # All ranks have the result of that call.
        is_repeated = caller.rank in call.values
        call.values[caller.rank] = value

        if name != call.name:
            if not call.outcome.done():
                call.outcome.set_exception(_mismatch_error(call, name=name, rank=caller.rank))
        elif name != RETURN and len(call.values) == caller.world_size and not is_repeated and not call.outcome.done():
            try:
                call.outcome.set_result(await self._run(name, [value for _, value in sorted(call.values.items())]))
            except Exception as error:
                call.outcome.set_exception(error)
        return None if name == RETURN else await call.outcome

    async def missing_ranks(self, number: int) -> list[int]:
        """Return the ranks that haven't made a call of the program yet."""
        call = self._calls.get((False, number))
        return [] if call is None else sorted(set(range(self._world_size)) - call.values.keys())

    async def get_all_reported_checkpoints(self) -> Any:
        return await self._run("get_all_reported_checkpoints")

    async def record_exception(self, caller: Caller, error: Exception, *, waits_for_peers: bool) -> None:
        await self._enter_generation(caller)
        self._exceptions[caller.rank] = error
        if len(self._exceptions) == caller.world_size:
            self._have_all_raised.set()
        if waits_for_peers:
            with contextlib.suppress(asyncio.TimeoutError):
                await asyncio.wait_for(self._have_all_raised.wait(), PEER_EXCEPTION_SECONDS)

    async def succeed(self) -> Any:
        """Wait for the callbacks, and return Ray Train's `Result`."""
        return await self._run("result")

    async def fail(self, generation: int, failures: dict[int, Exception]) -> dict[int, Exception]:
        """Complete the failures that have ended the run with the ranks' own exceptions, and tell the callbacks."""
        if generation == self._generation:
            failures = failures | self._exceptions
        await self._run("after_exception", failures)
        return failures

    async def _enter_generation(self, caller: Caller) -> None:
        """Begin the caller's generation if it is new. A rank that has been replaced waits here until it is killed."""
        if caller.generation < self._generation:
            await asyncio.Future()
        if caller.generation == self._generation:
            return
        if caller.restart_count > self._restart_count:
            # Callbacks may rely on an entry, but only the run's own error says which rank has died first.
            death = dead_worker_error("this worker has died, or was killed after another worker had died")
            exceptions = self._exceptions or dict.fromkeys(range(self._world_size), death)
            self._records.executor.submit(self._records.after_exception, exceptions)
        self._world_size = caller.world_size
        self._generation = caller.generation
        self._restart_count = caller.restart_count
        self._calls = {}
        self._exceptions = {}
        self._have_all_raised = asyncio.Event()

    async def _run(self, name: str, *arguments: Any) -> Any:
        return await asyncio.wrap_future(self._records.executor.submit(self._records.run, name, *arguments))


def _mismatch_error(call: _Call, *, name: str, rank: int) -> RuntimeError:
    def describe(rank: int, name: str) -> str:
        return f"rank {rank} has returned" if name == RETURN else f"rank {rank} has called {name}()"

    return RuntimeError(f"{describe(call.first_rank, call.name)}, but {describe(rank, name)}. {COLLECTIVE_RULE}")
