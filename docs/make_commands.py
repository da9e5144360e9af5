"""Writes reference/commands.md from the parsers of the command line. A test fails if that page is outdated.

The page has tables instead of the output of --help, whose layout depends on the version of Python.
"""
# ruff: noqa: INP001, SLF001 - a script, and argparse has no public list of a parser's arguments

from __future__ import annotations

import argparse
import contextlib
import re
from pathlib import Path
from unittest import mock

from raylaunch._internal import cli

PAGE = Path(__file__).parent / "reference" / "commands.md"
INTRODUCTION = """\
# Command-line help

<!-- Written by `python docs/make_commands.py`. To change this page, edit the help texts in the code. -->

`raylaunch COMMAND --help` prints the same information. For `run`, `--help` shows only the common options, and
`--help-all` shows every option.

| Command | Purpose |
|---|---|
"""


def parser_of(*arguments: str) -> argparse.ArgumentParser:
    """Return the parser whose help a command line would print."""
    with (
        mock.patch.object(argparse.ArgumentParser, "print_help", autospec=True) as print_help,
        contextlib.suppress(SystemExit),
    ):
        cli.main(arguments)
    parser: argparse.ArgumentParser = print_help.call_args.args[0]
    return parser


def as_markdown(text: str) -> str:
    """Mark options and placeholders as code, so that Markdown doesn't interpret their characters."""
    code = r"`[^`]*`|(?<=Example: ).*|'--[^']*'|--[a-z][\w=-]*|\w*<\w+>|\$?\{[^}]*\}"
    return re.sub(code, lambda match: f"`{match[0].strip('`')}`", text.replace("%%", "%"))


def row(action: argparse.Action) -> str:
    names = ", ".join(name for name in action.option_strings if "_" not in name)
    value = "" if action.nargs == 0 else action.metavar or "|".join(action.choices or ()) or action.dest.upper()
    syntax = f"{names} {value}".strip()
    cells = [cell.replace("|", "\\|") for cell in (f"`{syntax}`", as_markdown(action.help or ""))]
    return f"| {' | '.join(cells)} |"


def section(command: str, described: dict[str, str]) -> str:
    """Return a command's section. `described` has the command of each earlier row, which isn't repeated."""
    parser = parser_of(command, "--help-all" if command == "run" else "--help")
    blocks = [f"## `raylaunch {command}`"]
    if parser.usage:
        blocks.append(f"```text\n{parser.format_usage().removeprefix('usage: ')}```")
    blocks += [as_markdown(text) for text in (parser.description, parser.epilog) if text]

    positionals, options, *named_groups = parser._action_groups
    tables = {"Argument": positionals._group_actions + options._group_actions}
    tables |= {f"Option ({group.title})": group._group_actions for group in named_groups}
    shared: dict[str, list[str]] = {}
    for title, actions in tables.items():
        rows = []
        for action in actions:
            if action.help == argparse.SUPPRESS or action.dest == "help":
                continue
            first_command = described.setdefault(row(action), command)
            if first_command == command:
                rows.append(row(action))
            else:
                name = action.option_strings[0] if action.option_strings else action.metavar
                shared.setdefault(first_command, []).append(f"`{name}`")
        if rows:
            blocks.append("\n".join([f"| {title} | Meaning |", "|---|---|", *rows]))
    for other, names in shared.items():
        blocks.append(f"Like [`{other}`](#raylaunch-{other}), this command takes {', '.join(names)}.")
    return "\n\n".join(blocks)


def page() -> str:
    (commands,) = [action for action in parser_of("--help")._actions if isinstance(action, argparse._SubParsersAction)]
    purposes = {choice.dest: as_markdown(choice.help or "") for choice in commands._choices_actions}
    overview = "".join(f"| [`{name}`](#raylaunch-{name}) | {purpose} |\n" for name, purpose in purposes.items())
    described: dict[str, str] = {}
    return INTRODUCTION + overview + "".join(f"\n{section(name, described)}\n" for name in purposes)


if __name__ == "__main__":
    PAGE.write_text(page(), encoding="utf-8")
