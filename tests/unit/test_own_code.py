"""All parts of raylaunch share one definition of the user's own code."""

from __future__ import annotations

import json

import pytest

import raylaunch
from raylaunch._internal.own_code import PYTHON, UNKNOWN, library_of


@pytest.mark.parametrize(
    ("path", "library"),
    [
        ("/home/me/raylaunch/train.py", None),
        ("/home/me/lib/python3_tools/train.py", None),
        ("/home/me/my-packages/train.py", None),
        ("/tmp/ray/session_1/runtime_resources/py_modules_files/_ray_pkg_1/nets/resnet.py", None),
        ("<ipython-input-1-abc>", None),
        ("<string>", UNKNOWN),
        (json.__file__, PYTHON),
        ("/another/machine/lib64/python3.13t/os.py", PYTHON),
        ("<frozen runpy>", PYTHON),
        (raylaunch.__file__, "raylaunch"),
        ("/env/lib/python3.12/site-packages/torch/nn/linear.py", "torch"),
        ("/usr/lib/python3/dist-packages/six.py", "six"),
    ],
)
def test_a_path_names_its_library(path, library):
    assert library_of(path) == library
