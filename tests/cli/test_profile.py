"""`raylaunch profile`: a trace costs the run time, so it isn't recorded in vain."""

from __future__ import annotations

import json

from raylaunch import cli
from raylaunch.cli import profile


def test_no_trace_is_recorded_in_vain(monkeypatch, tmp_path, capsys):
    recorded = []
    monkeypatch.setattr(profile, "record_trace", lambda *about: recorded.append(about) or b"{}")
    assert cli.main(["profile", "run", "-o", str(tmp_path / "missing" / "trace.json")]) == 2
    assert str(tmp_path / "missing") in capsys.readouterr().err
    assert recorded == []


def test_a_program_learns_where_the_trace_is(monkeypatch, tmp_path, capsys):
    monkeypatch.setattr(profile, "record_trace", lambda *about: b"{}")
    path = tmp_path / "trace.json"
    assert cli.main(["profile", "run", "--rank", "3", "--json", "-o", str(path)]) == 0
    assert json.loads(capsys.readouterr().out) == {"rank": 3, "trace": str(path)}
    assert path.read_text() == "{}"
