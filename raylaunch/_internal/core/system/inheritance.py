"""Decides which environment variables and import paths a rank inherits from the driver (ADR 54).

A child of `torch.multiprocessing.spawn` inherits from its parent. A rank instead descends from a raylet, which has
started earlier, perhaps in another shell or on another machine. The driver therefore compares its environment with the
environment of its own raylet. The differences are the user's changes, and every node applies the same changes. If only
some ranks saw a variable such as a learning rate, their replicas would silently drift apart.

- A variable that the driver merely shares with its own node never overrides the value of another node.
- A variable that the driver has never had is not a change, so a node keeps the settings of its network.
- The variables that describe a machine, such as PATH, apply only on the driver's machine.

`driver/environment.py` collects the inputs of these decisions.
"""

from __future__ import annotations

import os
import sys
from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass, field

from raylaunch._internal.options.user_env import MACHINE_VARIABLES, NEVER_COPIED, is_rays_debugger, matches

#: Ray 2.60 unpacks the `working_dir` and the `py_modules` of a runtime_env into such directories.
_UPLOAD_DIRECTORIES = ("/runtime_resources/working_dir_files/", "/runtime_resources/py_modules_files/")


@dataclass(frozen=True)
class Inheritance:
    """The variables and import paths that the ranks of a node inherit from the driver."""

    #: The variables that override the node's variables. The value None removes a variable.
    changes: dict[str, str | None] = field(default_factory=dict)
    #: The variables that apply only if the node has no value of its own.
    defaults: dict[str, str] = field(default_factory=dict)
    #: The names of the variables that a runtime_env sets. Ray itself gives these variables to the node's processes.
    passed_names: frozenset[str] = frozenset()
    #: The entries of PYTHONPATH on the driver's node. Another PYTHONPATH replaces these entries on every node.
    replaceable_path: frozenset[str] = frozenset()
    #: The driver's `sys.path`, with absolute paths.
    path: tuple[str, ...] = ()
    #: The entries of `path` that belong to the driver's installation of Python.
    installed_path: frozenset[str] = frozenset()
    #: Whether the node is on the driver's machine, so that the driver's import paths replace those of the node.
    is_local: bool = False

    def import_path(self, own_path: Sequence[str], *, passed_path: Sequence[str] = ()) -> list[str]:
        """Return a rank's `sys.path`, given the `sys.path` with which its process has started.

        The directories that a runtime_env has uploaded come first, and then `passed_path`, a PYTHONPATH that the user
        has passed. The driver's entries follow in the driver's order, except that another machine or another Python
        uses its own installation in place of the driver's.
        """
        uploads = [entry for entry in own_path if is_upload(entry) and entry not in self.path]
        entries = [*uploads, *passed_path]
        site_directories = {entry for entry in self.installed_path if entry.endswith("-packages")}
        has_drivers_python = self.is_local and site_directories.issubset(own_path)
        if has_drivers_python:
            return [*entries, *self.path]

        for entry in self.path:
            if entry in site_directories:
                entries += own_path
            elif entry not in self.installed_path and os.path.exists(entry):
                entries.append(entry)
        return list(dict.fromkeys([*entries, *own_path]))


@dataclass(frozen=True)
class DriverEnvironment:
    """The driver's variables, `sys.path` and working directory at the call of a run.

    Another thread may change these settings for its own run while this run is waiting for Ray.
    """

    variables: dict[str, str]
    path: tuple[str, ...]
    #: The working directory, or "" if the directory has been deleted.
    cwd: str

    @classmethod
    def capture(cls) -> DriverEnvironment:
        try:
            cwd = os.getcwd()
        except FileNotFoundError:
            cwd = ""
        entries = [entry for entry in sys.path if isinstance(entry, str) and (cwd or os.path.isabs(entry))]
        path = tuple(_absolute_entry(entry, cwd=cwd) for entry in entries)
        return cls(variables=dict(os.environ), path=path, cwd=cwd)


def _absolute_entry(entry: str, *, cwd: str) -> str:
    """Return an entry of `sys.path` that means the same in any working directory."""
    # For an editable namespace package, setuptools adds a placeholder, which its import hook compares literally.
    is_placeholder = entry.endswith(".__path_hook__")
    return entry if is_placeholder else os.path.normpath(os.path.join(cwd, entry))


@dataclass(frozen=True)
class DriverVariables:
    """The driver's environment at the call of a run, and the origins of its variables."""

    #: The driver's variables.
    current: Mapping[str, str]
    #: The variables that Ray's workers get on the driver's node.
    node: Mapping[str, str]
    #: The names of the variables that the driver is known to have had earlier.
    earlier_names: Collection[str] = ()
    #: The names of the variables that a runtime_env sets. They are never copied.
    passed_names: Collection[str] = ()
    #: Whether the driver has received its environment from its node, as a Ray job does, and not from the user's shell.
    descends_from_node: bool = False
    #: The nice value of the Ray worker from which the driver descends, or else that of the raylet of the driver's node.
    node_niceness: int = 0

    def inheritance(self, patterns: Sequence[str], *, is_local: bool, has_other_python: bool = False) -> Inheritance:
        """Return the variables that the ranks of a node inherit.

        Args:
            patterns: The option `copy_env`.
            is_local: Whether the node is on the driver's machine.
            has_other_python: Whether a runtime_env gives the ranks another Python, with its own PATH.
        """
        changes: dict[str, str | None] = {}
        defaults = {}
        for name in {*self.current, *self.earlier_names}.difference(self.passed_names):
            value = self.current.get(name)
            if matches(name, NEVER_COPIED) or is_rays_debugger(name, value or ""):
                continue

            if matches(name, MACHINE_VARIABLES):
                is_selected = name in patterns or (is_local and not has_other_python)
            else:
                is_selected = matches(name, patterns)
            if not is_selected:
                continue

            if value is None or value != self.node.get(name):
                changes[name] = value
            elif not self.descends_from_node:
                defaults[name] = value
        return Inheritance(
            changes=changes,
            defaults=defaults,
            passed_names=frozenset(self.passed_names),
            replaceable_path=frozenset(pythonpath_entries(self.node)),
            is_local=is_local,
        )


def pythonpath_entries(environ: Mapping[str, str]) -> list[str]:
    """Return the entries of PYTHONPATH. An empty entry means the working directory, but an empty variable has none."""
    value = environ.get("PYTHONPATH")
    return value.split(os.pathsep) if value else []


def is_upload(path: str) -> bool:
    """Return whether a path lies in Ray's copy of a directory that a runtime_env has uploaded."""
    return any(directory in path for directory in _UPLOAD_DIRECTORIES)
