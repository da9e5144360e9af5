"""Which modules may import which, and that importing raylaunch is cheap."""

from __future__ import annotations

import ast
import json
import os
import re
import subprocess
import sys
from graphlib import TopologicalSorter
from pathlib import Path

import pytest

ROOT = Path(__file__).parents[2]
PACKAGE = ROOT / "raylaunch"
INTERNAL = PACKAGE / "_internal"
#: All but the actor and its helpers.
IMPURE_FILES = {INTERNAL / "core" / "coordinator" / name for name in ("actor.py", "journal.py", "liveness.py")}
COORDINATOR_FILES = {*INTERNAL.glob("core/coordinator/**/*.py"), *INTERNAL.glob("plugins/**/coordinator.py")}
COORDINATOR = sorted(COORDINATOR_FILES - IMPURE_FILES)
#: The modules of raylaunch that the pure modules may import.
PURE = re.compile(
    r"raylaunch\.(_result|_version|_internal\.(core\.coordinator|core\.protocol\.(events|commands|facts)"
    r"|core\.plugin_loader|failures\.(causes|endings|errors|signals)|options|text"
    r"|plugins\.[\w.]+\.(coordinator|events|commands)))\b"
)

#: Modules that could change a replayed coordinator's decisions: clocks, randomness, environment, concurrency.
IMPURE = {
    *("asyncio", "concurrent", "multiprocessing", "queue", "sched", "select", "selectors", "signal", "threading"),
    *("datetime", "time", "random", "secrets", "uuid"),
    *("io", "logging", "os", "pathlib", "platform", "shutil", "socket", "subprocess", "tempfile"),
}


def test_importing_loads_neither_torch_nor_ray_nor_numpy() -> None:
    modules = [
        "raylaunch",
        "raylaunch._internal.cli.commands",
        "raylaunch._client",
        "raylaunch.launch",
        "raylaunch.elastic",
        "raylaunch.integrations",
        "raylaunch._internal.torchrun.run_command",
        "raylaunch._internal.core.coordinator.journal",
        "raylaunch._internal.core.coordinator.machine",
        "raylaunch.testing._background_run",
        "raylaunch._internal.core.node.reaper",
    ]
    program = f"import json, sys, {', '.join(modules)}; print(json.dumps(sorted(sys.modules)))"
    out = subprocess.run([sys.executable, "-c", program], capture_output=True, text=True, check=True, cwd=os.sep).stdout
    assert not {"torch", "ray", "numpy"} & set(json.loads(out))


@pytest.mark.slow
def test_a_run_of_actors_does_not_import_the_forks() -> None:
    program = """
import sys
import raylaunch._api, raylaunch._internal.core.driver.runner, raylaunch._internal.core.node.agent
from raylaunch._internal.core.plugin_loader import plugin_modules
from raylaunch._internal.plugins import PLUGINS
for process in ("coordinator", "driver", "agent", "rank"):
    plugin_modules(PLUGINS, process)
assert "raylaunch._internal.workers.forks" not in sys.modules
"""
    subprocess.run([sys.executable, "-c", program], check=True, cwd=os.sep)


@pytest.mark.slow
def test_the_coordinators_tests_load_neither_torch_nor_ray() -> None:
    """Collecting these tests imports their modules, the simulator and the fixtures."""
    command = [
        sys.executable,
        "-m",
        "pytest",
        "-p",
        "tests.helpers.without_torch",
        "--collect-only",
        "-qq",
        "tests/unit/core/coordinator",
    ]
    collection = subprocess.run(command, cwd=ROOT, capture_output=True, text=True, check=False)
    assert collection.returncode == 0, collection.stdout + collection.stderr


def imports(path: Path) -> set[str]:
    """Return everything that a file imports, anywhere in it."""
    found: set[str] = set()
    for node in ast.walk(ast.parse(path.read_text(encoding="utf-8"))):
        if isinstance(node, ast.Import):
            found |= {alias.name for alias in node.names}
        elif isinstance(node, ast.ImportFrom):
            assert node.level == 0, f"{path.name}: imports are absolute here"
            found |= {f"{node.module}.{alias.name}" for alias in node.names}
    return found


@pytest.mark.parametrize("path", COORDINATOR, ids=lambda path: f"{path.parent.name}/{path.name}")
def test_coordinator_is_pure(path: Path) -> None:
    """They import only pure modules of the standard library, and of raylaunch only the pure modules."""
    for name in imports(path):
        top = name.partition(".")[0]
        if top == "raylaunch":
            assert PURE.match(name), name
        else:
            assert top in sys.stdlib_module_names, name
            assert top not in IMPURE, name


@pytest.mark.parametrize("path", COORDINATOR, ids=lambda path: f"{path.parent.name}/{path.name}")
def test_coordinator_never_awaits(path: Path) -> None:
    """The pure modules have no coroutines."""
    tree = ast.parse(path.read_text(encoding="utf-8"))
    assert not [node for node in ast.walk(tree) if isinstance(node, (ast.AsyncFunctionDef, ast.Await, ast.AsyncFor))]


def test_the_helper_modules_of_plugins_and_workers_keep_the_order_of_the_processes() -> None:
    """import-linter checks `agent.py` and `rank.py`, but has no pattern for names such as `rank_record.py`."""
    processes = ["coordinator", "rank", "agent", "driver"]
    for level, process in enumerate(processes[:-1]):
        higher_processes = "|".join(processes[level + 1 :])
        higher_module = re.compile(rf"raylaunch\._internal\.(plugins|workers)\.[\w.]+\.({higher_processes})")
        for path in [*INTERNAL.glob(f"plugins/**/{process}*.py"), *INTERNAL.glob(f"workers/**/{process}*.py")]:
            assert not [name for name in imports(path) if higher_module.match(name)], path


def test_no_two_plugins_import_each_other() -> None:
    graph: dict[str, set[str]] = {}
    for plugin in INTERNAL.glob("plugins/*/__init__.py"):
        names = {name for path in plugin.parent.rglob("*.py") for name in imports(path)}
        imported_plugins = {name.split(".")[3] for name in names if name.startswith("raylaunch._internal.plugins.")}
        graph[plugin.parent.name] = imported_plugins - {plugin.parent.name}
    TopologicalSorter(graph).prepare()  # raises CycleError


@pytest.mark.slow
def test_imports_have_no_cycles() -> None:
    """This includes imports under TYPE_CHECKING and inside functions."""
    names = {".".join(path.relative_to(ROOT).with_suffix("").parts): path for path in PACKAGE.rglob("*.py")}
    graph = {
        name: {known for found in imports(path) for known in (found, found.rpartition(".")[0]) if known in names}
        - {name}
        for name, path in names.items()
    }
    TopologicalSorter(graph).prepare()  # raises CycleError


@pytest.mark.slow
def test_no_module_imports_a_test_module() -> None:
    """Code that several test modules share belongs in a helper module, or in a conftest.py."""
    test_module = re.compile(r"tests(\.\w+)*\.test_")
    for path in (ROOT / "tests").rglob("*.py"):
        assert not [name for name in imports(path) if test_module.match(name)], path
