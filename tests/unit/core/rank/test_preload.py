"""A module in `preload` is imported without a rank, so each way of reading the rank must be noticed."""

from __future__ import annotations

import sys

import pytest

import raylaunch
from raylaunch._internal.core.rank import preload
from raylaunch._internal.core.system.env import GENERATION_VARIABLES


@pytest.mark.parametrize(
    ("expression", "depends_on_rank"),
    [
        ("os.getenv('RANK')", True),
        ("os.getenvb(b'RANK')", True),
        ("dict(os.environ).get('RANK')", True),
        ("os.getenv('HOME')", False),
    ],
)
def test_a_read_of_the_rank_is_noticed(tmp_path, monkeypatch, expression, depends_on_rank):
    (tmp_path / "own_settings.py").write_text(f"import os\nVALUE = {expression}")
    monkeypatch.syspath_prepend(tmp_path)
    monkeypatch.setattr(preload, "preload_readers", {})
    variable = preload.import_without_rank("own_settings")
    del sys.modules["own_settings"]
    assert (variable is not None) == depends_on_rank


@pytest.mark.parametrize("function", [raylaunch.get_context, raylaunch.elastic.get_current_launcher])
def test_the_use_of_an_existing_context_is_noticed(monkeypatch, function):
    """A spare that repeated such an import would give the module the context of the previous generation."""
    monkeypatch.setattr("raylaunch._context._context", raylaunch.Context(generation=1))
    with preload.watch_environ() as reads:
        function()
    assert reads.names() & GENERATION_VARIABLES
