"""Answers Ray Train's functions in a rank, such as `report`, `get_checkpoint` and `get_context`.

All of these functions ask one object in the worker. `train_on_rank` installs a `Session` as that object, gives the
process the environment of Ray Train's workers, and calls the user's function. The methods of `Session` therefore have
the names and the parameters of Ray Train's private `TrainFnUtils` and `TrainContext`.
"""

from __future__ import annotations

import contextlib
import copy
import datetime as dt
import functools
import itertools
import logging
import math
import os
import pickle
import time
from collections import deque
from collections.abc import Callable, Mapping
from concurrent.futures import Future, ThreadPoolExecutor
from dataclasses import dataclass
from pathlib import PurePath
from typing import Any, NoReturn

import ray
import ray.cloudpickle
import ray.exceptions
import torch
import torch.distributed as dist
from ray.train import Checkpoint, CheckpointUploadMode, ControllerError

from raylaunch._client import Client, wait_until
from raylaunch._context import Context, get_context
from raylaunch._internal.failures.errors import ConfigError, PlannedExit
from raylaunch.train import _ray_train_private
from raylaunch.train._controller import COLLECTIVE_RULE, COMMIT, RETURN, Arrival, Caller, RankReport, Upload, portable
from raylaunch.train._preemption import RankNotice

#: How long a node may take to see the run's directory, in seconds. NFS caches the absence of a file for a while.
STORAGE_VISIBILITY_SECONDS = 10.0
#: The pauses before the further attempts of an upload, in seconds. Ray Train 2.60 makes three attempts too.
UPLOAD_PAUSES = (1.0, 2.0)
#: Rank 0 logs its metrics at most once in this many seconds. Ray Train 2.60 accepts reports at the same rate.
METRICS_LOG_INTERVAL = 2.0
#: A rank that has waited this long in a collective call names the missing ranks, in seconds. Ray Train 2.60 warns
#: after the same time.
LONG_WAIT_SECONDS = 60.0

#: `LoggingConfig` applies to this logger.
logger = logging.getLogger("ray.train")


@dataclass(frozen=True, kw_only=True)
class Program:
    """The user's function, and everything that a rank needs to run it."""

    function: Callable[[], Any]
    controller: Any
    #: Ray Train's `StorageContext`.
    storage: Any
    #: Whether the user has chosen the `storage_path`. Ray Train's default is a directory in the driver's home.
    has_storage_path: bool
    has_callbacks: bool
    log_level: str
    dataset_names: tuple[str, ...]
    #: The driver's `DataContext`.
    data_context: Any
    gpus_per_worker: float
    #: The backend and its timeout in seconds, for a process group that raylaunch hasn't created.
    backend: str
    timeout_s: float
    #: Whether the function runs in a directory of Ray's session, as it does by default under Ray Train.
    changes_directory: bool


def train_on_rank(program: Program) -> Any:
    """Call the user's function. Return its value on rank 0, because Ray Train keeps only that value."""
    context = get_context()
    session = Session(program, context)
    try:
        session.begin()
        value = program.function()
        session.finish()
    except SystemExit:
        session.finish()
        raise
    except Exception as error:
        session.record_exception(error)
        # The launcher would advise `backend=None`, which `fit` doesn't take.
        if "initialize the default process group twice" in str(error):
            raise ConfigError(
                "the function calls init_process_group, but the trainer has already created the process group, as under"
                " Ray Train. Remove that call, and choose the backend and the timeout in TorchConfig"
            ) from error
        raise
    session.call_controller(RETURN)
    return value if context.rank == 0 else None


class Session:
    """One rank's state for Ray Train's functions."""

    def __init__(self, program: Program, context: Context) -> None:
        self._program = program
        self._context = context
        self._storage = program.storage
        self._caller = Caller(
            generation=context.generation,
            restart_count=context.restart_count,
            rank=context.rank,
            world_size=context.world_size,
        )
        self._call_numbers = itertools.count()
        self._commit_numbers = itertools.count()
        #: A single thread uploads and commits the asynchronous reports, so the reports keep their order.
        self._uploader = ThreadPoolExecutor(max_workers=1, thread_name_prefix="raylaunch-upload")
        self._pending_reports: deque[Future[None]] = deque()
        self._unlogged_metrics: Mapping[str, Any] | None = None
        self._logged_at = -math.inf
        self._checkpoint: Checkpoint | None = None
        self._local_rank = 0
        #: Whether the program has called `get_preemption_info`. Otherwise, raylaunch ends the ranks without waiting.
        self._polls_for_notices = False

    def begin(self) -> None:
        """Prepare this process as Ray Train prepares a worker, and wait until all ranks have done so."""
        program = self._program
        context = self._context
        logger.setLevel(program.log_level)
        logging.root.setLevel(min(logging.root.level, logging.INFO))
        if not logging.root.hasHandlers():
            logging.basicConfig(format="%(message)s")

        devices = [context.device]
        if program.gpus_per_worker > 1:  # Such a rank sees only its own GPUs.
            devices = [torch.device("cuda", index) for index in range(int(program.gpus_per_worker))]
        _ray_train_private.install(self, devices=devices, data_context=program.data_context)
        os.environ["ACCELERATE_TORCH_DEVICE"] = str(context.device)
        if program.changes_directory:
            os.makedirs(self._storage.local_working_directory, exist_ok=True)
            os.chdir(self._storage.local_working_directory)
        if not dist.is_initialized():
            dist.init_process_group(program.backend, timeout=dt.timedelta(seconds=program.timeout_s))

        self._check_storage()
        arrival = Arrival(node_id=ray.get_runtime_context().get_node_id(), restart_count=context.restart_count)
        nodes, self._checkpoint = self.call_controller("begin", arrival)
        # LOCAL_RANK is 0 in a rank that sees only its own GPUs.
        self._local_rank = nodes[: context.rank].count(arrival.node_id)

    def finish(self) -> None:
        self._log_metrics()
        self._wait_for_reports()
        self._uploader.shutdown()

    def _check_storage(self) -> None:
        """Refuse a `storage_path` that this node can't see. The default path suits a program without checkpoints."""
        has_storage_path = self._program.has_storage_path
        timeout = STORAGE_VISIBILITY_SECONDS if has_storage_path else 0.0
        if wait_until(lambda: _ray_train_private.is_storage_visible(self._storage), timeout):
            return
        problem = (
            f"node {os.uname().nodename} can't see {self._storage.experiment_fs_path}, which the driver has created."
            " Set RunConfig(storage_path=...) to a directory that all nodes share, or to a URL such as s3://bucket/runs"
        )
        if not has_storage_path:
            Client().show_message(f"a reported checkpoint would fail, because {problem}", topic="storage_path")
        elif self._context.generation == 1:
            raise ConfigError(f"storage_path: {problem}")
        else:  # The path has worked before, so waiting or another node may help.
            raise FileNotFoundError(f"storage_path: {problem}")

    def call_controller(self, name: str, value: Any = None) -> Any:
        """Make a collective call. See _controller.py."""
        controller = self._program.controller
        number = next(self._commit_numbers if name == COMMIT else self._call_numbers)
        reference = controller.call.remote(self._caller, number, name, value)
        with contextlib.suppress(ray.exceptions.GetTimeoutError):
            return fetch(reference, timeout=None if name in ("begin", COMMIT) else LONG_WAIT_SECONDS)

        if ranks := fetch(controller.missing_ranks.remote(number)):
            names = ", ".join(map(str, ranks[:8])) + (", ..." if ranks[8:] else "")
            text = (
                f"Ray Train's {name}() has waited {LONG_WAIT_SECONDS:g} s for these ranks: {names}. This is harmless if"
                f" they are only busy. {COLLECTIVE_RULE}"
            )
            Client().show_message(text, topic=text)
        return fetch(reference)

    def record_exception(self, error: Exception) -> None:
        """Send the function's exception to the controller, for `worker_failures` and `after_exception`."""
        is_last_attempt = Client().is_last_attempt()
        waits_for_peers = is_last_attempt or self._program.has_callbacks
        controller = self._program.controller
        with contextlib.suppress(ray.exceptions.RayError):  # That error would hide the function's exception.
            ray.get(controller.record_exception.remote(self._caller, portable(error), waits_for_peers=waits_for_peers))

    # -- the functions of ray.train ------------------------------------------------------------------------------------

    def report(
        self,
        *,
        metrics: dict[str, Any],
        checkpoint: Checkpoint | None,
        checkpoint_dir_name: str | None,
        checkpoint_upload_mode: CheckpointUploadMode,
        delete_local_checkpoint_after_upload: bool,
        checkpoint_upload_fn: Callable[[Checkpoint, str], Checkpoint] | None,
        **other_arguments: Any,
    ) -> None:
        """Upload this rank's part of a checkpoint, and wait until it is listed, unless an upload is asynchronous."""
        for argument, value in other_arguments.items():
            if value:
                _refuse(f"ray.train.report({argument}=...)")
        if _ray_train_private.contains_tensor(metrics):
            raise ValueError("metrics: Ray Train doesn't accept Torch tensors. Convert each tensor, as with item()")
        must_upload = checkpoint is not None and checkpoint_upload_mode is not CheckpointUploadMode.NO_UPLOAD
        must_delete = must_upload and delete_local_checkpoint_after_upload
        if must_delete and checkpoint is not None:
            run_directory = os.path.realpath(self._storage.experiment_fs_path)
            if PurePath(run_directory).is_relative_to(os.path.realpath(checkpoint.path)):
                raise ValueError(f"deleting {checkpoint.path} after its upload would delete the run's directory")

        is_async = checkpoint_upload_mode is CheckpointUploadMode.ASYNC
        intent = Upload(directory=checkpoint_dir_name or "", has_checkpoint=checkpoint is not None, is_async=is_async)
        upload, should_exit = self.call_controller("report", (intent, self._notice()))

        def store() -> Checkpoint | None:
            if checkpoint is None or not must_upload:
                return checkpoint
            return self._upload(checkpoint, upload.directory, upload_fn=checkpoint_upload_fn)

        metrics = copy.copy(metrics)  # The program may change its dict during the upload.
        commit = functools.partial(self._commit, store, metrics, to_delete=checkpoint if must_delete else None)
        # A rank without files mustn't wait for the asynchronous upload of another rank, or of an earlier report.
        follows_upload = not self._has_finished_reports() and not upload.has_checkpoint
        may_return_early = is_async or (not must_upload and (upload.is_async or follows_upload))
        if may_return_early:
            self._pending_reports.append(self._uploader.submit(commit))
        else:
            wait_until(self._has_finished_reports)
            commit()
        if self._context.rank == 0:
            self._publish(metrics)
        # This comes last, so that a rank that catches an earlier upload's error stays in step with its peers.
        self._wait_for_reports(timeout=0.0)
        if should_exit:
            self._exit()

    def _commit(
        self, store: Callable[[], Checkpoint | None], metrics: dict[str, Any], *, to_delete: Checkpoint | None
    ) -> None:
        """Store this rank's part of a checkpoint, and wait until the whole checkpoint is listed."""
        try:
            stored = store()
            directory = None if stored is None else self._storage.extract_checkpoint_dir_name_from_path(stored.path)
        except Exception:
            self.call_controller(COMMIT, None)  # The program may catch the error, and report again later.
            raise
        listed = self.call_controller(COMMIT, RankReport(metrics=metrics, directory=directory))

        self._checkpoint = listed or self._checkpoint
        if to_delete is not None and listed is not None and to_delete.path != listed.path:
            with contextlib.suppress(OSError):  # Several ranks of a node may have reported the same directory.
                to_delete.filesystem.delete_dir(to_delete.path)

    def _has_finished_reports(self) -> bool:
        return not self._pending_reports or self._pending_reports[-1].done()

    def _wait_for_reports(self, *, timeout: float = math.inf) -> None:
        """Wait for the asynchronous reports, and raise the error of any report that has failed."""
        wait_until(self._has_finished_reports, timeout)
        while self._pending_reports and self._pending_reports[0].done():
            self._pending_reports.popleft().result()

    def _upload(self, checkpoint: Checkpoint, name: str, *, upload_fn: Callable[..., Checkpoint] | None) -> Checkpoint:
        if upload_fn is not None:
            stored = upload_fn(checkpoint, name)
            if not isinstance(stored, Checkpoint):
                raise ValueError(f"checkpoint_upload_fn must return a `ray.train.Checkpoint`, not {stored!r}")
            return stored

        for pause in UPLOAD_PAUSES:
            try:
                return self._storage.persist_current_checkpoint(checkpoint, name)
            except OSError as error:
                if "AWS Error" not in str(error):
                    raise
            time.sleep(pause)
        return self._storage.persist_current_checkpoint(checkpoint, name)

    def _publish(self, metrics: Mapping[str, Any]) -> None:
        """Show metrics on the console, in `raylaunch status` and in the HTML report. A metric may be any object."""
        self._unlogged_metrics = metrics
        if time.monotonic() >= self._logged_at + METRICS_LOG_INTERVAL:
            self._log_metrics()
        try:
            self._context.report(metrics)
        except ConfigError:
            with contextlib.suppress(ConfigError, AttributeError):
                self._context.report({name: value for name, value in metrics.items() if isinstance(value, int | float)})

    def _log_metrics(self) -> None:
        if self._unlogged_metrics:
            logger.info("ray.train.report: %s", str(self._unlogged_metrics))
            self._logged_at = time.monotonic()
        self._unlogged_metrics = None

    def get_preemption_info(self) -> Any:
        """Return Ray Train's `PreemptionInfo` or None, or end the rank for a planned change. See _preemption.py."""
        self._polls_for_notices = True
        info, should_exit = self.call_controller("get_preemption_info", self._notice())
        if should_exit:
            self._exit()
        return info

    def _notice(self) -> RankNotice:
        if not self._polls_for_notices:
            return RankNotice()
        return RankNotice(notice=Client().peek_notice(), is_terminating=Client().is_terminating())

    def _exit(self) -> None:
        """End the rank after its uploads, unless a loop such as State's is going to save and exit."""
        if not Client().has_saving_loop():
            self._wait_for_reports()
            Client().acknowledge_exit()
            raise PlannedExit

    def get_checkpoint(self) -> Checkpoint | None:
        return self._checkpoint

    def get_all_reported_checkpoints(self, *, timeout_s: float | None = None, **_consistency_mode: Any) -> Any:
        """Wait for the uploads, and return the listed checkpoints. Without validations, all modes mean the same."""
        self._wait_for_reports(timeout=math.inf if timeout_s is None else timeout_s)
        return fetch(self._program.controller.get_all_reported_checkpoints.remote())

    def get_dataset_shard(self, request: Any) -> Any:
        name = request.dataset_name
        if getattr(request, "state_dict", None) is not None:  # Ray 2.61 has added this argument.
            _refuse("ray.train.get_dataset_shard(state_dict=...)")
        if name not in self._program.dataset_names:
            raise KeyError(f"the trainer has no dataset {name!r}. Pass it to TorchTrainer in `datasets`")
        return self._context.get_dataset_shard(name)

    def barrier(self) -> None:
        self.call_controller("barrier")

    def broadcast_from_rank_zero(self, data: Any) -> Any:
        # The controller doesn't unpickle the data, which may need torch or a GPU.
        pickled = ray.cloudpickle.dumps(data) if self._context.rank == 0 else None
        return pickle.loads(self.call_controller("broadcast_from_rank_zero", pickled))  # noqa: S301 - from rank 0

    def is_distributed(self) -> bool:
        return True

    def get_context(self) -> Any:
        return _ray_train_private.public_context()

    # -- the methods of ray.train.get_context() ------------------------------------------------------------------------

    def get_experiment_name(self) -> str:
        return str(self._storage.experiment_dir_name)

    def get_world_size(self) -> int:
        return self._context.world_size

    def get_world_rank(self) -> int:
        return self._context.rank

    def get_local_rank(self) -> int:
        return self._local_rank

    def get_local_world_size(self) -> int:
        return self._context.local_world_size

    def get_node_rank(self) -> int:
        return self._context.node_rank

    def get_storage(self) -> Any:
        return self._storage

    def __getattr__(self, name: str) -> NoReturn:
        """Refuse Ray Train's other functions, such as `annotate`, and the functions of later releases."""
        if name.startswith("_"):
            raise AttributeError(name)
        _refuse(f"Ray Train's {name}")


def _refuse(feature: str) -> NoReturn:
    raise ConfigError(
        f"raylaunch.train doesn't support {feature}. Do without it, or import TorchTrainer from ray.train.torch."
        f" {_ray_train_private.describe_releases()}"
    )


def fetch(reference: Any, *, timeout: float | None = None) -> Any:
    """Return the result of a call to the controller, or raise the controller's exception without Ray's wrapper."""
    try:
        return ray.get(reference, timeout=timeout)
    except ray.exceptions.RayActorError as error:
        raise ControllerError(error) from None
    except ray.exceptions.RayTaskError as error:
        raise error.cause from error
