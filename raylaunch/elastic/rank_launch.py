"""Launches a function on the cluster, with an ElasticLauncher's parameters."""

from __future__ import annotations

import logging
import os
from collections.abc import Callable, Mapping, Sequence
from contextlib import ExitStack
from dataclasses import replace
from typing import Any

from raylaunch.core.driver.console_logging import announce
from raylaunch.core.protocol.command import Logs
from raylaunch.elastic.call import Call, DevicesTakenError
from raylaunch.elastic.device_strings import NodeDevices
from raylaunch.elastic.params import OMP, Params
from raylaunch.elastic.rank_info import RankInfo
from raylaunch.errors import ConfigError
from raylaunch.options import Options, RunOptions, Timeouts, random_id
from raylaunch.plugins import PLUGINS
from raylaunch.torchrun.rendezvous_options import run_id_for

logger = logging.getLogger("raylaunch")


def nodes() -> list[Mapping[str, float]]:
    """Connect to the cluster, as a launch does, and return the resources of each node."""
    from raylaunch.core.driver.placement import total_resources
    from raylaunch.core.driver.session import connect

    connect()
    return list(total_resources().values())


def announced_id(params: Params) -> str:
    """Choose the run's id, and write the run's first message."""
    run_id = run_id_for(params.rdzv_id) or random_id()
    announce("run", run_id)
    return run_id


def launch(
    launcher: RankInfo, run_id: str, function: Callable[..., Any], args: Sequence[Any], kwargs: Mapping[str, Any]
) -> list[Any]:
    """Launch the function. Returns the return values by rank."""
    params, resolved = launcher.config, launcher._resolved  # noqa: SLF001 - the launcher's own helper
    assert resolved is not None, "the launcher has resolved its devices"
    options = options_of(params, resolved, launcher.dist_backend)
    if note := params.threads_note(os.environ):
        logger.warning("%s", note)
    given = params.without_effect()
    if given:
        logger.warning("without effect on Ray: %s", "; ".join(given))
    from raylaunch.core.driver.session import Session, check_with_ray, connect
    from raylaunch.core.pickling.serialization import pack
    from raylaunch.elastic.gpu_indices import chosen_gpus

    no_retry = params.run_options.get("no_retry", ())
    if isinstance(no_retry, (tuple, list)):
        no_retry = (*no_retry, DevicesTakenError)
    logs = Logs(redirects=params.streams("redirects"), tee=params.streams("tee"))
    with ExitStack() as stack:
        call = RunOptions(
            Call(launcher, function), args=args, kwargs=kwargs, max_restarts=params.max_restarts, no_retry=no_retry
        )
        packed = pack(call, options.isolation, share_arrays=False)  # as with spawn, each rank may change its own
        check_with_ray(options, plugins=PLUGINS)
        connect()
        if resolved.indices is not None:
            options = stack.enter_context(chosen_gpus(options, run_id, resolved.indices))
        session = stack.enter_context(Session(options, run_id, held=False, plugins=PLUGINS, logs=logs))
        run = session.request(packed, run_id, call.max_restarts)
        return list(session.result(run))


def options_of(params: Params, resolved: NodeDevices, backend: str | None) -> Options:
    """Return the run's options for the parameters. Raises `ConfigError`."""
    low, high = params.nodes
    options = {name: value for name, value in params.run_options.items() if name != "no_retry"}
    asked = options.pop("resources_per_worker", None) or {}
    if not isinstance(asked, Mapping):
        raise ConfigError(f"run_options['resources_per_worker']={asked!r}: must map names of resources to numbers")
    resources = dict(asked)
    if "GPU" in resources:
        raise ConfigError(
            "run_options['resources_per_worker']: must not contain GPU, because `devices` sets the"
            " GPU share of each process"
        )
    if resolved.kind == "cuda":
        resources["GPU"] = resolved.share
    timeouts = options.pop("timeouts", None) or Timeouts()
    if not isinstance(timeouts, Timeouts):
        raise ConfigError(f"run_options['timeouts']={timeouts!r}: must be a raylaunch.Timeouts")
    if params.on_interrupt == "save_then_stop":
        timeouts = replace(timeouts, stop=max(timeouts.stop, params.save_timeout))
    env = options.pop("env", None) or {}
    if params.omp_num_threads is not None and isinstance(env, Mapping):
        env = {OMP: str(params.omp_num_threads), **env}
    return Options(
        num_workers=(low * resolved.per_node, high * resolved.per_node),
        workers_per_node=resolved.per_node,
        use_gpu=resolved.kind == "cuda",
        resources_per_worker=resources,
        backend=backend,
        env=env,
        log_dir=params.log_dir,
        timeouts=replace(timeouts, **params.timeouts()),
        **options,
    )
