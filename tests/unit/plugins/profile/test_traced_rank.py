"""A trace doesn't harm its rank. These tests use torch's real profiler, but no cluster."""

from __future__ import annotations

import json
import re
import subprocess
import sys
from pathlib import Path

import pytest

from tests.helpers.tiers import mostly_nightly, selected_cases

pytestmark = pytest.mark.matrix

SCRIPT = Path(__file__).with_name("traced_rank.py")
CASES = re.findall(r"^def (case_\w+)", SCRIPT.read_text(), re.MULTILINE)


@pytest.fixture(scope="module")
def errors(request, tmp_path_factory):
    command = [sys.executable, SCRIPT, tmp_path_factory.mktemp("agent"), *selected_cases(request)]
    return json.loads(subprocess.run(command, capture_output=True, check=True).stdout)


@pytest.mark.slow
@pytest.mark.parametrize("case", mostly_nightly(CASES, first_tier=3))
def test_the_script(errors, case):
    assert errors[case] is None, errors[case]
