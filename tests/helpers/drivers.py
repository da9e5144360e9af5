"""Drivers in their own processes: scripts as users write them, which a test observes, interrupts and kills."""

from __future__ import annotations

import os
import signal
import subprocess
import sys
from collections.abc import Sequence
from pathlib import Path
from typing import Any

from tests.helpers.harness import LONGEST, eventually

#: The beginning of every script. The script and its workers exchange files with the test, in the folder `gates`.
PRELUDE = """
import os, signal, subprocess, sys, time
from pathlib import Path
import raylaunch

gates, log_dir, run_id = Path(sys.argv[1]), sys.argv[2], sys.argv[3]

def wait_for(name):
    while not (gates / name).exists():
        time.sleep(0.01)

def say(name, text=""):
    (gates / f"{name}.part").write_text(str(text))
    (gates / f"{name}.part").rename(gates / name)  # whole, or not there
"""


class Driver:
    """A script that runs as a driver on a cluster, which it finds as scripts do: by RAY_ADDRESS."""

    def __init__(
        self,
        cluster: Any,
        folder: Path,
        script: str,
        *,
        name: str = "driver",
        arguments: Sequence[str] = (),
        **environment: str,
    ) -> None:
        self.cluster = cluster
        self.run_id = f"{name}-{os.getpid()}-{folder.name.replace('_', '-')}"[:60]
        self.gates = folder / name
        self.log_dir = folder / "runs"
        self.gates.mkdir()
        path = self.gates / "script.py"
        path.write_text(PRELUDE + script)
        self._said = self.gates / "output.txt"
        with self._said.open("wb") as output:
            self._process = subprocess.Popen(
                [sys.executable, str(path), str(self.gates), str(self.log_dir), self.run_id, *arguments],
                stdin=subprocess.PIPE,
                stdout=output,
                stderr=subprocess.STDOUT,
                env={**os.environ, "RAY_ADDRESS": cluster.address, **environment},
            )

    def said(self) -> str:
        """Return the driver's output so far."""
        return self._said.read_text(errors="replace")

    def wait_for(self, name: str) -> str:
        """Wait until the script or a worker has written this file; return its text."""
        path = self.gates / name

        def there() -> bool:
            assert path.exists() or self._process.poll() is None, f"the driver has ended:\n{self.said()}"
            return path.exists()

        eventually(there, f"{name} of {self.run_id}")
        return path.read_text()

    def signal(self, number: signal.Signals) -> None:
        """Send a signal to the driver only."""
        self._process.send_signal(number)

    def exit_code(self) -> int:
        """Let the script end, and wait for it; return its exit code."""
        self._process.stdin.close()
        return self._process.wait(LONGEST)

    def end(self) -> None:
        """Kill it."""
        self._process.kill()
        self._process.communicate()
