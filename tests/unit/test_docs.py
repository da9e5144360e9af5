"""The documentation matches the code: links, examples, the diagram, the tables of arguments, the map of the folders."""

from __future__ import annotations

import ast
import dataclasses
import importlib.util
import inspect
import re
from pathlib import Path
from types import ModuleType

import pytest

import raylaunch
from raylaunch._internal.core.system import own_ray
from raylaunch._internal.failures import errors
from raylaunch._internal.options.timeouts import OUTAGE_ADVICE
from raylaunch._internal.plugins.status.coordinator import Activity, RunStatus
from tests.helpers.documentation import DOCS, ROOT, rows, text_of

PAGES = sorted([*ROOT.glob("*.md"), *DOCS.rglob("*.md"), ROOT / "examples/README.md"])

page = pytest.mark.parametrize("path", PAGES, ids=lambda path: str(path.relative_to(ROOT)))


def without_code(text: str) -> str:
    return re.sub(r"```.*?```|`[^`\n]*`", "", text, flags=re.DOTALL)


def anchors(path: Path) -> set[str]:
    """Return the anchors of a page's headings."""
    headings = re.findall(r"^#+ +(.*)$", re.sub(r"```.*?```", "", text_of(path), flags=re.DOTALL), flags=re.MULTILINE)
    return {re.sub(r"[^\w\- ]", "", heading.lower()).strip().replace(" ", "-") for heading in headings}


@page
def test_links_have_a_target(path: Path) -> None:
    """Relative links, to files and to headings."""
    for target in re.findall(r"\]\(([^)\s]+)\)", without_code(text_of(path))):
        if re.match(r"[a-z]+:", target):
            continue
        file, _, anchor = target.partition("#")
        there = (path.parent / file).resolve() if file else path
        assert there.exists(), f"{path.name}: {target}"
        assert not anchor or anchor in anchors(there), f"{path.name}: {target}"


@page
def test_python_in_the_pages_compiles(path: Path) -> None:
    for number, code in enumerate(re.findall(r"```python\n(.*?)```", text_of(path), flags=re.DOTALL), 1):
        compile(code, f"{path.name}, block {number}", "exec")


@page
def test_calls_in_the_pages_use_existing_arguments(path: Path) -> None:
    """Check the keywords of `raylaunch.run` and similar calls, in blocks of Python and in single lines."""
    ours = {
        "raylaunch.run": raylaunch.run,
        "raylaunch.Timeouts": raylaunch.Timeouts,
    }
    blocks = re.findall(r"```python\n(.*?)```", text_of(path), flags=re.DOTALL)
    lines = re.findall(r"`((?:raylaunch|launcher)\.\w+\(.*?\))`", text_of(path))
    for code in blocks + lines:
        for call in ast.walk(ast.parse(code)):
            if isinstance(call, ast.Call) and (function := ours.get(ast.unparse(call.func))):
                unknown = {word.arg for word in call.keywords} - {None, *inspect.signature(function).parameters}
                assert not unknown, code


def test_the_tutorial_shows_its_script_unchanged() -> None:
    script = text_of(ROOT / "examples/resume_script.py")
    assert f"```python\n{script}```" in text_of(DOCS / "tutorial/first-run.md")


def generator(name: str) -> ModuleType:
    """Return a script in docs/ as a module."""
    path = DOCS / f"{name}.py"
    spec = importlib.util.spec_from_file_location(name, path)
    assert spec is not None
    assert spec.loader is not None
    module = importlib.util.module_from_spec(spec)
    spec.loader.exec_module(module)
    return module


def test_the_diagram_matches_the_table() -> None:
    """After a change of the table, run `python docs/make_state_diagram.py`."""
    drawer = generator("make_state_diagram")
    text = text_of(drawer.PAGE)
    assert drawer.page_with(drawer.diagram(), text) == text
    assert "rendezvous --> forming" in text


def test_the_page_of_commands_matches_the_parsers() -> None:
    writer = generator("make_commands")
    assert text_of(writer.PAGE) == writer.page(), "run `python docs/make_commands.py`"


def test_every_launcher_parameter_is_documented() -> None:
    documented = rows(DOCS / "reference/elastic-launcher.md", "## Parameters")
    parameters = inspect.signature(raylaunch.elastic.ElasticLauncher).parameters
    assert list(documented) == list(parameters)
    for name, (default, meaning) in documented.items():
        assert default == f"`{parameters[name].default!r}`", name
        assert meaning


def test_every_launcher_property_is_documented() -> None:
    documented = rows(DOCS / "reference/elastic-launcher.md", "## Properties")
    named = {name for names in documented for name in re.findall(r"\w+", names)}
    launcher = raylaunch.elastic.ElasticLauncher
    assert named == {name for name in dir(launcher) if isinstance(getattr(launcher, name), property)}


def test_the_tree_of_exceptions_matches_the_classes() -> None:
    tree = text_of(DOCS / "reference/api.rst").partition(".. code-block:: text\n\n")[2].partition("\n\n")[0]
    documented_bases = {"RaylaunchError": ["Exception"]}
    ancestors: list[str] = []
    for branches, name, other_base in re.findall(r"^   (\W*)(\w+)(?: \(also (\w+)\))?$", tree, flags=re.MULTILINE):
        del ancestors[len(branches) // len("├── ") :]
        if ancestors:
            documented_bases[name] = [ancestors[-1], *other_base.split()]
        ancestors.append(name)

    exceptions = [cls for _, cls in inspect.getmembers(errors, inspect.isclass) if issubclass(cls, BaseException)]
    exceptions.remove(errors.InternalError)  # This class is private.
    assert documented_bases == {cls.__name__: [base.__name__ for base in cls.__bases__] for cls in exceptions}
    assert set(documented_bases) <= set(raylaunch.__all__)


def test_the_code_names_existing_pages() -> None:
    for path in [*(ROOT / "raylaunch").rglob("*.py"), *(ROOT / "examples").glob("*.py")]:
        for name in re.findall(r"(?<![\w/])docs/[\w/-]+\.md", text_of(path)):
            assert (ROOT / name).exists(), f"{path}: {name}"


def test_cited_design_records_exist() -> None:
    existing = {int(path.name[:4]) for path in (DOCS / "adr").glob("*.md")}
    modules = [path for folder in ("raylaunch", "tests", "benchmarks") for path in (ROOT / folder).rglob("*.py")]
    for path in [*PAGES, *modules]:
        cited = {int(number) for number in re.findall(r"\bADR\s+(\d+)", text_of(path))}
        assert cited <= existing, path


def test_the_architecture_names_existing_files() -> None:
    text = text_of(ROOT / "ARCHITECTURE.md")
    paths = [path.as_posix() for path in (ROOT / "raylaunch").rglob("*.py")]
    names = re.findall(r"`([\w/]+\.py)`", text)
    assert [name for name in names if not any(path.endswith(f"/{name}") for path in paths)] == []


def test_frameworks_are_shown_as_the_tests_run_them() -> None:
    """Each line of code is in the section's program, in this order, and the versions are the pinned ones."""
    programs = ROOT / "tests" / "frameworks" / "programs"
    page = DOCS / "how-to/frameworks.md"
    programs_by_title = {
        "Accelerate": "with_accelerate",
        "Transformers": "with_trainer",
        "Lightning": "with_lightning",
        "DeepSpeed": "with_deepspeed",
    }
    sections = dict(re.findall(r"^## (.*)\n((?:(?!## ).*\n)*)", text_of(page), flags=re.MULTILINE))
    for title, program in programs_by_title.items():
        left = iter(text_of(programs / f"{program}.py").splitlines())
        (code,) = re.findall(r"```python\n(.*?)```", sections[title], flags=re.DOTALL)
        for line in filter(lambda line: line.strip() not in ("", "...", "# ..."), code.splitlines()):
            # A signature may be shown without its return type.
            assert any(there.startswith(line.removesuffix(":")) for there in left), f"{title}: {line}"
    pins = text_of(ROOT / "constraints.txt")
    tested = [version for version, _ in rows(page, "## What is tested").values()]
    assert [version for version in tested if version.replace(" ", "==") not in pins] == []


def test_every_option_of_the_command_is_documented() -> None:
    from raylaunch._internal.torchrun.options import RAY, TORCH_OPTIONS

    # Other commands have options with the same names, so only this command's section counts.
    section = text_of(DOCS / "reference/commands.md").partition("\n## `raylaunch run`\n")[2].partition("\n## ")[0]
    described = set(re.findall(r"^\| `(?:-\w, )?(--[\w-]+)", section, re.MULTILINE))
    assert {option.name for option in (*TORCH_OPTIONS, *RAY)} <= described
    differing = re.findall(r"--[\w-]+", " ".join(rows(DOCS / "reference/torchrun.md", "## Options")))
    assert differing
    assert set(differing) <= {option.name for option in TORCH_OPTIONS}


def test_every_field_of_a_status_is_documented() -> None:
    fields, states = (
        {name for cell in rows(DOCS / "reference/status.md", heading) for name in re.findall(r"[\w-]+", cell)}
        for heading in ("## As JSON", "## The states of a run")
    )
    assert fields == {field.name for field in dataclasses.fields(RunStatus)}
    assert states == {state.value for state in Activity}


def test_the_guide_raises_rays_limits_as_raylaunch_does() -> None:
    exported = dict(re.findall(r"^export (RAY_\w+)=(\d+)$", (DOCS / "how-to/clusters.md").read_text(), re.MULTILINE))
    assert own_ray.outage_variables(own_ray.outage_seconds(300)).items() <= exported.items()
    advised = dict(re.findall(r"(RAY_\w+)=(\d+)", OUTAGE_ADVICE))
    assert advised == own_ray.outage_variables(own_ray.outage_seconds("auto"))


def test_no_message_points_to_a_page_that_an_installation_lacks() -> None:
    for path in (ROOT / "raylaunch").rglob("*.py"):
        if "docs/" not in text_of(path):
            continue
        nodes = list(ast.walk(ast.parse(text_of(path))))
        docstrings = {node.value for node in nodes if isinstance(node, ast.Expr)}
        texts = [str(node.value) for node in nodes if isinstance(node, ast.Constant) and node not in docstrings]
        assert not [text for text in texts if re.search(r"docs/\S+\.md", text)], path
