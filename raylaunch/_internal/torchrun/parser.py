"""Builds the argparse parser of `raylaunch run` from the tables in `options.py`.

A command line that works with the installed torchrun should have the same meaning here. That includes abbreviated
options, such as --nproc for --nproc-per-node, which raylaunch's additional options must not make ambiguous. If the
installed torchrun has an option that raylaunch doesn't know, using that option produces an error that says so.
"""

from __future__ import annotations

import argparse
import os
from collections.abc import Sequence
from dataclasses import replace
from importlib import metadata
from typing import Any, NamedTuple

from raylaunch._internal.torchrun.options import (
    GROUPS,
    MEETING,
    OPTIONS,
    PROGRAM,
    RAY,
    USE_ENV,
    Option,
    names_in_torchrun,
)
from raylaunch._version import __version__

_SHORT_HELP = """\
usage: {prog} [options] PROGRAM [arguments ...]

Run a training script as torchrun does, and restart it quickly after a failure:

  {prog} --nproc-per-node=8 --max-restarts=3 train.py --epochs=10

common options:
  --nproc-per-node N|gpu     number of workers on each node
  --max-restarts N           maximum number of restarts (default: 0)
  --nnodes N|MIN:MAX         number of nodes, or a range for an elastic run
  --rdzv-endpoint HOST:PORT  where the nodes meet, without Slurm or a cluster
  --standalone               use only this machine, or one node in a Ray job
  --resume-trainer           save and resume Transformers' Trainer automatically
  --log-dir DIR              directory for the journal and the log files
  -m, --module               run the program as a module, like python -m
  --help-all                 show all options, and the exit codes

To resume from the script's own newest checkpoint, pass it an argument such as
'--resume={{latest:out/checkpoint-*}}'. For a tool that calls torchrun itself,
such as `accelerate launch`, use `raylaunch wrap`.
"""


class _Setting(NamedTuple):
    """One occurrence of an option, on the command line or in the environment."""

    #: The option as the user has written it, such as `--nnodes=2`, `PET_NNODES=2` or `--standalone`.
    typed: str
    #: The value. For an option that takes none, this is "1" or "0", as in the option's variable.
    text: str


class _CollectSetting(argparse.Action):
    def __call__(self, _parser: argparse.ArgumentParser, namespace: Any, text: Any, name: str | None = None) -> None:
        setattr(namespace, self.dest, [*getattr(namespace, self.dest), _Setting(f"{name}={text}", text)])


def _add_option(group: Any, option: Option) -> argparse.Action:
    """Let argparse collect an option's settings, which `_resolve_options` then converts."""
    details: dict[str, Any]
    if option.parse is None:
        details = {"action": "store_const", "const": [_Setting(option.name, str(int(option.const)))]}
    else:
        details = {"action": _CollectSetting, "choices": option.choices, "metavar": option.metavar}
    action: argparse.Action = group.add_argument(
        *option.all_names, dest=option.dest, default=[], help=option.help.replace("%", "%%"), **details
    )
    return action


def _resolve_options(parser: argparse.ArgumentParser, args: argparse.Namespace, options: Sequence[Option]) -> None:
    """Replace each option's settings in `args` by its value, and record the user's words in `args.typed`."""
    args.typed = {}
    for option in options:
        if option.stored_as:  # The flag shares its attribute with another option.
            continue
        settings = getattr(args, option.dest)
        # torchrun doesn't convert the variable of a number if the command line overrides it.
        ignores_variable = not option.in_environment or (settings and option.parse in (int, float))
        if option.variable in os.environ and not ignores_variable:
            text = os.environ[option.variable]
            settings = [_Setting(f"{option.variable}={text}", text), *settings]

        values = [_convert(parser, option, setting) for setting in settings]
        words = [setting.typed for setting in settings]
        if option.repeatable:
            setattr(args, option.dest, [item for value in values for item in value])
            args.typed[option.dest] = " ".join(words)
        else:
            setattr(args, option.dest, values[-1] if values else option.default)
            args.typed[option.dest] = words[-1] if words else f"{option.name}={option.default}"


def _convert(parser: argparse.ArgumentParser, option: Option, setting: _Setting) -> Any:
    choices = ("0", "1") if option.parse is None else option.choices
    if choices and setting.text not in choices:
        parser.error(f"{setting.typed}: must be one of {', '.join(choices)}")
    try:
        return setting.text == "1" if option.parse is None else option.parse(setting.text)
    except ValueError:
        parser.error(f"{setting.typed}: must be {'a whole number' if option.parse is int else 'a number'}")


class _PrintShortHelp(argparse.Action):
    def __call__(self, parser: argparse.ArgumentParser, *_args: Any, **_kwargs: Any) -> None:
        print(_SHORT_HELP.format(prog=parser.prog), end="")  # noqa: T201 - the command's output
        parser.exit()


class _UnsupportedOption(argparse.Action):
    """Rejects an option that the installed torchrun has, but raylaunch doesn't support."""

    def __call__(self, parser: argparse.ArgumentParser, _namespace: Any, _value: Any, name: str | None = None) -> None:
        parser.error(_unsupported_message(str(name)))


class _PrintCompletion(argparse.Action):
    """Prints a shell completion script and exits. As in torchrun, this needs the optional package shtab."""

    def __call__(self, parser: argparse.ArgumentParser, _namespace: Any, shell: Any, name: str | None = None) -> None:
        try:
            import shtab
        except ImportError:
            parser.error(f"{name} needs the package shtab: pip install shtab")
        if shell not in shtab.SUPPORTED_SHELLS:
            parser.error(f"{name}={shell}: must be one of {', '.join(shtab.SUPPORTED_SHELLS)}")
        root_parser = argparse.ArgumentParser(prog="raylaunch")
        root_parser.add_subparsers().add_parser("run", parents=[parser], add_help=False, help="run a program")
        print(shtab.complete(root_parser, shell))  # noqa: T201 - the command's output
        parser.exit()


class _RunParser(argparse.ArgumentParser):
    """An argparse parser that resolves abbreviated options as torchrun does."""

    def __init__(self, *, use_env: bool, prog: str) -> None:
        super().__init__(
            prog=prog,
            add_help=False,
            usage="%(prog)s [options] PROGRAM [arguments ...]",
            description="Run a program on every rank of a process group in a Ray cluster. The options of torchrun are"
            " accepted, and the environment variable PET_<OPTION> sets the default of an option. To resume after a"
            " failure, pass the program an argument such as '--resume={latest:out/checkpoint-*}'. Each time the program"
            " starts, {latest:GLOB} is replaced by the newest matching path. If no path matches, the argument is"
            " dropped.",
            epilog="The exit code is 0 if every rank succeeded. If a rank caused the run to fail, it is the exit code"
            " of that rank, or 128+N if signal N killed the rank. It is 2 for invalid options, and 1 for other"
            " failures, such as a lost node. If the launcher receives"
            " SIGINT (Ctrl-C), SIGTERM or SIGHUP, it exits with 130, 143 or 129, respectively. After"
            " state.pause(), it exits with 75.",
        )
        self.add_argument(
            "-h", "--help", action=_PrintShortHelp, nargs=0, default=argparse.SUPPRESS, help="show the common options"
        )
        full_help = self.add_argument("--help-all", action="help", help="show all options")
        #: The options that the installed torchrun lacks, because they are specific to Ray or come from a newer torch.
        self._extra_actions = {full_help}
        torchrun_names = names_in_torchrun()
        for title, options in GROUPS.items():
            group = self.add_argument_group(title)
            for option in options:
                action = _add_option(group, option)
                is_missing_from_torchrun = bool(torchrun_names) and option.name not in torchrun_names
                if options is RAY or is_missing_from_torchrun:
                    self._extra_actions.add(action)
            if use_env and options is PROGRAM:
                _add_option(group, USE_ENV)

        completion = self.add_argument(
            "--print-completion",
            "--print_completion",
            action=_PrintCompletion,
            metavar="SHELL",
            help="print a completion script for bash, zsh or tcsh (requires the shtab package)",
        )
        self._extra_actions.add(completion)

        unsupported_names = torchrun_names - self._option_string_actions.keys()
        self._reject_options(unsupported_names)
        self.add_argument(
            "training_script", metavar="PROGRAM", help="a Python script, unless --module or --no-python is given"
        )

    def _reject_options(self, names: frozenset[str]) -> None:
        """Report a usage error if any of these options is used, on the command line or through its PET_* variable."""
        if names:
            self.add_argument(
                *names, action=_UnsupportedOption, nargs="?", dest=argparse.SUPPRESS, help=argparse.SUPPRESS
            )
        for name in names:
            variable = "PET_" + name.strip("-").replace("-", "_").upper()
            if variable in os.environ:
                self.error(_unsupported_message(variable))

    def _get_option_tuples(self, option_string: str) -> list[Any]:
        """Return the options that an abbreviation could stand for. This overrides a private method of argparse.

        Each match is a tuple whose first item is the option's action. The options of the installed torchrun take
        precedence over the extra options.
        """
        matches: list[Any] = super()._get_option_tuples(option_string)
        torchrun_matches = [match for match in matches if match[0] not in self._extra_actions]
        if torchrun_matches:
            matches = torchrun_matches

        # Two spellings of one option, such as --log-dir and --log_dir, don't make an abbreviation ambiguous.
        actions = {match[0] for match in matches}
        return matches[:1] if len(actions) == 1 else matches

    def count_launcher_args(self, arguments: Sequence[str]) -> int:
        """Return the number of arguments up to and including the name of the program.

        Only these arguments may be passed to argparse. In Python 3.11, argparse would also look for abbreviations among
        the program's own arguments, and would reject any that are ambiguous.
        """
        index = 0
        while index < len(arguments):
            argument = arguments[index]
            if argument == "--":
                index += 1
                break
            if argument == "-" or not argument.startswith("-"):
                break
            index += 2 if self._consumes_next_argument(argument) else 1
        return min(index + 1, len(arguments))

    def _consumes_next_argument(self, argument: str) -> bool:
        """Return whether an argument is an option whose value is the next argument."""
        if argument.startswith("--"):
            if "=" in argument:
                return False
            action = self._option_string_actions.get(argument)
            if action is None:
                matches = self._get_option_tuples(argument)
                action = matches[0][0] if len(matches) == 1 else None
            return action is not None and action.nargs != 0

        # Short options can be combined (-mr 3), and a value can follow its letter directly (-r3).
        letters = argument[1:]
        for index, letter in enumerate(letters):
            action = self._option_string_actions.get(f"-{letter}")
            if action is None:
                return False
            if action.nargs != 0:
                return index == len(letters) - 1
        return False


def _unsupported_message(name: str) -> str:
    torch_version = metadata.version("torch")
    return (
        f"{name}: torchrun of torch {torch_version} has this option, but raylaunch {__version__} doesn't:"
        " remove it, or use torchrun"
    )


def parse(arguments: Sequence[str], *, prog: str = "raylaunch run", launch_style: bool = False) -> argparse.Namespace:
    """Parse a command line into a namespace whose attributes have the same names as in torchrun.

    The additional attribute `typed` maps these names to the user's words, for messages.

    Args:
        arguments: The arguments that follow `raylaunch run`.
        prog: The name of the launcher, for usage and error messages.
        launch_style: Whether to accept --use-env, as `torch.distributed.launch` does.

    Raises:
        SystemExit: The command line is malformed (code 2), or --help was given (code 0).
    """
    parser = _RunParser(use_env=launch_style, prog=prog)
    launcher_arg_count = parser.count_launcher_args(arguments)
    launcher_args = arguments[:launcher_arg_count]
    script_args = arguments[launcher_arg_count:]

    # torchrun drops one `--` separator, either before or directly after the program. argparse handles the first case.
    if script_args[:1] == ["--"] and "--" not in launcher_args:
        script_args = script_args[1:]

    args = parser.parse_args(launcher_args)
    _resolve_options(parser, args, (*OPTIONS, USE_ENV) if launch_style else OPTIONS)
    args.training_script_args = list(script_args)
    return args


#: The options of `raylaunch run` that `raylaunch cluster` has too, besides `MEETING`, with their help texts there.
_CLUSTER_OPTIONS = {
    "--nnodes": "the program starts when MIN nodes have joined (default: all nodes under srun, and otherwise at once)",
    "--master-port": "port of the endpoint, if --master-addr is given",
    "--rdzv-id": "id of the job. A launcher with another id is refused",
    "--rdzv-conf": "join_timeout=SECONDS limits the wait for other launchers. is_host=1 makes this launcher the head",
    "--rdzv-backend": "c10d, static and ray are accepted",
    "--shutdown-timeout": "seconds for which a node stays after SIGTERM, so that its ranks can exit (default:"
    " TORCH_ELASTIC_SHUTDOWN_TIMEOUT, or 30)",
    "--save-timeout": "seconds for which a node stays after SIGTERM while State or between_steps saves (default: 600)."
    " This also replaces the default of the program's timeouts.save",
    "--unreachable-timeout": "the program's timeouts.unreachable, if that is above 300. The cluster then waits as long",
}


def parse_cluster_command(arguments: Sequence[str]) -> argparse.Namespace:
    """Parse the arguments that follow `raylaunch cluster`. The attribute `program` is the command to run."""
    parser = argparse.ArgumentParser(
        prog="raylaunch cluster",
        usage="%(prog)s [options] -- PROGRAM [arguments ...]",
        description="Form a Ray cluster for one job, and run a program once, on the cluster's head. Start this command"
        " once on each node, with srun or with the same --rdzv-endpoint. The environment variable PET_<OPTION> sets"
        " the default of an option.",
        epilog="Every launcher exits with the program's exit code, or with 128+N after signal N. If the cluster can't"
        " be formed, the exit code is 1, or 2 for invalid options.",
    )
    shared_options = [
        replace(option, help=_CLUSTER_OPTIONS[option.name]) for option in OPTIONS if option.name in _CLUSTER_OPTIONS
    ]
    options = (*MEETING, *shared_options)
    for option in options:
        _add_option(parser, option)
    parser.add_argument("program", metavar="PROGRAM", nargs=argparse.REMAINDER, help="for example: python train.py")

    args = parser.parse_args(arguments)
    _resolve_options(parser, args, options)
    if args.program[:1] == ["--"]:
        del args.program[0]
    if not args.program:
        parser.error("name the program to run, as in `raylaunch cluster -- python train.py`")
    return args


def wrap_parser() -> argparse.ArgumentParser:
    """Return the parser of `raylaunch wrap`, which knows only --help. `parse` handles the other options."""
    return argparse.ArgumentParser(
        prog="raylaunch wrap",
        usage="%(prog)s [options] -- COMMAND [arguments ...]",
        description="Run a tool or a shell script, with `raylaunch run` in torchrun's place. The options are those of"
        " `raylaunch run`, and override the options that the command gives to torchrun.",
        epilog="Example: raylaunch wrap --max-restarts=3 -- accelerate launch --config_file fsdp2.yaml train.py",
        allow_abbrev=False,
    )
