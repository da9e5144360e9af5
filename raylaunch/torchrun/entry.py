"""Determines what each rank runs, from a command line or from an entrypoint of the launcher API."""

from __future__ import annotations

import argparse
import os
import sys
from collections.abc import Callable, Mapping, Sequence
from typing import Any

from raylaunch.core.protocol.command import Entry, RankCommand
from raylaunch.errors import ConfigError
from raylaunch.plugins.latest_checkpoint.placeholder import patterns_in

Entrypoint = Callable[..., Any] | str | None

LOCAL_RANK = "${local_rank}"
#: Extensions of the files that the Python interpreter can run.
PYTHON_FILES = (".py", ".pyw", ".pyc", ".pyz", ".zip")


def command_of(chosen: argparse.Namespace, environ: Mapping[str, str], cwd: str) -> RankCommand:
    """Return the command of each rank, by torchrun's rules (torch 2.13, config_from_args).

    Raises `ConfigError`.
    """
    launch_style = hasattr(chosen, "use_env")
    local_rank = launch_style and not chosen.use_env
    program, args = chosen.training_script, tuple(chosen.training_script_args)
    patterns_in(args)  # refuses malformed placeholders
    if chosen.no_python and local_rank:
        raise ConfigError("When using the '--no-python' flag, you must also set the '--use-env' flag.")
    if chosen.no_python and chosen.module and not chosen.run_path:
        raise ConfigError("Don't use both the '--no-python' flag and the '--module' flag at the same time.")
    if chosen.run_path:
        entry = Entry.RUN_PATH
    elif chosen.no_python:
        entry = Entry.PROGRAM
    elif chosen.module:
        entry = Entry.MODULE
    elif launch_style and not _is_python(program, cwd):
        entry, local_rank = Entry.PROGRAM, False
    else:
        entry = Entry.SCRIPT
    if local_rank:
        args = (f"--local-rank={LOCAL_RANK}", *args)
    interpreter = environ.get("PYTHON_EXEC")
    if interpreter and entry in (Entry.SCRIPT, Entry.MODULE):
        module = ("-m",) if entry is Entry.MODULE else ()
        entry, program, args = Entry.PROGRAM, interpreter, ("-u", *module, program, *args)
    if "\0" in program or not program:
        raise ConfigError(f"{program!r} is not the name of a program")
    return RankCommand(
        entry,
        program,
        args,
        cwd=cwd,
        fresh_interpreter=chosen.no_preload,
        role=chosen.role,
        master_port=_master_port(chosen),
        numa_binding=chosen.numa_binding or "",
    )


def _master_port(chosen: argparse.Namespace) -> int:
    """Return the --master-port; 0 where torchrun (2.13) ignores the option. Raises `ConfigError`."""
    port = chosen.master_port or 0
    if not 0 <= port < 1 << 16:
        raise ConfigError(f"--master-port={port}: must be a port, from 1 to 65535")
    return port if chosen.rdzv_backend == "static" and not chosen.rdzv_endpoint and not chosen.standalone else 0


def _is_python(path: str, cwd: str) -> bool:
    """Return whether Python can run this path, judged by its name. A folder may have a __main__.py."""
    return path.endswith(PYTHON_FILES) or os.path.isdir(os.path.join(cwd, path))


def command_for(entrypoint: Entrypoint, args: Sequence[Any]) -> RankCommand:
    """Return the command of each rank for an entrypoint of the launcher API. Raises `ConfigError`."""
    if callable(entrypoint):
        return RankCommand(Entry.FUNCTION, getattr(entrypoint, "__qualname__", type(entrypoint).__qualname__))
    if not isinstance(entrypoint, str) or not entrypoint:
        raise ConfigError(f"entrypoint={entrypoint!r}: must be a function, or the name of a program")
    texts = tuple(str(arg) for arg in args)
    patterns_in(texts)  # refuses malformed placeholders
    if entrypoint != sys.executable:
        return RankCommand(Entry.PROGRAM, entrypoint, texts)
    # The program is this Python interpreter: name the script itself, so that ranks can be forked with torch imported.
    script = texts[1:] if texts[:1] == ("-u",) else texts
    if script[:1] == ("-m",) and len(script) > 1:
        return RankCommand(Entry.MODULE, script[1], script[2:])
    if script and not script[0].startswith("-"):
        return RankCommand(Entry.SCRIPT, script[0], script[1:])
    return RankCommand(Entry.PROGRAM, entrypoint, texts)
