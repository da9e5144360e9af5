"""Which `max_steps` applies when a program continues at other world sizes?"""

from __future__ import annotations

import json

import pytest

from raylaunch.integrations import _counts

#: Each start is (world size, the program's total, how it has begun, the total that applies).
HISTORIES = {
    "several resizes": [(1, 200, "new", 200), (2, 100, "restart", 200), (4, 50, "restart", 200), (2, 100, "new", 200)],
    "a new job on fewer ranks": [(2, 100, "new", 100), (1, 200, "new", 100), (1, 200, "new", 100)],
    "the advice": [(2, 100, "new", 100), (1, 200, "new", 100), (1, 200, "program", 200), (2, 100, "restart", 200)],
    "longer at the same size": [(1, 200, "new", 200), (2, 200, "restart", 200), (2, 300, "new", 300)],
    "longer on more ranks": [(1, 200, "new", 200), (2, 300, "new", 300)],
    "a resize after an edit": [(1, 8, "new", 8), (2, 4, "restart", 8), (1, 16, "new", 16), (2, 8, "restart", 16)],
    "epochs instead": [(2, 100, "new", 100), (1, -1, "new", -1)],
}


@pytest.mark.parametrize("name", HISTORIES)
def test_only_an_edit_changes_the_total(monkeypatch, name):
    saved = None
    for size, total, start, expected in HISTORIES[name]:
        monkeypatch.setattr(_counts, "is_restart", lambda start=start: start == "restart")
        policy = "error" if start == "new" else "program"  # The policy doesn't affect a restart.
        counts = _counts.keep_counts({"max_steps": total}, saved=saved, world_size=size, policy=policy)
        saved = json.loads(json.dumps(counts))
        assert saved["values"] == {"max_steps": expected}
