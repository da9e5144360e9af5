"""When ranks don't run in forks, the journal or the console says why. Without a cluster."""

from __future__ import annotations

from types import SimpleNamespace

import pytest
import ray

from raylaunch.core.protocol.rank_command import Entry, RankCommand
from raylaunch.options import Options
from raylaunch.plugins.scripts.driver import _explain_slow_restarts, _fresh_interpreter_reason


@pytest.mark.parametrize(
    ("preload", "own", "job", "why"),
    [
        (("torch",), {"pip": ["x"]}, {}, ""),
        ((), {}, {}, "preload"),
        (("torch",), {"nsight": "default"}, {}, "nsight"),
        (("torch",), {}, {"nsight": "default"}, "nsight"),
    ],
)
def test_the_reason_against_forks_is_told(monkeypatch, preload, own, job, why):
    monkeypatch.setattr(ray, "get_runtime_context", lambda: SimpleNamespace(runtime_env=job))
    reason = _fresh_interpreter_reason(Options(preload=preload, runtime_env=own), RankCommand(Entry.FUNCTION, ""))
    assert why in (reason or "")
    assert bool(why) == bool(reason)


@pytest.mark.parametrize(
    ("entry", "max_restarts", "spares", "is_told"),
    [
        (Entry.PROGRAM, 3, "auto", True),
        (Entry.PROGRAM, 0, "auto", False),
        (Entry.PROGRAM, 3, 0, False),
        (Entry.SCRIPT, 3, "auto", False),
    ],
)
def test_a_program_that_may_restart_is_told_that_it_has_no_early_imports(caplog, entry, max_restarts, spares, is_told):
    with caplog.at_level("INFO", logger="raylaunch"):
        _explain_slow_restarts(Options(spares=spares, max_restarts=max_restarts), RankCommand(entry, "./wrapper.sh"))
    assert ("./wrapper.sh" in caplog.text) == is_told
