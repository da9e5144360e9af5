"""Turns the configurations of a `TorchTrainer` into the options of `raylaunch.run`, and refuses all other settings.

This module lists the settings that work, not the settings that don't. So a field that a later release of Ray adds is
refused too, as soon as its value differs from the default.
"""

from __future__ import annotations

import logging
import os
import re
import secrets
from collections.abc import Mapping
from dataclasses import replace
from typing import Any

from ray.train import CheckpointConfig, DataConfig, FailureConfig, RunConfig, ScalingConfig, UserCallback
from ray.train.torch import TorchConfig

from raylaunch import Timeouts
from raylaunch._internal.failures.errors import ConfigError
from raylaunch.train._ray_train_private import DATA_CONFIG_ATTRIBUTES

logger = logging.getLogger("raylaunch")

#: The attributes of each configuration that raylaunch applies.
_SUPPORTED = {
    ScalingConfig: (
        *("num_workers", "use_gpu", "resources_per_worker", "accelerator_type"),
        *("placement_strategy", "label_selector", "elastic_resize_monitor_interval_s"),
    ),
    RunConfig: (
        *("name", "storage_path", "storage_filesystem", "storage_context"),
        *("failure_config", "checkpoint_config", "callbacks", "worker_runtime_env", "logging_config"),
    ),
    FailureConfig: ("max_failures", "max_preemption_failures"),
    CheckpointConfig: ("num_to_keep", "checkpoint_score_attribute", "checkpoint_score_order"),
    TorchConfig: ("backend", "timeout_s", "init_method"),
    DataConfig: DATA_CONFIG_ATTRIBUTES,
}
#: The options of `raylaunch.run` that `fit` doesn't accept, each with the place of the same setting in Ray Train.
_RESERVED_OPTIONS = {
    "args": "train_loop_config",
    "kwargs": "train_loop_config",
    "datasets": "TorchTrainer(datasets=...)",
    "num_workers": "ScalingConfig",
    "use_gpu": "ScalingConfig",
    "resources_per_worker": "ScalingConfig",
    "placement_strategy": "ScalingConfig",
    "label_selector": "ScalingConfig",
    "max_restarts": "FailureConfig(max_failures=...)",
    "runtime_env": "RunConfig(worker_runtime_env=...)",
    "backend": "TorchConfig",
}
#: These variables of Ray Train 2.60 set only its polling, its warnings and its own records.
_HARMLESS_VARIABLE = re.compile("V2_ENABLED|WARN|INTERVAL_S|LOGGING|PRINT_PATCH|METRICS_ENABLED|_STATE_")


def refuse_unsupported(trainer: Any, *, other_arguments: Mapping[str, Any]) -> None:
    """Raise a `ConfigError` that names each setting of a trainer that raylaunch wouldn't apply."""
    run_config = trainer.run_config
    configs = {
        ScalingConfig: trainer.scaling_config,
        RunConfig: run_config,
        FailureConfig: run_config.failure_config,
        CheckpointConfig: run_config.checkpoint_config,
        TorchConfig: trainer.backend_config,
        DataConfig: trainer.data_config,
    }
    names = [f"TorchTrainer({name}=...)" for name, value in other_arguments.items() if value is not None]
    for config_class, config in configs.items():
        is_own_data_config = isinstance(config, DataConfig) and type(config) is not DataConfig
        if type(config) is not config_class and not is_own_data_config:
            names.append(f"{type(config).__name__} in place of {config_class.__name__}")
            continue
        defaults = vars(config_class())
        for name, value in vars(config).items():
            belongs_to_subclass = is_own_data_config and name not in defaults
            if name not in _SUPPORTED[config_class] and not belongs_to_subclass and value != defaults.get(name):
                names.append(f"{config_class.__name__}({name.lstrip('_')}=...)")

    internal_callbacks = [callback for callback in run_config.callbacks if not isinstance(callback, UserCallback)]
    names += [f"the callback {type(callback).__name__}, which isn't a UserCallback" for callback in internal_callbacks]
    if isinstance(trainer.scaling_config.label_selector, list):
        names.append("a list for ScalingConfig(label_selector=...)")
    # Both methods meet at the same store.
    if getattr(trainer.backend_config, "init_method", "env") not in ("env", "tcp"):
        names.append(f"TorchConfig(init_method={trainer.backend_config.init_method!r})")
    if names:
        raise ConfigError(
            f"raylaunch.train doesn't support {', '.join(names)}. Leave out each of these settings, or import"
            " TorchTrainer from ray.train.torch"
        )


def warn_of_variables() -> None:
    """Name the variables that configure Ray Train's controller. An administrator may have set them for all jobs."""
    names = sorted(name for name in os.environ if name.startswith("RAY_TRAIN_") and not _HARMLESS_VARIABLE.search(name))
    if names:
        logger.warning(
            "raylaunch.train doesn't apply %s. For time limits, call fit(timeouts=raylaunch.Timeouts(...))",
            ", ".join(names),
        )


def run_options(trainer: Any, user_options: Mapping[str, Any]) -> dict[str, Any]:
    """Return the options of `raylaunch.run` for a trainer's configurations and for the options that `fit` has got."""
    for name in user_options.keys() & _RESERVED_OPTIONS.keys():
        raise ConfigError(f"fit({name}=...): a trainer takes this setting from {_RESERVED_OPTIONS[name]}")

    if user_options.get("isolation", "actor") != "actor":
        raise ConfigError("fit(isolation=...): Ray Train's functions need Ray, so the ranks must be actors")

    scaling = trainer.scaling_config
    gpus = scaling.num_gpus_per_worker
    options = {
        "num_workers": scaling.num_workers,
        "use_gpu": scaling.use_gpu,
        # Ray Train reserves no CPU beside a GPU. The additional resources include the `accelerator_type`.
        "resources_per_worker": {
            "CPU": scaling.num_cpus_per_worker,
            "GPU": gpus,
            **scaling.additional_resources_per_worker,
        },
        # "PACK" is the default of both launchers. Passing it on would contradict `workers_per_node`.
        "placement_strategy": "auto" if scaling.placement_strategy == "PACK" else scaling.placement_strategy,
        "label_selector": scaling.label_selector,
        "virtual_local_rank": gpus > 1,
        "max_restarts": trainer.run_config.failure_config.max_failures,
        "runtime_env": dict(trainer.run_config.worker_runtime_env) or None,
        # raylaunch refuses NCCL for a part of a GPU, but Ray Train doesn't. The session then creates the process group.
        "backend": None if 0 < gpus < 1 else trainer.backend_config.backend,
        **user_options,
    }
    options["timeouts"] = _timeouts(trainer, user_options.get("timeouts") or Timeouts())
    return options


def _timeouts(trainer: Any, timeouts: Timeouts) -> Timeouts:
    """Return the user's timeouts, with Ray Train's settings in place of raylaunch's defaults."""
    if not isinstance(timeouts, Timeouts):
        return timeouts  # `raylaunch.run` explains this mistake.
    settings = {
        "placement": None,  # Ray Train waits for resources without a limit.
        "collective": trainer.backend_config.timeout_s,
        "min_generation_age": trainer.scaling_config.elastic_resize_monitor_interval_s,
    }
    defaults = Timeouts()
    unset = {name: value for name, value in settings.items() if getattr(timeouts, name) == getattr(defaults, name)}
    return replace(timeouts, **unset)


def new_run_id(name: str) -> str:
    """Return an id that begins with `RunConfig.name`. Several runs may have that name, even at the same time."""
    words = re.findall("[A-Za-z0-9_]+", name)
    return "-".join([*words, secrets.token_hex(3)])[-64:].lstrip("-_")
