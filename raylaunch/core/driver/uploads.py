"""Uploads the local folders of a runtime_env, which Ray 2.60 does only for a whole job, in `ray.init`."""

from __future__ import annotations

import contextlib
import os
import threading
from collections.abc import Iterator, Mapping
from types import ModuleType
from typing import Any

import ray.exceptions

from raylaunch import ray_private
from raylaunch.errors import ConfigError

#: The cluster deletes an upload this many seconds after its last pin, unless a job uses it.
PIN_SECONDS = 3600
#: Interval between the pins, in seconds. A node that joins after days still needs the upload.
PIN_INTERVAL = 120.0


def with_paths(runtime_env: Mapping[str, Any] | None) -> dict[str, Any]:
    """Return a copy of a runtime_env in which `Path` objects and imported modules are strings."""
    copy = dict(runtime_env or {})
    if "working_dir" in copy:
        copy["working_dir"] = _path(copy["working_dir"])
    if isinstance(copy.get("py_modules"), list):
        copy["py_modules"] = [_path(module) for module in copy["py_modules"]]
    return copy


@contextlib.contextmanager
def uploaded(runtime_env: Mapping[str, Any] | None) -> Iterator[dict[str, Any]]:
    """Yield a runtime_env with URIs in place of local paths. They stay valid in the block. Raises `ConfigError`."""
    given = with_paths(runtime_env)
    local = [path for path in _packages(given) if "://" not in path]
    if not local:
        yield given
        return
    try:
        remote = ray_private.upload(given)
    except (ValueError, OSError, RuntimeError, ray.exceptions.RayError) as error:
        raise ConfigError(f"runtime_env: Ray can't upload {', '.join(local)}: {error}") from error
    if remote is None:
        raise ConfigError(f"runtime_env: can't upload {', '.join(local)}: pass it to ray.init(runtime_env=...) instead")
    uris = set(_packages(remote)) - set(_packages(given))
    ended = threading.Event()
    threading.Thread(target=_keep, args=(uris, ended), name="raylaunch-uploads", daemon=True).start()
    try:
        yield remote
    finally:
        ended.set()


def _path(entry: Any) -> Any:
    if isinstance(entry, ModuleType):
        paths = list(getattr(entry, "__path__", None) or [getattr(entry, "__file__", entry)])
        return paths[0] if len(paths) == 1 else entry
    return os.fspath(entry) if isinstance(entry, os.PathLike) else entry


def _packages(runtime_env: Mapping[str, Any]) -> list[str]:
    return [path for path in (runtime_env.get("working_dir"), *(runtime_env.get("py_modules") or ())) if path]


def _keep(uris: set[str], ended: threading.Event) -> None:
    """Pin uploads until the event is set. Ray's own pin lasts for ten minutes."""
    while not ended.wait(PIN_INTERVAL):
        for uri in uris:
            with contextlib.suppress(ConnectionError, ray.exceptions.RayError):  # the control store may be restarting
                ray_private.pin_upload(uri, PIN_SECONDS)
