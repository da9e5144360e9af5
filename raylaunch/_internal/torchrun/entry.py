"""Builds the `RankCommand`, which specifies the script, module, executable or function that each rank runs.

`plan.py` builds it from a parsed command line, and `_launcher_api.py` builds it from an entrypoint.
"""

from __future__ import annotations

import argparse
import os
import re
import reprlib
import shlex
import shutil
import sys
from collections.abc import Callable, Mapping, Sequence
from dataclasses import replace
from typing import Any

from raylaunch._internal.core.driver.discovery import ray_job_id
from raylaunch._internal.core.protocol.rank_command import Entry, RankCommand
from raylaunch._internal.core.system.paths import working_directory
from raylaunch._internal.failures.errors import ConfigError
from raylaunch._internal.job_cluster.identity import LaunchIdentity
from raylaunch._internal.torchrun.options import DefaultText
from raylaunch._internal.workers.forks.latest_placeholder import parse_placeholders
from raylaunch._user_paths import local_path

Entrypoint = Callable[..., Any] | str | None

#: In the arguments of a script, this text is replaced by the local rank.
LOCAL_RANK_PLACEHOLDER = "${local_rank}"
#: Extensions of the files that the Python interpreter can run.
PYTHON_EXTENSIONS = (".py", ".pyw", ".pyc", ".pyz", ".zip")
#: The executables that start their ranks through torchrun.
LAUNCHERS = ("torchrun", "accelerate", "trl", "llamafactory-cli", "axolotl", "tune", "fabric")
#: The beginnings of the commands that start their own ranks.
_LAUNCH_COMMAND = re.compile(
    r"(torchrun|accelerate[ -]launch|fabric run|trl (sft|dpo|grpo|kto|reward|rloo)"
    r"|llamafactory-cli train|axolotl train|tune run"
    r"|python[\d.]* (-u )?-m (torch\.distributed\.(run|launch)|accelerate\.commands\.launch))( |$)"
)


def command_from_args(args: argparse.Namespace, environ: Mapping[str, str], cwd: str) -> RankCommand:
    """Return the `RankCommand` for a parsed command line, following `config_from_args` in torch 2.13.

    Raises:
        ConfigError: The options contradict each other, or the program or an argument is invalid.
    """
    # `python -m raylaunch.launch` imitates `torch.distributed.launch`, which is called "launch style" here. Unlike
    # `raylaunch run`, it has the --use-env option, so the presence of that attribute identifies the style.
    launch_style = hasattr(args, "use_env")
    pass_local_rank = launch_style and not args.use_env
    program = local_path(args.training_script)
    script_args = tuple(args.training_script_args)

    parse_placeholders(script_args)  # This raises ConfigError for a malformed {latest:GLOB} placeholder.
    if args.no_python and pass_local_rank:
        raise ConfigError(f"When using the '{args.typed['no_python']}' flag, you must also set the '--use-env' flag.")
    if args.no_python and args.module and not args.run_path:
        raise ConfigError(
            f"Don't use both the '{args.typed['no_python']}' flag and the '{args.typed['module']}' flag at the same"
            " time."
        )

    _refuse_other_command(args, environ, cwd)

    if args.run_path:
        entry = Entry.RUN_PATH
    elif args.no_python:
        entry = Entry.PROGRAM
    elif args.module:
        entry = Entry.MODULE
    elif launch_style and not _is_python(program, cwd):
        entry = Entry.PROGRAM
        pass_local_rank = False
    else:
        entry = Entry.SCRIPT
    if pass_local_rank:
        script_args = (f"--local-rank={LOCAL_RANK_PLACEHOLDER}", *script_args)

    interpreter = environ.get("PYTHON_EXEC")
    if interpreter and entry in (Entry.SCRIPT, Entry.MODULE):
        module_flag = ("-m",) if entry is Entry.MODULE else ()
        script_args = ("-u", *module_flag, program, *script_args)
        program = local_path(interpreter)
        entry = Entry.PROGRAM

    if args.resume_trainer and entry is Entry.PROGRAM:
        raise ConfigError(
            f"{args.typed['resume_trainer']} can't reach the Trainer in {program}, which runs as a separate executable."
            " Name a Python script or module, without --no-python and PYTHON_EXEC. Or leave out --resume-trainer, and"
            " call raylaunch.integrations.transformers.train in the program"
        )
    if "\0" in program or not program:
        raise ConfigError(f"{program!r} is not the name of a program")
    return RankCommand(
        entry,
        program,
        script_args,
        cwd=cwd,
        fresh_interpreter=args.no_preload or _measures_coverage(environ),
        client_setup="raylaunch.integrations._resume_trainer:install" if args.resume_trainer else "",
        role=args.role,
        master_addr=_master_addr(args),
        master_port=_master_port(args),
    )


def _measures_coverage(environ: Mapping[str, str]) -> bool:
    # Coverage 7.18 reads these variables only when an interpreter starts, so it would silently omit a fork's lines.
    return bool(environ.get("COVERAGE_PROCESS_START") or environ.get("COVERAGE_PROCESS_CONFIG"))


def _refuse_other_command(args: argparse.Namespace, environ: Mapping[str, str], cwd: str) -> None:
    """Raise `ConfigError` if the program is itself a launcher, or is an installed command instead of a script."""
    program = args.training_script
    interpreter = ["python", "-m"] if args.module else []
    words = [*interpreter, program, *args.training_script_args]
    refuse_deepspeed(words[0])
    launcher = _LAUNCH_COMMAND.match(" ".join([os.path.basename(words[0]), *words[1:]]))
    if launcher:
        raise ConfigError(
            f"`{launcher[1]}` is a launcher, so each rank would start its own training run. Use `raylaunch wrap --"
            f" {shlex.join(words)}`, with options such as --max-restarts directly after raylaunch's subcommand"
        )

    expects_script = not (args.module or args.no_python or hasattr(args, "use_env"))
    may_be_script = _is_python(program, cwd) or os.path.exists(os.path.join(cwd, program))
    if expects_script and not may_be_script and shutil.which(program, path=environ.get("PATH")):
        raise ConfigError(f"{program} is an installed command, not a script. To run it on every rank, add --no-python")


def refuse_deepspeed(program: str) -> None:
    """Raise `ConfigError` for DeepSpeed's launcher, which neither `raylaunch run` nor `raylaunch wrap` can protect."""
    if os.path.basename(program) == "deepspeed":
        raise ConfigError(
            "`deepspeed` is a launcher that starts its ranks without torchrun, so raylaunch can't protect them. Use"
            f" `raylaunch run --nproc-per-node=gpu SCRIPT '--local_rank={LOCAL_RANK_PLACEHOLDER}'`, with options such"
            " as --max-restarts directly after raylaunch's subcommand"
        )


def _master_addr(args: argparse.Namespace) -> str:
    """Return the user's choice for MASTER_ADDR, or "". The order of the options is that of torchrun 2.13."""
    given_address = "" if isinstance(args.master_addr, DefaultText) else args.master_addr
    if args.standalone or args.rdzv_backend != "static":
        address = args.local_addr or given_address
    elif args.rdzv_endpoint:
        address = re.sub(r":\d+$", "", args.rdzv_endpoint.strip())
    else:
        address = given_address or args.local_addr or ""
    return str(address).strip("[]")


def _master_port(args: argparse.Namespace) -> int:
    """Return the value of --master-port, or 0 (any free port) if torchrun 2.13 would ignore the option."""
    port = args.master_port or 0
    if not 0 <= port <= 65535:
        raise ConfigError(f"{args.typed['master_port']}: must be a port, from 1 to 65535")
    is_static_rendezvous = args.rdzv_backend == "static" and not args.rdzv_endpoint and not args.standalone
    return port if is_static_rendezvous else 0


def _is_python(path: str, cwd: str) -> bool:
    """Return whether a path has a Python extension, or is a directory and so may contain a `__main__.py`."""
    return path.endswith(PYTHON_EXTENSIONS) or os.path.isdir(os.path.join(cwd, path))


def command_from_entrypoint(entrypoint: Entrypoint, args: Sequence[Any]) -> RankCommand:
    """Return the `RankCommand` for the entrypoint and the arguments of `elastic_launch`.

    Raises:
        ConfigError: The entrypoint or an argument is invalid.
    """
    if callable(entrypoint):
        name = getattr(entrypoint, "__qualname__", type(entrypoint).__qualname__)
        return RankCommand(Entry.FUNCTION, name)
    if not isinstance(entrypoint, str) or not entrypoint:
        raise ConfigError(f"entrypoint={entrypoint!r}: must be a function, or the name of a program")

    string_args = tuple(str(arg) for arg in args)
    parse_placeholders(string_args)  # This raises ConfigError for a malformed {latest:GLOB} placeholder.
    if entrypoint != sys.executable:
        return RankCommand(Entry.PROGRAM, local_path(entrypoint), string_args)

    # The entrypoint is the current Python interpreter. Extract the script or module from its arguments, so that the
    # ranks can be forked from a process that has already imported torch.
    python_args = string_args[1:] if string_args[:1] == ("-u",) else string_args
    fresh_interpreter = _measures_coverage(os.environ)
    if python_args[:1] == ("-m",) and len(python_args) > 1:
        return RankCommand(Entry.MODULE, python_args[1], python_args[2:], fresh_interpreter=fresh_interpreter)
    if python_args and not python_args[0].startswith("-"):
        return RankCommand(Entry.SCRIPT, python_args[0], python_args[1:], fresh_interpreter=fresh_interpreter)
    return RankCommand(Entry.PROGRAM, local_path(entrypoint), string_args)


def with_identity(command: RankCommand, function_args: Sequence[Any] = ()) -> RankCommand:
    """Add this launcher's `LaunchIdentity` to a command. The arguments of a function aren't part of `command`."""
    args = [_describe_argument(arg) for arg in function_args] if command.entry is Entry.FUNCTION else command.args
    cwd = command.cwd or working_directory() or os.sep  # The working directory may have been deleted.
    identity = LaunchIdentity.of(
        program=command.target, args=args, cwd=cwd, ray_job=ray_job_id(os.environ), role=command.role
    )
    return replace(command, launch_identity=identity.to_json())


def _describe_argument(value: Any) -> str:
    """Return a repr of limited size that is the same in every process: with sorted sets, and without addresses."""
    shortener = reprlib.Repr()
    shortener.maxdict = shortener.maxlist = shortener.maxtuple = shortener.maxset = 200
    shortener.maxstring = shortener.maxother = 10_000
    return re.sub(r" at 0x[0-9a-f]+", "", shortener.repr(value))
