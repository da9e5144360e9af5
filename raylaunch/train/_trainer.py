"""`TorchTrainer`, which runs Ray Train's program with `raylaunch.run`. This module runs in the driver."""

from __future__ import annotations

import copy
import functools
import os
from collections.abc import Callable
from typing import Any

import ray
import ray.data
import ray.train.torch
from ray.train import ControllerError, DataConfig, Result, RunConfig, ScalingConfig, WorkerGroupError
from ray.train.torch import TorchConfig
from ray.util.scheduling_strategies import NodeAffinitySchedulingStrategy

from raylaunch import _client as client
from raylaunch._api import run
from raylaunch._internal.failures.errors import ConfigError, PlacementTimeoutError, RunFailedError, _format_run_error
from raylaunch._public import set_public_module
from raylaunch.train import _ray_train_private, _settings
from raylaunch.train._controller import FINAL_ERRORS, Controller, portable
from raylaunch.train._session import Program, fetch, train_on_rank

#: The limit of the controller's concurrent calls. Each rank may wait in a call, and so may the ranks of an ended
#: generation. Ray's default is 1000.
_MAX_WAITING_CALLS = 1_000_000


class TorchTrainer(ray.train.torch.TorchTrainer):  # type: ignore[misc]
    """Ray Train v2's `TorchTrainer`, whose workers raylaunch starts and restarts.

    The arguments, the functions in a worker, the checkpoints in storage and the result are Ray Train's. So either
    trainer continues a run that the other trainer has begun, given the same `storage_path` and `name`.
    docs/how-to/migrate.md lists the settings that are refused, and the differences. A value of `datasets` may also be
    a pair `(dataset, function)`, as in `raylaunch.run`.

    Example:
        Train on 16 GPUs, and continue from the last reported checkpoint after up to three failures::

            from ray.train import FailureConfig, RunConfig, ScalingConfig
            from raylaunch.train import TorchTrainer

            trainer = TorchTrainer(
                train,
                train_loop_config={"lr": 0.1},
                scaling_config=ScalingConfig(num_workers=16, use_gpu=True),
                run_config=RunConfig(storage_path="s3://bucket/runs", failure_config=FailureConfig(max_failures=3)),
            )
            print(trainer.fit().checkpoint)

    Raises:
        ConfigError: raylaunch doesn't support a setting. The message names each such setting.
    """

    def __init__(
        self,
        train_loop_per_worker: Callable[..., Any],
        *,
        train_loop_config: dict[str, Any] | None = None,
        torch_config: TorchConfig | None = None,
        scaling_config: ScalingConfig | None = None,
        run_config: RunConfig | None = None,
        datasets: dict[str, Any] | None = None,
        dataset_config: DataConfig | None = None,
        **other_arguments: Any,
    ) -> None:
        is_local = getattr(scaling_config, "num_workers", None) == 0
        super().__init__(
            train_loop_per_worker,
            train_loop_config=train_loop_config,
            torch_config=torch_config,
            scaling_config=scaling_config,
            run_config=run_config,
            datasets=datasets,
            dataset_config=dataset_config,
            **(other_arguments if is_local else {}),
        )
        if not is_local:
            _settings.refuse_unsupported(self, other_arguments=other_arguments)

    def fit(self, **options: Any) -> Result:
        """Run the training function on all workers, and return Ray Train's `Result`.

        The local mode of `ScalingConfig(num_workers=0)` has no workers, so Ray's own trainer runs the function, and
        `options` have no effect.

        Example:
            Check each node before its first rank starts::

                result = trainer.fit(health_check=["dcgmi", "diag", "-r", "1"])

        Args:
            options: Keyword arguments of `raylaunch.run` that Ray Train's configurations don't cover, such as
                `health_check`, `spot`, `timeouts` or `run_id`. The default id begins with `RunConfig.name`.

        Raises:
            ConfigError: A setting or an option is invalid or unsupported. Nothing was started.
            ray.train.WorkerGroupError: The workers have failed more often than `max_failures` allows.
            ray.train.ControllerError: A callback has raised an exception, the list of checkpoints is invalid, or the
                workers couldn't be placed within `timeouts.placement`.
            ray.train.PreemptionError: Nodes were preempted more often than `max_preemption_failures` allows.
            RunStoppedError: The run was stopped with `raylaunch stop`.
        """
        if self.scaling_config.num_workers == 0:
            return self._fit_locally()
        _settings.refuse_unsupported(self, other_arguments={})  # The program may have changed a configuration.
        _settings.warn_of_variables()
        run_id = options.pop("run_id", None) or _settings.new_run_id(self.run_config.name)
        options = _settings.run_options(self, options)
        function = _ray_train_private.train_function(self)

        client.connect(**options)
        storage = _ray_train_private.create_storage(self.run_config)
        datasets = {name: self._describe_split(name) for name in self.datasets}
        # Ray 2.55 has no `logging_config`.
        logging_config = getattr(self.run_config, "logging_config", None)
        controller = self._start_controller(storage)
        program = Program(
            function=function,
            controller=controller,
            storage=storage,
            has_storage_path=self.run_config.storage_path != RunConfig().storage_path,
            has_callbacks=bool(self.run_config.callbacks),
            log_level="INFO" if logging_config is None else logging_config.log_level,
            dataset_names=tuple(datasets),
            data_context=ray.data.DataContext.get_current(),
            gpus_per_worker=self.scaling_config.num_gpus_per_worker,
            backend=self.backend_config.backend,
            timeout_s=options["timeouts"].collective,
            changes_directory=os.environ.get("RAY_CHDIR_TO_TRIAL_DIR", "1").lower() in ("1", "true"),
        )
        # A restart can repair neither an unsupported call nor an error of the controller.
        options["no_restart_on"] = (*options.get("no_restart_on", ()), ConfigError, *FINAL_ERRORS)
        try:
            values = run(functools.partial(train_on_rank, program), datasets=datasets, run_id=run_id, **options)
            result = fetch(controller.succeed.remote())
        except RunFailedError as error:
            # The message of Ray's error has the rank's traceback, which a cause would repeat.
            raise _as_ray_error(error, controller) from None
        finally:
            if ray.is_initialized():  # `ray.kill` would initialize Ray again (Ray 2.60).
                ray.kill(controller)
        result.return_value = values[0]
        return result

    def _fit_locally(self) -> Result:
        """Run Ray's own trainer, which doesn't know the pairs `(dataset, function)`."""
        splits = {name: self._describe_split(name) for name in self.datasets}
        trainer = copy.copy(self)
        trainer.datasets = {name: split.transformed(split.dataset) for name, split in splits.items()}
        return ray.train.torch.TorchTrainer.fit(trainer)

    def _describe_split(self, name: str) -> client.CustomSplit:
        value = self.datasets[name]
        source = client.as_split(value() if callable(value) else value)
        config = self.data_config
        data_context = ray.data.DataContext.get_current()
        has_rays_method = type(config).configure is DataConfig.configure
        return client.CustomSplit(
            dataset=source.dataset() if callable(source.dataset) else source.dataset,
            transform=source.transform,
            split=functools.partial(
                _ray_train_private.split_dataset, name=name, data_config=config, data_context=data_context
            ),
            is_streaming=has_rays_method and _ray_train_private.is_split(config, name),
        )

    def _start_controller(self, storage: Any) -> Any:
        drivers_node = NodeAffinitySchedulingStrategy(ray.get_runtime_context().get_node_id(), soft=False)
        controller_class = ray.remote(Controller).options(
            num_cpus=0, scheduling_strategy=drivers_node, max_concurrency=_MAX_WAITING_CALLS, max_task_retries=-1
        )
        # Only callbacks need the context, whose `TorchConfig` makes the actor import torch.
        run_context = self.train_run_context if self.run_config.callbacks else None
        # Ray 2.55 has no such limit.
        max_preemptions = getattr(self.run_config.failure_config, "max_preemption_failures", -1)
        return controller_class.remote(
            storage, self.run_config.checkpoint_config, run_context, max_preemptions=max_preemptions
        )


def _as_ray_error(error: RunFailedError, controller: Any) -> Any:
    """Return the error that Ray Train would raise instead of the error of a run."""
    if isinstance(error.__cause__, FINAL_ERRORS):
        return error.__cause__
    root_cause = error.root_cause
    if root_cause is None or root_cause.rank is None or isinstance(error, PlacementTimeoutError):
        return ControllerError(error)

    exception = error.__cause__ or _ray_train_private.dead_worker_error(root_cause.describe())
    failures = fetch(controller.fail.remote(root_cause.generation, {root_cause.rank: portable(exception)}))
    message = _format_run_error(error, with_traceback=True, quotes_exception=not root_cause.ending.traceback)
    return WorkerGroupError(message, {**failures, root_cause.rank: exception})


set_public_module("raylaunch.train", TorchTrainer)
