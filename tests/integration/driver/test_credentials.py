"""The driver's credentials stay out of Ray's object store, the journal and the report."""

from __future__ import annotations

import os
import secrets
import subprocess
import sys

import pytest

from raylaunch._internal.cli.report.history import History
from raylaunch._internal.cli.report.page import page
from raylaunch._internal.core.coordinator.journal import replay

SPILLS = """
import os, pathlib, sys, ray, raylaunch

def train(_large_argument):
    blocks = [ray.put(bytes(24_000_000)) for _ in range(8)]
    files = [path for path in pathlib.Path(sys.argv[1]).rglob("*") if path.is_file()]
    assert files, "Ray has spilled nothing"
    values = [os.environ[name].encode() for name in ("COPIED_KEY", "PASSED_KEY")]
    return [path for path in files for value in values if value in path.read_bytes()]

ray.init(address="local", num_cpus=1, object_store_memory=100_000_000, object_spilling_directory=sys.argv[1], **HEAD)
os.environ["COPIED_KEY"] = os.urandom(16).hex()
env = {"PASSED_KEY": os.urandom(16).hex(), "LARGE": "a" * 100_000, "LARGER": "b" * 110_000}
result = raylaunch.run(train, args=(bytes(200_000),), env=env, max_restarts=0, spares=0, backend=None, preload=None)
assert result[0] == []
"""


@pytest.mark.nightly
def test_a_full_object_store_spills_no_variable(tmp_path):
    """The environment is larger than the 100 KB that Ray passes by value in one argument."""
    program = f"from raylaunch._internal.core.system.own_ray import HEAD_OPTIONS as HEAD\n{SPILLS}"
    subprocess.run([sys.executable, "-c", program, tmp_path], check=True)


def test_an_exception_that_quotes_credentials_is_masked(one_node, start, monkeypatch):
    copied = secrets.token_hex(16)
    passed = secrets.token_hex(16)
    monkeypatch.setenv("DATA_PASSWORD", f"{copied}\\'\"<é")

    def train():
        print(os.environ["HUB_TOKEN"])
        # The coordinator shortens this line in the middle of the password.
        raise PermissionError(f"{'.' * 110} {os.environ['DATA_PASSWORD']!r} {os.environ['HUB_TOKEN']} false 1")

    env = {"HUB_TOKEN": passed, "TOKENIZERS_PARALLELISM": "false", "MAX_TOKENS": "1"}
    run = start(train, env=env, max_restarts=0, backend=None, preload=None)
    assert "*** false 1" in run.error().message
    for text in (run.journal.read_text(), page(History(str(run.journal)))):
        assert "PermissionError" in text
        assert copied[:12] not in text
        assert passed[:12] not in text
    assert all(replayed.same for replayed in replay(str(run.journal)))
