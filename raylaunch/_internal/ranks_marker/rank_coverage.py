"""Measures the coverage of a test's ranks, and adds their lines to the measurement of pytest's process."""

from __future__ import annotations

import contextlib
import os
import sys
import warnings
from pathlib import Path
from typing import Any

#: The options of coverage's section `run` that determine what is measured.
_OPTIONS = ("branch", "source", "source_pkgs", "source_dirs", "include", "omit", "relative_files")


class RankCoverage:
    """pytest's process creates this object and calls `merge`. Each rank calls `start` and `save` on its copy.

    All methods do nothing unless pytest's process measures coverage.

    Args:
        directory: The directory in which the ranks leave their data.
        start_directory: The directory in which pytest was started. Coverage's options are relative to this directory.
    """

    def __init__(self, directory: Path, *, start_directory: Path) -> None:
        self._directory = directory
        self._start_directory = start_directory
        self._measurement: Any = None
        self._options: dict[str, Any] = {}
        if (current := _current_measurement()) is not None:
            self._options["run:disable_warnings"] = ["no-data-collected", "module-not-imported", "module-not-measured"]
            for name in _OPTIONS:
                with contextlib.suppress(sys.modules["coverage"].CoverageException):  # Old releases lack some options.
                    self._options[f"run:{name}"] = current.get_option(f"run:{name}")

    def start(self) -> None:
        if not self._options:
            return
        import coverage

        self._measurement = coverage.Coverage(self._directory / "coverage", data_suffix=True, config_file=False)
        for name, value in self._options.items():
            self._measurement.set_option(name, value)
        working_directory = os.getcwd()
        os.chdir(self._start_directory)
        self._measurement.start()
        os.chdir(working_directory)

    def save(self) -> None:
        if self._measurement is not None:
            self._measurement.stop()
            self._measurement.save()

    def merge(self) -> None:
        for file in self._directory.glob("coverage.*"):
            data = sys.modules["coverage"].CoverageData(str(file))
            data.read()
            with warnings.catch_warnings():
                warnings.simplefilter("ignore")  # Coverage warns if this process hasn't executed any measured line yet.
                own_data = _current_measurement().get_data()
            # `update` doesn't change the hash by which coverage 7.16 finds duplicate files, so the ranks' lines would
            # be dropped if two workers of pytest-xdist have executed the same lines themselves.
            if data.has_arcs():
                own_data.add_arcs({path: data.arcs(path) for path in data.measured_files()})
            elif data.measured_files():
                own_data.add_lines({path: data.lines(path) for path in data.measured_files()})


def _current_measurement() -> Any:
    return sys.modules["coverage"].Coverage.current() if "coverage" in sys.modules else None
