"""The versions that must be the same on the driver and on every node."""

from __future__ import annotations

import functools
import sys

from raylaunch._version import __version__


@functools.cache  # Reading the package metadata is slow.
def versions() -> dict[str, str]:
    """Return the versions of Python, raylaunch, torch and Ray by name, without importing torch or Ray."""
    # The late import keeps `import raylaunch` fast.
    from importlib import metadata

    version_by_name = {"python": f"{sys.version_info.major}.{sys.version_info.minor}"}
    version_by_name["raylaunch"] = __version__
    for name in ("torch", "ray"):
        try:
            version_by_name[name] = metadata.version(name)
        except metadata.PackageNotFoundError:
            version_by_name[name] = "none"
    return version_by_name
