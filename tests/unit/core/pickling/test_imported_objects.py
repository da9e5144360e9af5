"""An imported global variable is the rank's own object, or a copy if the driver's differs. Without a cluster."""

from __future__ import annotations

import json
import re
import subprocess
import sys
from pathlib import Path

import pytest

from tests.helpers.tiers import mostly_nightly, selected_cases

pytestmark = pytest.mark.matrix

SCRIPT = Path(__file__).with_name("imported_object_cases.py")
CASES = re.findall(r"^def (case_\w+)", SCRIPT.read_text(), re.MULTILINE)


@pytest.fixture(scope="module")
def errors(request, tmp_path_factory):
    command = [sys.executable, SCRIPT, tmp_path_factory.mktemp("project"), *selected_cases(request)]
    return json.loads(subprocess.run(command, stdout=subprocess.PIPE, check=True).stdout)


@pytest.mark.slow
@pytest.mark.parametrize("case", mostly_nightly(CASES, first_tier=6))
def test_the_script(errors, case):
    assert errors[case] is None, errors[case]
