"""What ranks get of the driver's script and of its arrays, and what comes back. Without a cluster."""

from __future__ import annotations

import io
import json
import os
import re
import subprocess
import sys
from pathlib import Path

import numpy as np
import pytest

from raylaunch._internal.core.pickling.pickled_call import load
from raylaunch._internal.core.pickling.serialization import pack
from raylaunch._internal.options import Options

pytestmark = pytest.mark.matrix

SCRIPT = Path(__file__).with_name("one_file_cases.py")


@pytest.fixture(scope="module")
def errors():
    return json.loads(subprocess.run([sys.executable, SCRIPT], stdout=subprocess.PIPE, check=True).stdout)


@pytest.mark.parametrize("case", re.findall(r"^def (case_\w+)", SCRIPT.read_text(), re.MULTILINE))
def test_the_script(errors, case):
    assert errors[case] is None, errors[case]


@pytest.mark.parametrize(("count", "shared"), [(3, False), (200, True)])
def test_small_arrays_are_shared_if_they_are_large_together(count, shared):
    images, tiny = list(np.ones((count, 100_000), np.uint8)), np.ones(9)
    packed = pack(Options(lambda *both: both, args=(images, tiny)))
    call, _ = load(io.BytesIO(packed.data), buffers=packed.buffers)
    got, got_tiny = call()
    assert [np.shares_memory(*pair) for pair in zip(images, got, strict=True)] == [shared] * count
    assert np.array_equal(got, images)
    assert not np.shares_memory(tiny, got_tiny)


@pytest.mark.nightly
def test_rays_option_for_tensors_works_before_ray_is_started():
    program = """
import torch
from raylaunch._internal.core.pickling.serialization import pack
from raylaunch._internal.options import Options
assert len(pack(Options(print, args=(torch.ones(2**20),))).data) < 2**20
"""
    environ = {**os.environ, "RAY_ENABLE_ZERO_COPY_TORCH_TENSORS": "1"}
    subprocess.run([sys.executable, "-c", program], env=environ, check=True)
