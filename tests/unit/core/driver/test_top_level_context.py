"""A script that reads its rank at the top would give the driver's rank to all ranks of a function."""

import pytest

import raylaunch
from raylaunch._internal.core.driver.runner import warn_of_top_level_context


@pytest.mark.parametrize(
    ("line", "is_warned"),
    [("RANK = raylaunch.get_context().rank", True), ("(lambda: raylaunch.get_context())()", False)],
    ids=["at the top", "in a function that the driver tries"],
)
def test_the_warning_names_the_line(line, is_warned, caplog, monkeypatch):
    monkeypatch.setattr(raylaunch.context, "_context", None)
    raylaunch.ElasticLauncher("cpu", eager_mode=True)(lambda: None)  # An eager call doesn't make the process a rank.
    exec(compile(line, "train.py", "exec"), {"__name__": "__main__", "raylaunch": raylaunch})
    warn_of_top_level_context()
    assert ("train.py:1" in caplog.text) == is_warned
