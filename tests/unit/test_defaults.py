"""Writing out a default never changes anything, and the reference and `--help` print the real defaults."""

from __future__ import annotations

import ast
import inspect
import re
from dataclasses import replace

import pytest

import raylaunch
from raylaunch._internal.options.run_options import Options
from raylaunch._internal.torchrun.options import OPTIONS
from raylaunch._internal.torchrun.parser import parse
from raylaunch._internal.torchrun.plan import plan, size_for
from raylaunch.testing import LocalCluster, check_resume
from tests.helpers.documentation import DOCS, ROOT, rows, text_of

REFERENCE = DOCS / "reference/configuration.md"
#: Each situation changes what some default means.
SITUATIONS = [
    ({}, ""),
    ({"num_workers": (2, 4)}, "--num-workers=2:4"),
    ({"world_sizes": (2, 4)}, "--world-sizes=2,4"),
    ({"num_workers": 4, "workers_per_node": 2}, "--nnodes=2 --nproc-per-node=2"),
    ({"max_restarts": 0}, "--max-restarts=0"),
    ({"max_restarts": 5, "use_gpu": True}, "--max-restarts=5 --use-gpu"),
]


def defaults_of(function) -> dict[str, object]:
    parameters = inspect.signature(function).parameters.values()
    return {parameter.name: parameter.default for parameter in parameters if parameter.default is not parameter.empty}


def printed_defaults(*headings: str) -> dict[str, object]:
    table = {name: cells for heading in headings for name, cells in rows(REFERENCE, heading).items()}
    assert all(meaning for meaning, _ in table.values())
    return {name: ast.literal_eval(text.strip("`")) for name, (_, text) in table.items() if text != "required"}


def printed_arguments() -> dict[str, object]:
    section, _, _ = text_of(REFERENCE).partition("\n## `raylaunch.Timeouts`\n")
    return printed_defaults(*re.findall(r"^### .*$", section, flags=re.MULTILINE))


def printed_flags() -> dict[str, str]:
    """Return the number or the word that `raylaunch run --help` gives as each flag's default."""
    pattern = r"\(default: (?:[A-Z_]+, or )?(\d+)|The default, '(\w+)'"
    # The help of --master-addr gives the default of another flag.
    matches = {option.name: re.search(pattern, option.help) for option in OPTIONS if option.name != "--master-addr"}
    return {name: match[1] or match[2] for name, match in matches.items() if match}


def resolved(**arguments):
    options = Options(print, **arguments)
    return options.spec("id"), options.threads_per_worker()


def planned(line: str):
    asked = plan(parse([*line.split(), "train.py"]), {}, "/")
    return replace(asked, options=asked.options_for(size_for(asked.size_request, nodes=[])).spec("id"))


def test_the_reference_prints_the_real_defaults():
    assert printed_arguments() == defaults_of(raylaunch.run)
    assert printed_defaults("## `raylaunch.Timeouts`") == defaults_of(raylaunch.Timeouts)


@pytest.mark.parametrize(("arguments", "flags"), SITUATIONS, ids=str)
def test_writing_out_a_default_changes_nothing(arguments, flags):
    written = [{name: value} for name, value in printed_arguments().items() if name != "run_id"]
    timeouts = printed_defaults("## `raylaunch.Timeouts`")
    written += [{"timeouts": raylaunch.Timeouts(**{name: value})} for name, value in timeouts.items()]
    written.append({"resources_per_worker": {"CPU": 1}})
    for argument in written:
        assert resolved(**{**argument, **arguments}) == resolved(**arguments), argument

    assert {"--max-restarts", "--shutdown-timeout", "--spares"} <= printed_flags().keys()
    for flag, value in printed_flags().items():
        assert planned(f"{flag}={value} {flags}") == planned(flags), flag


@pytest.mark.parametrize(
    "function",
    [
        raylaunch.run,
        raylaunch.Timeouts,
        raylaunch.State,
        raylaunch.State.loader,
        check_resume,
        LocalCluster,
        LocalCluster.add_node,
    ],
    ids=lambda function: function.__qualname__,
)
def test_each_default_can_be_written_out(function):
    """A sentinel, or a subclass of `int` or `str`, would let the function tell a default from the printed value."""
    for name, default in defaults_of(function).items():
        assert type(ast.literal_eval(repr(default))) is type(default), name


@pytest.mark.parametrize(
    ("path", "name"), [("lightning/_callback.py", "__init__"), ("transformers/_api.py", "train")], ids=str
)
def test_the_integrations_have_the_defaults_of_state_or_auto(path, name):
    """The test reads the source code, because the frameworks may not be installed."""
    tree = ast.parse(text_of(ROOT / "raylaunch/integrations" / path))
    signature = next(node.args for node in ast.walk(tree) if isinstance(node, ast.FunctionDef) and node.name == name)
    pairs = zip(signature.kwonlyargs, signature.kw_defaults, strict=True)
    defaults = {parameter.arg: ast.literal_eval(default) for parameter, default in pairs if default is not None}

    state_defaults = defaults_of(raylaunch.State)
    assert "keep" in defaults
    for option in defaults.keys() & state_defaults.keys():
        assert defaults[option] in (state_defaults[option], "auto"), option
