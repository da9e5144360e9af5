"""A module in `preload` is imported without a rank, so each way of reading the rank must be noticed."""

from __future__ import annotations

import sys

import pytest

from raylaunch._internal.core.rank import preload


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
