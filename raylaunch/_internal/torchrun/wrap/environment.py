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

from raylaunch._internal.torchrun.entry import LAUNCHERS

#: This variable names the directory. The variable also marks the command's processes, even after their parent's death.
DIRECTORY_VARIABLE = "RAYLAUNCH_WRAP_DIRECTORY"
OPTIONS_VARIABLE = "RAYLAUNCH_WRAP_OPTIONS"
_STARTUP_DIRECTORY = str(Path(__file__).with_name("startup"))
_BASH_ENV = f"{_STARTUP_DIRECTORY}/bash_env.sh"
#: Many shell scripts overwrite PYTHONPATH, so a shim for each known launcher adds the hook again. The shim then removes
#: its own directory from the caller's current PATH, and so finds the launcher that the caller would find without wrap.
_SHIM = f"""\
#!/bin/sh
export PYTHONPATH={shlex.quote(_STARTUP_DIRECTORY)}"${{PYTHONPATH:+:$PYTHONPATH}}"
PATH=$(
    set -f
    IFS=:
    entries=$PATH:
    for entry in $entries; do
        [ "$entry" -ef "${{0%/*}}" ] || printf %s: "$entry"
    done
)
PATH=${{PATH%:}}
exec "${{0##*/}}" "$@"
"""


def prepare_environment(directory: Path, options: Sequence[str]) -> dict[str, str]:
    """Return the environment of the wrapped command."""
    for launcher in filter(shutil.which, LAUNCHERS):
        shim = directory / launcher
        shim.write_text(_SHIM)
        shim.chmod(0o700)
    user_bash_env = os.environ.get("BASH_ENV", "")
    return {
        **os.environ,
        "PATH": os.pathsep.join([str(directory), *os.get_exec_path()]),
        "PYTHONPATH": os.pathsep.join(filter(None, [_STARTUP_DIRECTORY, os.environ.get("PYTHONPATH")])),
        "BASH_ENV": _BASH_ENV,
        "RAYLAUNCH_WRAP_BASH_ENV": "" if user_bash_env == _BASH_ENV else user_bash_env,  # wrap may be wrapped too.
        DIRECTORY_VARIABLE: str(directory),
        OPTIONS_VARIABLE: shlex.join(options),
    }


def register_run() -> int | None:
    """Undo `prepare_environment`, and return the descriptor of this run's record, or None if nobody would read it."""
    directory = os.environ.pop(DIRECTORY_VARIABLE, None)
    if directory is None:
        return None
    os.environ.pop(OPTIONS_VARIABLE, None)
    user_bash_env = os.environ.pop("RAYLAUNCH_WRAP_BASH_ENV", "")
    if os.environ.get("BASH_ENV") == _BASH_ENV:
        os.environ["BASH_ENV"] = user_bash_env
    for name in os.environ.keys() & {"PATH", "PYTHONPATH", "BASH_ENV"}:
        paths = [path for path in os.environ.pop(name).split(os.pathsep) if path not in (directory, _STARTUP_DIRECTORY)]
        if value := os.pathsep.join(paths):
            os.environ[name] = value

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
