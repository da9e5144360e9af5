"""A spare imports a library with the variables that its rank had set, and a change of these variables is reported."""

from __future__ import annotations

import pytest

from raylaunch._internal.core.protocol.rank_command import Entry, RankCommand
from tests.helpers.harness import eventually

LIBRARY = """
import os, pathlib
CACHE = os.environ.get("METRICS_CACHE")
pathlib.Path(__file__).with_name(f"imported-{os.getpid()}").touch()
"""
#: The second generation computes another value.
PROGRAM = """
import os, pathlib, signal, sys
import raylaunch

context = raylaunch.get_context()
was_early = "slow_metrics" in sys.modules
os.environ["METRICS_CACHE"] = "old" if context.restart_count == 0 else "new"
import slow_metrics

with pathlib.Path(slow_metrics.__file__).with_name("seen").open("a") as file:
    print(slow_metrics.CACHE, was_early, file=file)
context.progress(1)
while context.restart_count < 2:
    signal.pause()
"""


@pytest.mark.parametrize("kind", [pytest.param("actor", marks=pytest.mark.nightly), "script"])
def test_a_changed_value_is_named_and_used_after_the_next_restart(
    one_node, start, start_command, tmp_path, *, caplog, kind
):
    packages = tmp_path / "site-packages"
    packages.mkdir()
    (packages / "slow_metrics.py").write_text(LIBRARY)
    (tmp_path / "train.py").write_text(PROGRAM)
    options = {"preload": ("slow_metrics",), "env": {"PYTHONPATH": str(packages)}, "spares": "auto", "max_restarts": 2}
    if kind == "actor":
        run = start(exec, args=(PROGRAM, {}), **options)
    else:
        run = start_command(RankCommand(Entry.SCRIPT, str(tmp_path / "train.py")), **options)

    eventually(lambda: len(list(packages.glob("imported-*"))) == 2, "the spare's import")
    run.running(1, spares=1)
    one_node.kill_worker(run, rank=0)
    run.wait_until(lambda: "METRICS_CACHE" in caplog.text, "the warning")
    run.running(2, spares=1)
    one_node.kill_worker(run, rank=0)

    assert run.result().generation == 3
    assert (packages / "seen").read_text().splitlines() == ["old False", "old True", "new False"]


@pytest.mark.nightly
def test_an_own_module_in_preload_does_not_miss_a_variable_silently(one_node, start, tmp_path, monkeypatch, caplog):
    (tmp_path / "own_metrics.py").write_text(LIBRARY)
    monkeypatch.syspath_prepend(tmp_path)
    start(exec, args=("import os; os.environ['METRICS_CACHE'] = 'scratch'", {}), preload=("own_metrics",)).result()
    assert "METRICS_CACHE" in caplog.text
