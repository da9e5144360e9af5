"""A program destroys its process group and creates another, while its ranks arrive at different times."""

from __future__ import annotations

import pytest

from tests.helpers.harness import light_forks
from tests.integration.programs import folds

pytestmark = [pytest.mark.nightly, pytest.mark.matrix]

#: What ranks 0 and 1 count: each fold's group, and its subgroup.
COUNTED = [count for size in folds.SIZES for count in (size, 2)]


def test_a_script_has_a_group_for_each_fold_also_after_a_restart(one_node, command):
    run = command(f"LOGS --num-workers=3 --max-restarts=1 {folds.__file__}")
    assert run.exit_code() == 0, run.stderr
    assert f"sizes: {COUNTED}" in run.stdout


def test_a_function_has_a_group_for_each_fold(one_node, start):
    run = start(folds.train, kwargs={"fails_once": False}, num_workers=3, max_restarts=0, **light_forks())
    assert list(run.result()) == [COUNTED, COUNTED, [3, 3, 3, 3]]
