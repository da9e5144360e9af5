"""Runs the scenarios in interleaved rounds, and stores the results after each experiment."""

from __future__ import annotations

import dataclasses
import os
import tempfile
import time
import traceback
from pathlib import Path

from benchmarks import report
from benchmarks.experiment import Failed
from benchmarks.gpu import events
from benchmarks.gpu.figures import figures_of
from benchmarks.gpu.records import Record, store
from benchmarks.gpu.scenarios import SCENARIOS
from benchmarks.gpu.settings import Hardware, Settings
from benchmarks.gpu.trial import launched, output_of
from benchmarks.peers import OURS

INTERRUPTED = "the benchmark was interrupted"
#: How many of a failed experiment's last lines are printed.
TAIL_LINES = 25


def find_hardware() -> tuple[Hardware, str]:
    """Return the kind of the machine, and its description."""
    import torch

    machine = report.describe_machine()
    if not torch.cuda.is_available():
        return "cpu", f"{machine}, and no GPU"
    if "SIMULATED_GPU_FAULTS" in os.environ:  # See tests/cuda.
        return "simulated gpu", f"{machine}, and a simulated GPU"
    return "gpu", f"{machine}, and one {torch.cuda.get_device_name(0)}"


class Measurement:
    """Runs experiments. Their outputs are in a new folder beside the file `results`.

    Args:
        storage: The directory below which each experiment keeps its checkpoints. None is the temporary directory.
    """

    def __init__(self, settings: Settings, *, machine: str, results: Path, storage: Path | None) -> None:
        self._settings = settings
        self._machine = machine
        self._results = results
        self._storage = storage
        results.parent.mkdir(parents=True, exist_ok=True)
        self._outputs = Path(tempfile.mkdtemp(prefix=f"{results.stem}-", dir=results.parent.resolve()))
        print(f"results: {results}\noutputs: {self._outputs}", flush=True)

    def run(self, names: list[str], *, rounds: int, warms_up: bool) -> list[Record]:
        """Run the rounds. After Ctrl-C or SIGTERM, return what has been measured."""
        # Otherwise, only the first launcher would have to read the libraries from the disk.
        if warms_up and self._experiment("script", OURS, number=0).failure == INTERRUPTED:
            return []
        records = []
        for number in range(1, rounds + 1):
            for name in names:
                launchers = list(SCENARIOS[name].programs)
                # The launchers take turns in going first, to cancel effects of the order.
                for launcher in launchers if number % 2 else reversed(launchers):
                    records.append(self._experiment(name, launcher, number=number))
                    store(self._results, records)
                    if records[-1].failure == INTERRUPTED:
                        return records
        return records

    def _experiment(self, name: str, launcher: str, *, number: int) -> Record:
        folder = self._outputs / f"{number}-{name}-{launcher.replace(' ', '-')}"
        settings = dataclasses.replace(self._settings, is_compiled=SCENARIOS[name].is_compiled)
        started_at = time.monotonic()
        failure = self._attempt(name, launcher, settings=settings, folder=str(folder))
        record = Record(
            scenario=name,
            launcher=launcher,
            round=number,
            machine=self._machine,
            settings=settings,
            failure=failure,
            events=events.read(str(folder)),
        )
        summary = ", ".join(f"{figure} {values[-1]:.3g}" for figure, values in figures_of(record).items())
        print(f"{folder.name} ({time.monotonic() - started_at:.0f} s): {summary}", flush=True)
        if failure:
            tail = output_of(str(folder)).splitlines()[-TAIL_LINES:] if folder.exists() else []
            print(f"FAILED: {failure}", *tail, sep="\n    ", flush=True)
        return record

    def _attempt(self, name: str, launcher: str, *, settings: Settings, folder: str) -> str:
        """Return the reason for the experiment's failure, or "" if it has succeeded."""
        scenario = SCENARIOS[name]
        try:
            with (
                tempfile.TemporaryDirectory(dir=self._storage) as storage,
                launched(
                    peer=scenario.peer,
                    launcher=launcher,
                    program=scenario.programs[launcher],
                    settings=dataclasses.replace(settings, storage=os.path.abspath(storage)),
                    folder=folder,
                ) as trial,
            ):
                scenario.control(trial)
        except Failed as failure:
            return str(failure)
        except KeyboardInterrupt:
            return INTERRUPTED
        except Exception as error:  # The other experiments may still succeed.
            traceback.print_exc()
            return repr(error)
        return ""
