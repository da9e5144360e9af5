"""A script that reads its rank at the top would give the driver's rank to all ranks of a function."""

import pytest

import raylaunch
from raylaunch._internal.core.driver.runner import warn_of_top_level_context
from raylaunch._internal.core.rank import current

DEFINITIONS = """
import raylaunch

def get_rank():
    return raylaunch.get_context().rank

def is_first():
    return get_rank() == 0

def train():
    return is_first()
"""


@pytest.mark.parametrize(
    ("line", "is_warned"),
    [
        pytest.param("RANK = raylaunch.get_context().rank", True, id="at the top"),
        pytest.param("IS_FIRST = is_first(); train()", True, id="through helpers"),
        pytest.param("class Config: rank = get_rank()", True, id="in the body of a class"),
        pytest.param("train()", False, id="in a function that the driver tries"),
        pytest.param("raylaunch.elastic.get_current_launcher()", False, id="in raylaunch"),
        pytest.param("exec('get_rank()', {**globals(), '__name__': 'tools'})", False, id="in another module"),
    ],
)
def test_the_warning_names_the_line(line, is_warned, caplog, monkeypatch):
    monkeypatch.setattr(raylaunch._context, "_context", None)
    # An eager call doesn't make the process a rank.
    raylaunch.elastic.ElasticLauncher("cpu", eager_mode=True)(lambda: None)
    monkeypatch.setattr(current, "driver_calls", {})
    script = {"__name__": "__main__"}
    exec(DEFINITIONS, script)
    exec(compile(line, "train.py", "exec"), script)
    current.forget_calls_within(script["train"])
    warn_of_top_level_context()
    assert ("train.py:1" in caplog.text) == is_warned
    if line.startswith("IS_FIRST"):
        assert "<string>:8" in caplog.text, "the top level may be just a call of main()"
