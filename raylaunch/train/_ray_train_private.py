"""Every use of Ray Train's private API (ADR 22 and ADR 59).

Ray Train has no public way to run its functions in other workers, or to write its list of checkpoints. Unlike the
private calls of Ray Core, these calls have no fallback, so a release that doesn't fit gets an error that names the
tested releases. `make matrix` runs the tests with the oldest and the newest of these releases.

The controller's actor imports this module, so only the functions for a rank may import torch.
"""

from __future__ import annotations

import asyncio
import contextlib
import os
from collections.abc import Iterator, Mapping, Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Any

import ray
from ray.train import Checkpoint

from raylaunch._files import replace_file
from raylaunch._internal.failures.errors import ConfigError

if TYPE_CHECKING:
    import torch

#: The oldest and the newest release of Ray with which `make matrix` has passed.
TESTED_RELEASES = ("2.55", "2.61")
#: The attributes of a `DataConfig` that its method `configure` applies. Their names differ between the releases.
DATA_CONFIG_ATTRIBUTES = (
    "_datasets_to_split",
    "_user_execution_options",
    "_execution_options",
    "_enable_shard_locality",
)


def describe_releases() -> str:
    oldest, newest = TESTED_RELEASES
    return f"raylaunch.train is tested with Ray {oldest} to {newest}, and this is Ray {ray.__version__}"


@contextlib.contextmanager
def _explain_api_change() -> Iterator[None]:
    try:
        yield
    except (ImportError, AttributeError, TypeError) as error:
        raise ConfigError(
            f"Ray Train's private interface doesn't fit ({type(error).__name__}: {error}). {describe_releases()}."
            " Install a tested release, or import TorchTrainer from ray.train.torch"
        ) from error


with _explain_api_change():
    from ray.train.v2._internal.constants import is_v2_enabled

if not is_v2_enabled():
    raise ConfigError(
        "RAY_TRAIN_V2_ENABLED selects the v1 API of Ray Train, which raylaunch.train doesn't support. Unset the"
        " variable, or import TorchTrainer from ray.train.torch"
    )

with _explain_api_change():
    from ray.train.v2._internal.exceptions import WorkerHealthCheckFailedError
    from ray.train.v2._internal.execution.checkpoint.checkpoint_manager import CheckpointManager
    from ray.train.v2._internal.execution.context import set_train_context
    from ray.train.v2._internal.execution.storage import StorageContext
    from ray.train.v2._internal.execution.train_fn_utils import set_train_fn_utils
    from ray.train.v2._internal.execution.training_report import _TrainingReport
    from ray.train.v2.api.context import DistributedTrainContext


# -- in the driver -----------------------------------------------------------------------------------------------------


@_explain_api_change()
def create_storage(run_config: Any) -> Any:
    """Create the directory of a run with its marker file, and return Ray Train's `StorageContext` for it."""
    # pyarrow decodes a file:// URL itself, but refuses "~". With a custom file system, the path isn't a local one.
    path = run_config.storage_path
    return StorageContext(
        storage_path=os.path.expanduser(path) if run_config.storage_filesystem is None else path,
        experiment_dir_name=run_config.name,
        storage_filesystem=run_config.storage_filesystem,
    )


@_explain_api_change()
def train_function(trainer: Any) -> Any:
    """Return the user's function, with its `train_loop_config` bound if the function takes an argument."""
    return trainer._get_train_func()


@_explain_api_change()
def is_split(data_config: Any, name: str) -> bool:
    return bool(data_config._datasets_to_split == "all" or name in data_config._datasets_to_split)


@_explain_api_change()
def set_data_context(data_context: Any) -> None:
    type(data_context)._set_current(data_context)


def split_dataset(dataset: Any, nodes: list[str], *, name: str, data_config: Any, data_context: Any) -> list[Any]:
    """Call `configure` as Ray Train 2.60 does. This function runs in the actor that splits a generation's datasets."""
    set_data_context(data_context)
    shards = data_config.configure(
        datasets={name: dataset}, world_size=len(nodes), worker_handles=None, worker_node_ids=nodes
    )
    return [shards[rank][name] for rank in range(len(nodes))]


def dead_worker_error(message: str) -> Exception:
    """Return the entry of `worker_failures` that Ray Train has for a worker that has died without an exception."""
    error: Exception = WorkerHealthCheckFailedError(message, failure=ray.exceptions.RayActorError())
    return error


# -- in the controller -------------------------------------------------------------------------------------------------


class CheckpointList(CheckpointManager):  # type: ignore[misc]
    """Ray Train's own list of checkpoints, which defines the format in storage and chooses the best checkpoints.

    The list is stored before the checkpoints that have dropped out of it are deleted.
    """

    def add_report(
        self, metrics: Sequence[Mapping[str, Any]], checkpoint: Checkpoint | None, *, replaces: Checkpoint | None
    ) -> None:
        """Record the metrics of all ranks, and list their checkpoint. The files of a replaced entry aren't deleted.

        Ray 2.60 would keep two entries with one path, and would delete their directory with the older entry.
        """
        with _explain_api_change():
            report = _TrainingReport(checkpoint=checkpoint, metrics=metrics[0], validation=False)
            if replaces is not None:
                self._checkpoint_results[:] = [
                    entry for entry in self._checkpoint_results if entry.checkpoint.path != replaces.path
                ]
        self.after_report(training_report=report, metrics=metrics)

    @_explain_api_change()
    def has_path(self, path: str) -> bool:
        return any(entry.checkpoint.path == path for entry in self._checkpoint_results)

    @_explain_api_change()
    def reported_checkpoints(self) -> list[Any]:
        # A run that Ray Train has begun may have pending validations, for which the default mode would wait.
        mode = ray.train.CheckpointConsistencyMode.COMMITTED
        return list(asyncio.run(self.get_all_reported_checkpoints(self._current_report_index, mode)))

    @_explain_api_change()
    def result(self) -> Any:
        return ray.train.Result._from_checkpoint_manager(self, self._storage_context)

    def _notify(self) -> None:
        """Wake no one. The original method needs an event loop, for callers that wait for a report."""

    def _write_state_to_storage(self) -> None:
        """Replace a local list atomically. Ray 2.60 truncates the file first, so a full disk would destroy the list."""
        path = self._storage_context.checkpoint_manager_snapshot_path
        if self._storage_context.storage_filesystem.type_name == "local":
            # A mounted bucket may permit overwriting a file, but not deleting it.
            replace_file(path, self._save_state().encode(), write=lambda name, data: Path(name).write_bytes(data))
        else:
            super()._write_state_to_storage()  # An object store replaces an object atomically.


# -- in a rank ---------------------------------------------------------------------------------------------------------


@_explain_api_change()
def install(session: Any, *, devices: Sequence[torch.device], data_context: Any) -> None:
    """Let a `Session` answer Ray Train's functions in this process, and let Ray's helpers use the given devices."""
    import ray.train.torch
    from ray.air._internal import device_manager

    set_train_fn_utils(session)
    set_train_context(session)
    if data_context is not None:
        set_data_context(data_context)

    # Ray 2.60 would ask `ray.get_gpu_ids()`. That list is empty in raylaunch's actors, so Ray would choose the CPU.
    manager = device_manager.get_torch_device_manager_by_device_type(devices[0].type)
    manager.get_devices = lambda: list(devices)
    device_manager._torch_device_manager = manager
    if ray.train.torch.get_devices() != list(devices):
        raise AttributeError(f"get_devices() returns {ray.train.torch.get_devices()} instead of {devices}")


def public_context() -> Any:
    """Return the value of `ray.train.get_context`, which forwards its calls to the installed session."""
    return DistributedTrainContext()


@_explain_api_change()
def is_storage_visible(storage: Any) -> bool:
    """Return whether this node sees the marker file that the driver has written."""
    try:
        storage._check_validation_file()
    except RuntimeError:
        return False
    return True


@_explain_api_change()
def contains_tensor(metrics: Any) -> bool:
    from ray.air._internal import torch_utils

    return bool(torch_utils.contains_tensor(metrics))
