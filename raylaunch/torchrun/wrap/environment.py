"""The variables and the temporary directory that connect `raylaunch wrap` with the runs that its command starts.

Each run has a *record* in that directory: a file that is locked while the run lives, and then contains the exit code.
"""

from __future__ import annotations

import fcntl
import os
import shlex
import shutil
import time
from collections.abc import Sequence
from pathlib import Path

from raylaunch.torchrun.entry import LAUNCHERS

#: This variable names the directory. The variable also marks the command's processes, even after their parent's death.
DIRECTORY_VARIABLE = "RAYLAUNCH_WRAP_DIRECTORY"
OPTIONS_VARIABLE = "RAYLAUNCH_WRAP_OPTIONS"
_STARTUP_DIRECTORY = str(Path(__file__).with_name("startup"))


def prepare_environment(directory: Path, options: Sequence[str]) -> dict[str, str]:
    """Return the environment of the wrapped command."""
    # Many shell scripts overwrite PYTHONPATH, so a shim for each known launcher adds the hook again.
    for launcher in filter(None, map(shutil.which, LAUNCHERS)):
        shim = directory / os.path.basename(launcher)
        shim.write_text(
            "#!/bin/sh\n"
            f'export PYTHONPATH={shlex.quote(_STARTUP_DIRECTORY)}"${{PYTHONPATH:+:$PYTHONPATH}}"\n'
            f'exec {shlex.quote(os.path.abspath(launcher))} "$@"\n'
        )
        shim.chmod(0o700)
    return {
        **os.environ,
        "PATH": os.pathsep.join([str(directory), *os.get_exec_path()]),
        "PYTHONPATH": os.pathsep.join(filter(None, [_STARTUP_DIRECTORY, os.environ.get("PYTHONPATH")])),
        DIRECTORY_VARIABLE: str(directory),
        OPTIONS_VARIABLE: shlex.join(options),
    }


def register_run() -> int | None:
    """Undo `prepare_environment`, and return the descriptor of this run's record, or None if nobody would read it."""
    directory = os.environ.pop(DIRECTORY_VARIABLE, None)
    if directory is None:
        return None
    os.environ.pop(OPTIONS_VARIABLE, None)
    for name in os.environ.keys() & {"PATH", "PYTHONPATH"}:
        paths = [path for path in os.environ.pop(name).split(os.pathsep) if path not in (directory, _STARTUP_DIRECTORY)]
        if paths:
            os.environ[name] = os.pathsep.join(paths)

    if not os.path.isdir(directory):  # The command has started this run on another node, for example with srun.
        return None
    record = os.open(f"{directory}/{time.monotonic_ns():020}.run", os.O_WRONLY | os.O_CREAT, mode=0o600)
    fcntl.lockf(record, fcntl.LOCK_EX)
    return record


def run_records(directory: Path) -> list[Path]:
    """Return the records in the order in which the runs have started."""
    return sorted(directory.glob("*.run"))


def is_running(record: Path) -> bool:
    with record.open() as file:
        try:
            fcntl.lockf(file, fcntl.LOCK_SH | fcntl.LOCK_NB)
        except (BlockingIOError, PermissionError):
            return True
    return False
