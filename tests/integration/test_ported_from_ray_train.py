"""The two programs of the migration guide print the same results, although a rank of each program is killed."""

from __future__ import annotations

import re
from pathlib import Path

import pytest

pytestmark = [pytest.mark.nightly, pytest.mark.frameworks]

GUIDE = Path(__file__).parents[2] / "docs/how-to/migrate.md"
#: Records the epochs of rank 1, and kills that rank once, at the beginning of its fourth epoch.
BEGIN_EPOCH = """
import os, sys
record = sys.argv[1]

def begin_epoch(epoch):
    if os.environ["RANK"] == "1":
        with open(record, "a") as file:
            file.write(str(epoch))
        if os.path.getsize(record) == 4:
            os.kill(os.getpid(), 9)
    return epoch
"""


def test_both_programs_resume_and_have_the_same_metrics_and_best_weights(two_nodes, python, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    results = []
    for name in ("with_ray_train", "with_raylaunch"):
        (program,) = re.findall(rf"```python\n# {name}.py\n(.*?)```", GUIDE.read_text(), flags=re.DOTALL)
        program = BEGIN_EPOCH + program.replace("set_epoch(epoch)", "set_epoch(begin_epoch(epoch))")
        driver = python(program, str(tmp_path / name), RAY_ADDRESS=two_nodes.address)
        output, errors = driver.communicate()
        assert driver.returncode == 0, errors
        (result,) = re.findall(r"^\{'epoch': 4, .*", output, flags=re.MULTILINE)
        results.append(result)

    assert results[0] == results[1]
    assert (tmp_path / "with_raylaunch").read_text() == "012334"
