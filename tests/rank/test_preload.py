"""Faster imports give the same results, and leave the process as it was."""

from __future__ import annotations

import subprocess
import sys

PROGRAM = """
import contextlib, gc, inspect
from raylaunch.rank.preload import gc_paused

before = inspect.getmodule
with contextlib.suppress(ImportError), gc_paused():
    import inspects
    assert inspects.module is inspects and inspects.line == 3
    assert not inspect.modulesbyfile, "no module was searched for"
    assert eval("inspect.getmodule(inspect.currentframe())", vars(inspects)) is None, "this code isn't in its file"
    import no_such_module
assert inspects and inspect.getmodule is before and gc.isenabled()
"""
INSPECTS = """import inspect
module = inspect.getmodule(object=inspect.currentframe())
line = inspect.getframeinfo(inspect.currentframe()).lineno
"""


def test_inspection_needs_no_search(tmp_path):
    (tmp_path / "inspects.py").write_text(INSPECTS)
    subprocess.run([sys.executable, "-c", PROGRAM], cwd=tmp_path, check=True)
