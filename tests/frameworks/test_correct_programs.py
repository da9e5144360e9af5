"""No correct program with a framework is refused after its first start, and none differs from its undisturbed run."""

from __future__ import annotations

import contextlib

import pytest

from tests.frameworks.correct_programs import MODULES, PROGRAMS
from tests.helpers.five_ways import Harness, cases

pytestmark = pytest.mark.frameworks

QUICK = ["trainer_with_lora"]


@pytest.fixture(scope="module")
def harness(tmp_path_factory):
    with contextlib.closing(Harness(tmp_path_factory.mktemp("programs"), MODULES)) as harness:
        yield harness


@pytest.mark.parametrize(("program", "way"), cases(PROGRAMS, quick=QUICK))
def test_a_correct_program_gets_the_weights_of_its_undisturbed_run(harness, program, way):
    verdict = harness.judge(program, way)
    assert verdict.is_right, verdict.text
