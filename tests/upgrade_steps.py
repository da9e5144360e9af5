"""Finds the parts of the public API that have gone or changed without a step in the changelog.

A *promise* is one fact of public_api.txt, such as an argument with its default. promised_api.txt has every promise
since the last release. `python -m tests.public_api` only adds to that file, so the check needs no history of git.
"""

from __future__ import annotations

import ast
import re
from collections.abc import Iterator
from pathlib import Path

PROMISED = Path(__file__).with_name("promised_api.txt")
HEADER = "# Every promise of public_api.txt since the last release. See upgrade_steps.py.\n"


def list_promises(listing: str) -> set[str]:
    """Return a line such as `raylaunch run.grow: keyword bool = True` for each fact in the text of public_api.txt."""
    promises = set()
    for module, text in re.findall(r"^\[(.+)\]\n((?:.+\n)*)", listing, flags=re.MULTILINE):
        # The listing is Python without the bodies.
        source = re.sub(r"^(class .*)$", r"\1:\n    pass", text, flags=re.MULTILINE)
        source = re.sub(r"^( *(?:(?:async )?def .*[^(\n]|\).*))$", r"\1: pass", source, flags=re.MULTILINE)
        promises.add(f"{module} {module}: module")
        promises.update(f"{module} {promise}" for promise in _promises_of(ast.parse(source).body, owner=""))
    return promises


def _promises_of(statements: list[ast.stmt], *, owner: str) -> Iterator[str]:
    for node in statements:
        decorators = "".join(f"@{ast.unparse(decorator)} " for decorator in getattr(node, "decorator_list", ()))
        match node:
            case ast.ClassDef(name=name):
                yield f"{name}: {decorators}class({', '.join(map(ast.unparse, node.bases))})"
                yield from _promises_of(node.body, owner=f"{name}.")
            case ast.FunctionDef(name=name) | ast.AsyncFunctionDef(name=name):
                keyword = "def" if isinstance(node, ast.FunctionDef) else "async def"
                result = "" if node.returns is None else f" -> {ast.unparse(node.returns)}"
                yield f"{owner}{name}: {decorators}{keyword}{result}"
                yield from (f"{owner}{name}.{promise}" for promise in _promises_of_arguments(node.args))
            case ast.ImportFrom(names=[alias]):
                yield f"{alias.name}: from {node.module}"
            case ast.Assign() | ast.AnnAssign() | ast.Expr():
                name, details = re.fullmatch(r"(?:self\.)?(\w+):?(.*)", ast.unparse(node)).groups()
                yield f"{owner}{name}: attribute{details}"


def _promises_of_arguments(arguments: ast.arguments) -> Iterator[str]:
    positional = [*arguments.posonlyargs, *arguments.args]
    kinds = [f"position {number}" for number in range(len(positional))]
    for number in range(len(arguments.posonlyargs)):
        kinds[number] += " only"
    defaults = [None] * (len(positional) - len(arguments.defaults)) + arguments.defaults
    rows = [
        *zip(positional, kinds, defaults, strict=True),
        *zip(arguments.kwonlyargs, ["keyword"] * len(arguments.kwonlyargs), arguments.kw_defaults, strict=True),
        (arguments.vararg, "*", None),
        (arguments.kwarg, "**", None),
    ]
    for argument, kind, default in rows:
        if argument is not None and argument.arg not in ("self", "cls"):
            annotation = "" if argument.annotation is None else f" {ast.unparse(argument.annotation)}"
            value = "" if default is None else f" = {ast.unparse(default)}"
            yield f"{argument.arg}: {kind}{annotation}{value}"


def read_promises() -> set[str]:
    return set(PROMISED.read_text(encoding="utf-8").splitlines()[1:])


def record_promises(listing: str) -> None:
    promises = read_promises() | list_promises(listing)
    PROMISED.write_text(HEADER + "".join(f"{promise}\n" for promise in sorted(promises)), encoding="utf-8")


def find_missing_steps(*, promised: set[str], listing: str, changelog: str) -> list[str]:
    """Return the promises that the listing has lost, and that no step names.

    A step is a line in the first subsection of "Upgrading", because the other subsections concern earlier changes.
    Its code must have each part of the name, such as `State.loader` and `seed`. A step for a class or a function that
    is gone covers its members and arguments.
    """
    newest_steps = changelog.partition("\n## Upgrading\n")[2].partition("\n### ")[2]
    newest_steps = re.split(r"\n###? ", newest_steps)[0]
    steps = [set(re.findall(r"\w+", " ".join(re.findall(r"`(.+?)`", line)))) for line in newest_steps.splitlines()]

    current = list_promises(listing)
    current_names = {promise.partition(":")[0] for promise in current}
    missing = []
    for promise in sorted(promised - current):
        module, name = promise.partition(":")[0].split()
        parts = name.split(".")
        while name != module and len(parts) > 1 and f"{module} {'.'.join(parts[:-1])}" not in current_names:
            parts.pop()
        if not any(set(parts) - {"__init__"} <= step for step in steps):
            missing.append(promise)
    return missing
