"""When ranks don't run in forks, the journal says why. Without a cluster."""

from __future__ import annotations

from types import SimpleNamespace

import pytest
import ray

from raylaunch._internal.core.protocol.rank_command import Entry, RankCommand
from raylaunch._internal.options.run_options import Options
from raylaunch._internal.workers.forks.driver import _fresh_interpreter_reason


@pytest.mark.parametrize(
    ("preload", "own", "job", "why"),
    [
        ((), {"pip": ["x"]}, {}, ""),
        (None, {}, {}, "preload"),
        ((), {"nsight": "default"}, {}, "nsight"),
        ((), {}, {"nsight": "default"}, "nsight"),
    ],
)
def test_the_reason_against_forks_is_told(monkeypatch, preload, own, job, why):
    monkeypatch.setattr(ray, "get_runtime_context", lambda: SimpleNamespace(runtime_env=job))
    reason = _fresh_interpreter_reason(Options(preload=preload, runtime_env=own), RankCommand(Entry.FUNCTION, ""))
    assert why in (reason or "")
    assert bool(why) == bool(reason)


def test_a_launch_config_can_turn_off_the_early_imports_of_a_script():
    assert _fresh_interpreter_reason(Options(preload=None), RankCommand(Entry.SCRIPT, "train.py"))
