"""Uploads the local directories of a run's runtime_env.

Ray 2.60 uploads these directories only in `ray.init`, for the whole job. To let each run have its own runtime_env,
raylaunch uploads the directories itself, and pins them so that Ray doesn't delete them.
"""

from __future__ import annotations

import contextlib
import os
import threading
from collections.abc import Iterator, Mapping
from types import ModuleType
from typing import Any

import ray
import ray.exceptions

from raylaunch._internal.core.system.background import restart_thread_after_errors
from raylaunch._internal.failures.errors import ConfigError
from raylaunch._internal.private_apis import ray_private

#: How long a pin lasts, in seconds. Ray then deletes the upload, unless a job uses it.
PIN_SECONDS = 3600
#: The interval at which pins are renewed, in seconds. A node that joins days later still needs the upload.
PIN_INTERVAL = 120.0


def with_string_paths(runtime_env: Mapping[str, Any] | None) -> dict[str, Any]:
    """Return a copy of a runtime_env in which `Path` objects and modules are replaced by their paths as strings."""
    copy = dict(runtime_env or {})
    for key in copy.keys() & {"working_dir", "pip", "uv", "conda"}:
        copy[key] = _to_string_path(copy[key])
    if isinstance(copy.get("py_modules"), list):
        copy["py_modules"] = [_to_string_path(module) for module in copy["py_modules"]]
    return copy


@contextlib.contextmanager
def upload_runtime_env(runtime_env: Mapping[str, Any] | None) -> Iterator[dict[str, Any]]:
    """Upload the local directories of a runtime_env, and yield a copy that contains their URIs instead.

    The URIs remain valid until the block exits.

    Raises:
        ConfigError: The upload has failed.
    """
    local_env = with_string_paths(runtime_env)
    local_paths = [path for path in _package_paths(local_env) if "://" not in path]
    if not local_paths:
        yield local_env
        return

    path_list = ", ".join(local_paths)
    try:
        remote_env = ray_private.upload(local_env)
    except (ValueError, OSError, RuntimeError, ray.exceptions.RayError) as error:
        raise ConfigError(f"runtime_env: Ray can't upload {path_list}: {error}") from error
    if remote_env is None:
        raise ConfigError(f"runtime_env: can't upload {path_list}: pass it to ray.init(runtime_env=...) instead")

    new_uris = set(_package_paths(remote_env)) - set(_package_paths(local_env))
    stop_renewing = threading.Event()
    threading.Thread(target=_renew_pins, args=(new_uris, stop_renewing), name="raylaunch-uploads", daemon=True).start()
    try:
        yield remote_env
    finally:
        stop_renewing.set()


def _to_string_path(entry: Any) -> Any:
    """Return a path or a module's path as Ray needs it. Other values and packages with several paths stay as is."""
    if isinstance(entry, ModuleType):
        paths = list(getattr(entry, "__path__", None) or [getattr(entry, "__file__", entry)])
        return paths[0] if len(paths) == 1 else entry
    # Ray 2.60 decodes a file:// URL itself, but doesn't expand "~".
    return os.path.expanduser(entry) if isinstance(entry, (str, os.PathLike)) else entry


def _package_paths(runtime_env: Mapping[str, Any]) -> list[str]:
    paths = [runtime_env.get("working_dir")]
    paths += runtime_env.get("py_modules") or ()
    return [path for path in paths if path]


@restart_thread_after_errors
def _renew_pins(uris: set[str], stop_renewing: threading.Event) -> None:
    """Renew the pins of uploads until the event is set. Ray's initial pin only lasts for ten minutes."""
    while not stop_renewing.wait(PIN_INTERVAL):
        for uri in uris:
            with contextlib.suppress(ConnectionError, ray.exceptions.RayError):  # Ray's GCS may be restarting.
                ray_private.pin_upload(uri, PIN_SECONDS)
