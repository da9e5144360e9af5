"""The parser of `raylaunch run`: argparse, as torchrun uses it, with fixes for abbreviated options."""

from __future__ import annotations

import argparse
import os
from collections.abc import Sequence
from importlib import metadata
from typing import Any

from raylaunch.torchrun.options import GROUPS, PROGRAM, RAY, TORCH_OPTIONS, USE_ENV, Option, names_in_torchrun
from raylaunch.version import __version__


class _UnsupportedOption(argparse.Action):
    """An option of the installed torchrun that raylaunch doesn't support, with or without a value."""

    def __call__(self, parser: argparse.ArgumentParser, _namespace: Any, _value: Any, name: str | None = None) -> None:
        """Exit with a usage error."""
        parser.error(_unsupported(str(name)))


class _PrintCompletion(argparse.Action):
    """Prints a shell completion script and exits. As in torchrun, this needs the optional package shtab."""

    def __call__(self, parser: argparse.ArgumentParser, _namespace: Any, shell: Any, name: str | None = None) -> None:
        """Print the script for `shell`."""
        try:
            import shtab
        except ImportError:
            parser.error(f"{name} needs the package shtab: pip install shtab")
        if shell not in shtab.SUPPORTED_SHELLS:
            parser.error(f"{name}={shell}: must be one of {', '.join(shtab.SUPPORTED_SHELLS)}")
        command = argparse.ArgumentParser(prog="raylaunch")
        command.add_subparsers().add_parser("run", parents=[parser], add_help=False, help="run a program")
        print(shtab.complete(command, shell))  # noqa: T201 - the command's output
        parser.exit()


class _Parser(argparse.ArgumentParser):
    """An argparse parser that resolves abbreviated options as torchrun does."""

    def __init__(self, *, use_env: bool, prog: str) -> None:
        super().__init__(
            prog=prog,
            usage="%(prog)s [options] PROGRAM [arguments ...]",
            description="Runs a program as the ranks of one process group on a Ray cluster. Accepts torchrun's"
            " options. The environment variable PET_<OPTION> sets an option's default. To resume after a failure,"
            " give the program an argument such as '--resume={latest:out/checkpoint-*}': at each start, {latest:GLOB}"
            " is replaced by the newest match. If nothing matches, the argument is dropped.",
            epilog="Exit codes: 0: every rank exited with 0. N: the root cause exited with N. 128 + N: signal N ended"
            " the root cause. 94: the run makes no progress, so don't start it again. 1: another failure, such as a"
            " lost node. 2: the options can't work. 130, 143 or 129: the launcher got Ctrl-C, SIGTERM or SIGHUP.",
        )
        #: The options that the installed torchrun lacks: Ray's, and those of newer releases.
        self._additions: set[argparse.Action] = set()
        names = names_in_torchrun()
        for title, options in GROUPS.items():
            group = self.add_argument_group(title)
            for option in (*options, USE_ENV) if use_env and options is PROGRAM else options:
                action = self._add(group, option)
                if options is RAY or (names and option in TORCH_OPTIONS and option.name not in names):
                    self._additions.add(action)
        completion = self.add_argument(
            "--print-completion",
            "--print_completion",
            action=_PrintCompletion,
            metavar="SHELL",
            help="print a script that completes the options of `raylaunch run` in bash, zsh or tcsh; needs shtab",
        )
        self._additions.add(completion)
        self._reject(names - self._option_string_actions.keys())
        self.add_argument(
            "training_script", metavar="PROGRAM", help="a Python script, unless --module or --no-python is given"
        )

    def _add(self, group: Any, option: Option) -> argparse.Action:
        default = os.environ.get(option.variable, option.default) if option.in_environment else option.default
        if option.parse is None:
            if isinstance(default, str):
                if default not in ("0", "1"):
                    self.error(f"{option.variable}={default!r}: must be 0 or 1")
                default = default == "1"
            if option.stored_as:  # the default of the other option applies
                default = argparse.SUPPRESS
            flag: argparse.Action = group.add_argument(
                *option.all_names,
                action="store_const",
                const=option.const,
                dest=option.dest,
                default=default,
                help=option.help,
            )
            return flag
        if option.choices is not None and isinstance(default, str) and default not in option.choices:
            self.error(f"{option.variable}={default!r}: must be one of {', '.join(option.choices)}")
        if option.repeatable and isinstance(default, str):
            default = option.parse(default)
        valued: argparse.Action = group.add_argument(
            *option.all_names,
            action="extend" if option.repeatable else "store",
            type=(lambda text: text) if option.parse is str else option.parse,  # `str` would convert a DefaultText
            default=default,
            choices=option.choices,
            metavar=option.metavar,
            help=option.help.replace("%", "%%"),
        )
        return valued

    def _reject(self, names: frozenset[str]) -> None:
        """Make these options, and their environment variables, usage errors."""
        if names:
            self.add_argument(
                *names, action=_UnsupportedOption, nargs="?", dest=argparse.SUPPRESS, help=argparse.SUPPRESS
            )
        for variable in (f"PET_{name.strip('-').replace('-', '_').upper()}" for name in names):
            if variable in os.environ:
                self.error(_unsupported(variable))

    def _get_option_tuples(self, option_string: str) -> list[Any]:
        """Return the candidates for an abbreviation. The installed torchrun's options win; aliases count once."""
        found: list[Any] = super()._get_option_tuples(option_string)
        found = [one for one in found if one[0] not in self._additions] or found
        return found[:1] if len({one[0] for one in found}) == 1 else found

    def count_launcher_args(self, arguments: Sequence[str]) -> int:
        """Return how many of the arguments belong to the launcher: all up to and including the program.

        argparse (Python 3.11) would also look for abbreviations among the program's arguments, and reject ambiguous
        ones.
        """
        at = 0
        while at < len(arguments) and arguments[at].startswith("-") and arguments[at] not in ("-", "--"):
            at += 1 if self._is_complete(arguments[at]) else 2
        if at < len(arguments) and arguments[at] == "--":
            at += 1
        return min(at + 1, len(arguments))

    def _is_complete(self, argument: str) -> bool:
        """Return whether this argument is complete: a flag, or an option with its value."""
        if argument.startswith("--"):
            name, equals, _ = argument.partition("=")
            action = self._option_string_actions.get(name)
            if action is None:
                found = self._get_option_tuples(argument)
                action = found[0][0] if len(found) == 1 else None
            return bool(equals) or action is None or action.nargs == 0
        for position, letter in enumerate(argument[1:], 2):  # -m, -r3, -mr 3
            action = self._option_string_actions.get(f"-{letter}")
            if action is None or action.nargs != 0:
                return action is None or position < len(argument)
        return True


def _unsupported(name: str) -> str:
    torch = metadata.version("torch")
    return (
        f"{name}: torchrun of torch {torch} has this option, but raylaunch {__version__} doesn't:"
        " remove it, or use torchrun"
    )


def parse(arguments: Sequence[str], *, prog: str = "raylaunch run", launch_style: bool = False) -> argparse.Namespace:
    """Parse a command line. The options have torch's names.

    Args:
        arguments: the command line, without the command.
        prog: the command's name in the usage and in errors.
        launch_style: accept --use-env, as torch.distributed.launch does.

    Raises:
        SystemExit: with 2, after a message, for a malformed command line; with 0 after --help.
    """
    parser = _Parser(use_env=launch_style, prog=prog)
    end = parser.count_launcher_args(arguments)
    args = parser.parse_args(arguments[:end])
    script_args = arguments[end:]
    # As torchrun, drop the first `--` after the program, unless there is one before it, which argparse drops instead.
    args.training_script_args = list(
        script_args[1:] if script_args[:1] == ["--"] and "--" not in arguments[:end] else script_args
    )
    return args
