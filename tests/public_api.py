"""Lists the public signatures. `python -m tests.public_api` writes them to public_api.txt, which a test compares.

The source is parsed instead of imported, so that the list depends neither on the release of Python or torch, nor on
which frameworks are installed.
"""

from __future__ import annotations

import ast
import copy
import functools
from collections.abc import Iterator
from pathlib import Path

from tests.upgrade_steps import record_promises

ROOT = Path(__file__).parents[1]
LISTING = Path(__file__).with_suffix(".txt")
HEADER = "# The public signatures. After an intended change, run: python -m tests.public_api\n"
#: The decorators that change how a program uses a definition.
DECORATORS = ("classmethod", "contextmanager", "dataclass", "overload", "property", "setter", "staticmethod")


def public_modules() -> list[str]:
    """Return the modules whose names have no part with a leading underscore."""
    paths = (path.relative_to(ROOT).with_suffix("") for path in (ROOT / "raylaunch").rglob("*.py"))
    names = (".".join(path.parts).removesuffix(".__init__") for path in paths)
    return sorted(name for name in names if "._" not in name)


@functools.cache
def statements(module: str) -> list[ast.stmt]:
    """Return the top-level statements of a module, including those under an `if`."""
    path = ROOT.joinpath(*module.split("."))
    path = path / "__init__.py" if path.is_dir() else path.with_suffix(".py")
    body = ast.parse(path.read_text(encoding="utf-8")).body
    return [inner for node in body for inner in (node.body if isinstance(node, ast.If) else [node])]


def defined_name(node: ast.AST) -> str | None:
    match node:
        case ast.FunctionDef(name=name) | ast.AsyncFunctionDef(name=name) | ast.ClassDef(name=name):
            return name
        case ast.Assign(targets=[ast.Name(name)]) | ast.AnnAssign(target=ast.Name(name)):
            return name
    return None


def find(module: str, name: str) -> tuple[str, list[ast.stmt]]:
    """Follow imports, and return the module that defines a name, and the definitions. A foreign name has none."""
    if module.partition(".")[0] != "raylaunch":
        return module, []
    for node in statements(module):
        if isinstance(node, ast.ImportFrom):
            for alias in node.names:
                if (alias.asname or alias.name) == name and node.module != module:
                    return find(node.module, alias.name)
    return module, [node for node in statements(module) if defined_name(node) == name]


def exported_names(module: str) -> list[str]:
    _, definitions = find(module, "__all__")
    return sorted(ast.literal_eval(definitions[0].value)) if definitions else []


def default_value(module: str, value: ast.expr | None) -> ast.expr | None:
    """Return a default without the `field` or `option` around it, and with a constant's value instead of its name."""
    match value:
        case ast.Call(func=ast.Name("field" | "option"), keywords=keywords):
            arguments = {keyword.arg: keyword.value for keyword in keywords}
            if "default_factory" in arguments:
                return ast.Call(arguments["default_factory"], [], [])
            return default_value(module, arguments.get("default"))
        case ast.Name(name):
            origin, definitions = find(module, name)
            if definitions and isinstance(definitions[0], (ast.Assign, ast.AnnAssign)):
                return default_value(origin, definitions[0].value)
    return value


def describe_function(module: str, node: ast.FunctionDef | ast.AsyncFunctionDef) -> list[str]:
    arguments = copy.deepcopy(node.args)
    arguments.defaults = [default_value(module, value) for value in arguments.defaults]
    arguments.kw_defaults = [default_value(module, value) for value in arguments.kw_defaults]
    start = f"{'async ' if isinstance(node, ast.AsyncFunctionDef) else ''}def {node.name}("
    end = ")" if node.returns is None else f") -> {ast.unparse(node.returns)}"
    text = ast.unparse(arguments)
    if len(start + text + end) <= 110:
        return [start + text + end]

    # One line for each parameter keeps the diff of a long signature readable.
    parameters = [""]
    for part in text.split(", "):
        parameters[-1] += f"{part}, "
        if sum(map(parameters[-1].count, "([{")) == sum(map(parameters[-1].count, ")]}")):
            parameters.append("")
    return [start, *(f"    {parameter.rstrip()}" for parameter in parameters[:-1]), end]


def describe_members(module: str, node: ast.ClassDef) -> Iterator[str]:
    """Describe the public members of a class, including those that it inherits from private classes."""
    exported = {name for public_module in public_modules() for name in exported_names(public_module)}
    for base in node.bases:
        if isinstance(base, ast.Name) and base.id not in exported:
            origin, definitions = find(module, base.id)
            for definition in definitions:
                if isinstance(definition, ast.ClassDef):
                    yield from describe_members(origin, definition)

    for member in node.body:
        name = defined_name(member) or "_"
        is_special = name.endswith("__") and name not in ("__post_init__", "__reduce__", "__repr__", "__str__")
        if is_special or not name.startswith("_"):
            yield from describe(module, member)
        if name == "__init__":
            targets = (target for target in ast.walk(member) if isinstance(getattr(target, "ctx", None), ast.Store))
            names = {ast.unparse(target) for target in targets if isinstance(target, ast.Attribute)}
            yield from sorted(name for name in names if name.startswith("self.") and "._" not in name)


def describe(module: str, node: ast.stmt) -> Iterator[str]:
    for decorator in getattr(node, "decorator_list", ()):
        text = ast.unparse(decorator)
        if text.partition("(")[0].endswith(DECORATORS):
            yield f"@{text}"

    if isinstance(node, ast.ClassDef):
        bases = ", ".join(map(ast.unparse, node.bases))
        yield f"class {node.name}({bases})" if bases else f"class {node.name}"
        yield from (f"    {line}" for line in describe_members(module, node))
    elif isinstance(node, (ast.FunctionDef, ast.AsyncFunctionDef)):
        yield from describe_function(module, node)
    else:
        name = defined_name(node)
        annotation = f": {ast.unparse(node.annotation)}" if isinstance(node, ast.AnnAssign) else ""
        value = None if name == "__version__" else default_value(module, node.value)
        yield f"{name}{annotation}" + ("" if value is None else f" = {ast.unparse(value)}")


def list_signatures() -> str:
    lines = [HEADER.rstrip()]
    for module in public_modules():
        lines += ["", f"[{module}]"]
        for name in exported_names(module):
            origin, definitions = find(module, name)
            if not definitions:
                lines.append(f"from {origin} import {name}")
            for definition in definitions:
                lines += describe(origin, definition)
    return "\n".join(lines) + "\n"


if __name__ == "__main__":
    listing = list_signatures()
    LISTING.write_text(listing, encoding="utf-8")
    record_promises(listing)
