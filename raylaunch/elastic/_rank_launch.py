"""Starts an `ElasticLauncher`'s function on the cluster. This code runs in the driver.

It converts the launcher's parameters to the `Options` of a run, and then takes the same steps as `raylaunch.run`.
Modules that import Ray are imported inside the functions, because eager mode also imports this module.
"""

from __future__ import annotations

import logging
import os
import sys
from collections.abc import Callable, Mapping, Sequence
from contextlib import ExitStack
from dataclasses import replace
from typing import Any

from raylaunch._internal.core.driver.console_logging import announce
from raylaunch._internal.core.protocol.rank_command import Logs
from raylaunch._internal.core.system.own_ray import import_ray
from raylaunch._internal.failures.errors import ConfigError
from raylaunch._internal.options.checks import refuse_other_accelerators
from raylaunch._internal.options.run_ids import random_id
from raylaunch._internal.options.run_options import Options
from raylaunch._internal.options.timeouts import Timeouts
from raylaunch._internal.plugins import PLUGINS
from raylaunch._internal.torchrun.rendezvous_options import DEFAULT_MASTER_PORT, run_id_for
from raylaunch._internal.workers import WORKERS_BY_ISOLATION
from raylaunch.elastic._call import DevicesTakenError, RankEntrypoint
from raylaunch.elastic._device_strings import NodeDevices
from raylaunch.elastic._params import (
    OMP_NUM_THREADS,
    Params,
    describe_ignored_parameters,
    node_range,
    omp_threads_warning,
    parse_streams,
    rendezvous_timeouts,
)
from raylaunch.elastic._rank_info import RankInfo

logger = logging.getLogger("raylaunch")


def _connect(params: Params, options: Options) -> None:
    """Connect to Ray, or raise `ConfigError` if this launcher would repeat the training of another node's launcher."""
    from raylaunch._internal.core.driver.connection import connect_launcher

    _, max_nodes = node_range(params)
    is_static = params.rdzv_backend == "static"  # With other backends, torch ignores node_rank and master_addr.
    if is_static and params.node_rank > 0 and max_nodes > 1:
        raise ConfigError(
            f"node_rank={params.node_rank}: one launcher starts the ranks of all nodes, so this launcher would repeat"
            " the training of node 0. If the nodes share a Ray cluster, start this program once. Otherwise, start it"
            " on each node with `raylaunch cluster --rdzv-endpoint=HOST:PORT -- python PROGRAM`"
        )

    static_endpoint = f"{params.master_addr}:{params.master_port or DEFAULT_MASTER_PORT}" if is_static else ""
    connect_launcher(options, endpoint=params.rdzv_endpoint or static_endpoint, max_nodes=max_nodes)


def fetch_node_resources(params: Params) -> list[Mapping[str, float]]:
    """Connect to the cluster, as a launch does, and return the resources of each node."""
    import_ray()
    from raylaunch._internal.core.driver.placement import total_resources

    _connect(params, Options(num_workers=(1, sys.maxsize)))  # The size of the run depends on the nodes.
    return list(total_resources().values())


def announce_run(params: Params) -> str:
    """Choose the run's ID, log that the run is starting, and return the ID."""
    run_id = run_id_for(params.rdzv_id) or random_id()
    announce(run_id)
    return run_id


def launch(
    launcher: RankInfo,
    run_id: str,
    function: Callable[..., Any],
    args: Sequence[Any],
    kwargs: Mapping[str, Any],
    *,
    backend: str | None,
) -> list[Any]:
    """Run the function on the cluster, and return the ranks' return values in rank order."""
    params = launcher.config
    node_devices = launcher._node_devices  # noqa: SLF001 - private to this package
    assert node_devices is not None, "the launcher has resolved its devices"
    options = build_options(params, node_devices, backend)

    threads_warning = omp_threads_warning(params, os.environ)
    if threads_warning is not None:
        logger.warning("%s", threads_warning)
    ignored_parameters = describe_ignored_parameters(params)
    if ignored_parameters:
        logger.warning("without effect on Ray: %s", "; ".join(ignored_parameters))

    import_ray()
    from raylaunch._internal.core.driver.runner import check_with_ray, execute_run
    from raylaunch._internal.core.pickling.serialization import pack
    from raylaunch.elastic._gpu_indices import steer_to_gpus

    logs = Logs(redirects=parse_streams(params, "redirects"), tee=parse_streams(params, "tee"))

    options = replace(
        options,
        train_fn=RankEntrypoint(launcher, function),
        args=args,
        kwargs=kwargs,
        no_restart_on=(*options.no_restart_on, DevicesTakenError),
    )
    pickled_call = pack(options)
    check_with_ray(options, plugins=PLUGINS)
    _connect(params, options)

    with ExitStack() as stack:
        if node_devices.indices is not None:
            options = stack.enter_context(steer_to_gpus(options, run_id, node_devices.indices))
        workers = WORKERS_BY_ISOLATION[options.isolation]
        result = execute_run(
            options,
            run_id,
            pickled_call=pickled_call,
            logs=logs,
            workers=workers,
            plugins=PLUGINS,
        )
    return list(result)


def build_options(params: Params, node_devices: NodeDevices, backend: str | None) -> Options:
    """Convert a launcher's parameters to the options of a run, or raise `ConfigError` if they are invalid."""
    min_nodes, max_nodes = node_range(params)
    options = dict(params.run_options)

    user_resources = options.pop("resources_per_worker", None) or {}
    if not isinstance(user_resources, Mapping):
        raise ConfigError(
            f"run_options['resources_per_worker']={user_resources!r}: must map names of resources to numbers"
        )
    refuse_other_accelerators(user_resources)
    resources = dict(user_resources)
    if "GPU" in resources:
        raise ConfigError(
            "run_options['resources_per_worker']: must not contain GPU, because `devices` sets the"
            " GPU share of each process"
        )
    if node_devices.kind == "cuda":
        resources["GPU"] = node_devices.share

    timeouts = options.pop("timeouts", None) or Timeouts()
    if not isinstance(timeouts, Timeouts):
        raise ConfigError(f"run_options['timeouts']={timeouts!r}: must be a raylaunch.Timeouts")
    if params.on_interrupt == "save_then_stop":
        # The ranks never get less time than `shutdown`, also if raylaunch can't tell that they are saving.
        timeouts = replace(timeouts, shutdown=max(timeouts.shutdown, params.save_timeout))

    env = options.pop("env", None) or {}
    if params.omp_num_threads is not None and isinstance(env, Mapping):
        env = {OMP_NUM_THREADS: str(params.omp_num_threads), **env}

    return Options(
        num_workers=(min_nodes * node_devices.per_node, max_nodes * node_devices.per_node),
        workers_per_node=node_devices.per_node,
        use_gpu=node_devices.kind == "cuda",
        resources_per_worker=resources,
        backend=backend,
        max_restarts=params.max_restarts,
        env=env,
        log_dir=params.log_dir,
        timeouts=replace(timeouts, **rendezvous_timeouts(params)),
        **options,
    )
