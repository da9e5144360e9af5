"""Runs a command as on a workstation with simulated GPUs, which every process sees, including pytest and the driver.

For example, `.venv-cuda/bin/python -m tests.cuda.workstation 2 .venv-cuda/bin/raylaunch doctor` checks two GPUs.
"""

from __future__ import annotations

import os
import subprocess
import sys
import tempfile
from pathlib import Path

from tests.cuda.simulated_gpus import build, missing_tool, workstation_environment


def main() -> None:
    gpu_count, *command = sys.argv[1:]
    if problem := missing_tool():
        sys.exit(problem)
    with tempfile.TemporaryDirectory() as folder:
        build(Path(folder))
        variables = workstation_environment(Path(folder), int(gpu_count))
        sys.exit(subprocess.call(command, env={**os.environ, **variables}))


if __name__ == "__main__":
    main()
