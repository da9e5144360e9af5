"""Checks that a restarted program sets the environment variables as its predecessor did before the early imports.

A restarted rank can't tell when its program reaches an import, because Python finds the module in `sys.modules`. The
rank therefore compares the program's *writes* of each variable that an early import has read with the writes of the
previous generation. The writes that preceded the import must recur with the same values. The writes that followed the
import may have any value, but an additional write may have preceded the import, and so counts as a change.

After a change, the rank waits until the coordinator has ended the generation. The variable is then *unstable* on this
node, which means that a record ends before any import that reads the variable.
"""

from __future__ import annotations

import contextlib
import json
import os
import threading
from collections import Counter, defaultdict
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from raylaunch._internal.core.protocol.agent_socket import ask_agent

#: The request with which a rank asks its agent to emit a `VariableChanged` event.
VARIABLE_CHANGED = "variable_changed"
#: The file in the agent's directory that lists the unstable variables.
_UNSTABLE_FILE = "unstable-variables"
_THREAD_PREFIXES = ("OMP_", "GOMP_", "KMP_", "MKL_", "OPENBLAS_")
#: An extension module reads variables with getenv, which Python can't observe. These are the prefixes of such
#: variables by package, in addition to the package's own name.
_PREFIXES_READ_BY_C_CODE = {
    "torch": (*_THREAD_PREFIXES, "PYTORCH_", "ATEN_", "DNNL_", "ONEDNN_", "GLOG_", "CUDA_", "HIP_", "ROCR_", "HSA_"),
    "numpy": (*_THREAD_PREFIXES, "NPY_"),
    "scipy": _THREAD_PREFIXES,
    "sklearn": _THREAD_PREFIXES,
    "pyarrow": ("ARROW_",),
    "cv2": ("OPENCV_",),
    "tensorflow": ("TF_",),
    "transformer_engine": ("NVTE_",),
}

#: Maps each variable to its assigned values, in order. None means that the program has deleted the variable.
Writes = Mapping[str, list[str | None]]


@dataclass(frozen=True, kw_only=True)
class VariablesSeen:
    """The variables that one import has read, and the program's writes before that import."""

    names: frozenset[str]
    #: The packages whose extension modules the import has loaded.
    compiled_packages: frozenset[str]
    earlier_writes: Writes

    def includes(self, name: str) -> bool:
        return name in self.names or any(
            name.startswith((f"{package.upper()}_", *_PREFIXES_READ_BY_C_CODE.get(package, ())))
            for package in self.compiled_packages
        )


class WriteCheck:
    """Collects the program's writes, and compares them with the previous generation's writes.

    Args:
        directory: The node agent's directory.
        imports: The variables of the early imports, in the order of these imports.
        previous_counts: How often the previous generation has written each variable before its first step.
    """

    def __init__(self, directory: str, *, imports: Sequence[VariablesSeen], previous_counts: Counter[str]) -> None:
        self.writes: Writes = defaultdict(list)
        self._directory = directory
        self._generation = int(os.environ.get("RAYLAUNCH_GENERATION", "0"))
        self._imports = imports
        self._previous_counts = previous_counts

    def add(self, name: str, value: str | None) -> None:
        values = self.writes[name]
        values.append(value)
        required = self._required_writes(name)
        if required is None:
            return
        has_other_value = any(new != old for new, old in zip(values, required, strict=False))
        if has_other_value or len(values) > self._previous_counts[name]:
            self._report_change(name)

    def finish(self) -> None:
        """Check that no write is missing. The program has made its first step, or has ended."""
        for name in self._previous_counts:
            if len(self.writes[name]) < len(self._required_writes(name) or ()):
                self._report_change(name)

    def _required_writes(self, name: str) -> list[str | None] | None:
        """Return the writes before the last early import that has read a variable, or None without such an import."""
        readers = [seen for seen in self._imports if seen.includes(name)]
        return readers[-1].earlier_writes.get(name, []) if readers else None

    def _report_change(self, name: str) -> None:
        with contextlib.suppress(OSError), Path(self._directory, _UNSTABLE_FILE).open("a") as file:
            file.write(f"{name}\n")
        fields = json.dumps({"generation": self._generation, "name": name})
        if ask_agent(self._directory, f"{VARIABLE_CHANGED} {fields}", seconds=None):
            threading.Event().wait()
        os._exit(1)  # Without an agent, this generation is over anyway.


def unstable_variables(directory: str | Path) -> list[str]:
    path = Path(directory, _UNSTABLE_FILE)
    return path.read_text().split() if path.exists() else []


def watch_writes(callback: Callable[[str, str | None], None], *, undo: contextlib.ExitStack) -> None:
    """Call `callback` with the name and the new value whenever a variable changes, until `undo` is closed (ADR 22).

    `os.environ` calls the two functions that are wrapped here. An audit hook would see the same calls, but can't be
    removed, and would slow down the whole training run.
    """

    def wrap(original: Callable[..., None]) -> Callable[..., None]:
        def write(name: Any, *values: Any) -> None:
            original(name, *values)
            value = os.fsencode(values[0]) if values else None
            if value != os.environb.get(os.fsencode(name)):
                callback(os.fsdecode(name), None if value is None else os.fsdecode(value))

        return write

    for function_name in ("putenv", "unsetenv"):
        undo.callback(setattr, os, function_name, getattr(os, function_name))
        setattr(os, function_name, wrap(getattr(os, function_name)))
