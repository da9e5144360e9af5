"""The output of a crash ends with the user's failing line."""

from __future__ import annotations

import json

import pytest
import torch

from raylaunch._internal.failures.classification import ending_of
from raylaunch._internal.failures.endings import Failure
from raylaunch._internal.failures.errors import RunFailedError
from raylaunch._internal.failures.tracebacks import failing_frame


def deep_in_torch():
    torch.nn.Sequential(torch.nn.Sequential(torch.nn.Linear(2, 2)))(torch.ones(3))  # the bug


def in_the_standard_library():
    json.loads("{")  # the bug


def long_message():
    raise ValueError("a missing key\n" * 5000)  # the bug


def chained():
    try:
        {}["lr"]
    except KeyError as error:
        raise ValueError("no rate") from error  # the bug


@pytest.mark.parametrize("train", [deep_in_torch, in_the_standard_library, long_message, chained])
def test_the_error_ends_with_the_failing_line(train):
    with pytest.raises((RuntimeError, ValueError)) as raised:
        train()
    error = RunFailedError("it failed", Failure(ending_of(raised.value), rank=0), journal="/j")
    assert "# the bug" in "".join(str(error).splitlines()[-3:])


@pytest.mark.parametrize("prefix", ["", "[rank1]: ", "  | "])
@pytest.mark.parametrize(
    "paths",
    [
        ["/app/main.py", "/app/mine.py", "/env/site-packages/lightning/trainer.py", "<string>"],
        ["/env/lib/python3.12/site-packages/mine.py", "/env/site-packages/torch/x.py", "/usr/lib/python3.12/os.py"],
    ],
)
def test_the_program_is_told_from_its_libraries(prefix, paths):
    text = "".join(f'{prefix}  File "{path}", line 1, in f\n{prefix}    call()\n' for path in paths)
    place, source = failing_frame(text)
    assert "mine.py" in place
    assert source.strip() == "call()"
