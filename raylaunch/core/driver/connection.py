"""Connects a launcher to Ray: to a given cluster, to the user's cluster on this machine, or to a new one."""

from __future__ import annotations

import contextlib
import logging
import os
import re
import socket
from collections.abc import Callable, Iterator, Mapping
from typing import Any

import ray

from raylaunch import ray_private
from raylaunch.core.driver import discovery, private_ray
from raylaunch.core.driver.admission import admitted
from raylaunch.errors import ConfigError

#: Timeout for a TCP connection to the cluster's head, in seconds.
CONNECT_TIMEOUT = 5.0
#: Options that keep Ray quiet: the launcher itself shows the ranks' output and reports what happens.
_QUIET: Mapping[str, Any] = {"log_to_driver": False, "logging_level": logging.WARNING}
#: Keys of a runtime_env that may name local folders. Ray 2.60 uploads such folders only in ray.init, for the whole job.
_OF_THE_JOB = ("working_dir", "py_modules", "excludes")


@contextlib.contextmanager
def connected(
    address: str | None,
    *,
    standalone: bool,
    cpus: int,
    min_nodes: int,
    runtime_env: Mapping[str, Any] | None = None,
    before_start: Callable[[], None],
    log: Callable[[str], None],
) -> Iterator[None]:
    """Connect to Ray for the duration of the block. If this starts a new Ray, it ends with the block.

    Args:
        address: the cluster's address; None: the one in RAY_ADDRESS, or the user's cluster on this machine.
        standalone: start a new Ray with one node.
        cpus: the minimum number of CPUs of a new Ray's node: as many as the workers of one node need.
        min_nodes: how many nodes the run needs.
        runtime_env: the workers' runtime_env. Its local folders are uploaded. See `shipped`.
        before_start: called before this starts a new Ray. All workers will then run on this machine. It may raise.
        log: called with messages for the user.

    Raises:
        ConfigError: a run can't use this kind of `address`, or Ray can't upload `runtime_env`.
        ConnectionError: there is no cluster, or Ray can't start.
    """
    if ray.is_initialized() and address is None and not standalone:
        yield
        return
    name = "--address"
    where = address or "auto"
    if where == "auto" and os.environ.get("RAY_ADDRESS"):
        name = "RAY_ADDRESS"
        where = os.environ["RAY_ADDRESS"]
    own = standalone or where == "local"  # for Ray, "local" means a new cluster
    job_env = {key: value for key, value in (runtime_env or {}).items() if key in _OF_THE_JOB}
    options = {**_QUIET, **({"runtime_env": job_env} if job_env else {})}
    breakpoints, auth_mode = os.environ.get("PYTHONBREAKPOINT"), os.environ.get("RAY_AUTH_MODE")
    if own:
        before_start()
    elif where != "auto":
        _check_address(name, where)
        try:
            _join(where, options)
        except OSError as error:
            raise ConnectionError(f"{name}={where}: no Ray cluster answers there: {error}") from error
    elif found := discovery.cluster_to_join(below=os.environ.get("RAY_TMPDIR")):
        try:
            _join(found, options)
        except OSError as error:
            remedy = "Wait for its head node"
            if min_nodes == 1:
                remedy += ", or start another Ray with --standalone"
            raise ConnectionError(
                f"this machine belongs to the Ray cluster {found}, which doesn't answer: {error}. {remedy}"
            ) from error
    elif min_nodes > 1:
        message = (
            f"{discovery.NO_CLUSTER}, and the run needs {min_nodes} nodes: start one (`ray start --head` here, and the"
            " command that it prints on the other nodes), or give its address (--address, RAY_ADDRESS)"
        )
        raise ConnectionError(discovery.with_other_users_clusters(message))
    else:
        before_start()
        message = f"{discovery.NO_CLUSTER}: starting one for this run, as with --standalone"
        log(discovery.with_other_users_clusters(message))
        own = True
    if own:
        # ray.init (2.60) starts Ray's processes in the launcher's process group. Signals to the group, from a closing
        # terminal, `timeout` or a batch system, would end Ray before the launcher could stop the run. With their own
        # sessions Ray's processes get no such signals, and the kernel still ends them when the launcher ends.
        with ray_private.started_in_own_sessions(), _shipping(job_env):
            try:
                private_ray.start(num_cpus=max(os.cpu_count() or 1, cpus), include_dashboard=False, **options)
            except OSError as error:  # no permission, no space left, or a path that is too long for a socket
                raise ConnectionError(
                    f"Ray can't start on this machine: {error}. RAY_TMPDIR selects another folder for its files"
                ) from error
    if breakpoints is not None:  # Ray 2.60 has replaced it by its own debugger
        os.environ["PYTHONBREAKPOINT"] = breakpoints
    with ray_private.no_notices():  # Ray would print them to stdout, between the ranks' output
        try:
            yield
        finally:
            ray.shutdown()  # inside `no_notices`, because it prints the last ones
            if own:  # ray.init (2.60) has set it; the next cluster may use no tokens
                ray_private.set_auth_mode(auth_mode)


def _join(address: str, options: Mapping[str, Any]) -> None:
    """Connect to a running cluster with these options of `ray.init`. Raises OSError if the cluster doesn't answer."""
    check_listener(address)
    with admitted(address), _shipping(options.get("runtime_env", {})):
        ray.init(address=address, **options)


def shipped(runtime_env: Mapping[str, Any] | None) -> Mapping[str, Any] | None:
    """Return the runtime_env for actors: local folders are replaced by what `connected` has uploaded."""
    if runtime_env is None:
        return None
    where: Mapping[str, Any] = ray.get_runtime_context().runtime_env
    found = {key: where[key] for key in ("working_dir", "py_modules") if key in runtime_env and key in where}
    return {**{key: value for key, value in runtime_env.items() if key != "excludes"}, **found}


@contextlib.contextmanager
def _shipping(job_env: Mapping[str, Any]) -> Iterator[None]:
    """Turn Ray's upload errors, such as for a folder that is too large, into a `ConfigError`."""
    try:
        yield
    except (RuntimeError, ValueError) as error:
        if not job_env:
            raise
        raise ConfigError(f"runtime_env={job_env!r}: Ray can't upload it: {error}") from error


def _check_address(name: str, where: str) -> None:
    """Raise a `ConfigError` for an invalid address. ray.init (2.60) would fail unclearly or start a new cluster."""
    if where.startswith(("ray://", "http://", "https://")):
        kind = "a Ray Client address" if where.startswith("ray://") else "the address of Ray's dashboard"
        raise ConfigError(
            f"{name}={where}: a run can't use {kind}, because the launcher must be in the cluster; use"
            f" `ray job submit --address {where} --working-dir . -- raylaunch run ...`"
        )
    host, _, port = where.rpartition(":")
    if not (host and re.fullmatch("[0-9]{1,5}", port) and 0 < int(port) < 1 << 16):
        raise ConfigError(f"{name}={where}: must be HOST:PORT, the address of the cluster's head, or auto")


def check_listener(where: str) -> None:
    """Raise OSError if an address accepts no connection. ray.init (2.60) would try for more than five minutes."""
    host, _, port = where.rpartition(":")
    if host and port.isdigit():
        socket.create_connection((host.strip("[]"), int(port)), CONNECT_TIMEOUT).close()
