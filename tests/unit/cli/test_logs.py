"""`raylaunch logs`: which output is shown, and how."""

from __future__ import annotations

import re
from pathlib import Path

import pytest

from raylaunch._internal.cli import logs
from raylaunch._internal.cli.logs import LogReader, LogSelection, parse_ranks, tail_offset
from raylaunch._internal.failures.errors import ConfigError
from raylaunch._internal.plugins.status.coordinator import Activity, RunStatus
from raylaunch._result import Costs


def test_ranks_are_given_as_ranges():
    assert parse_ranks("3, 8-10,9") == [3, 8, 9, 10]
    for bad in ("", "3-", "5-3", "all", "-1", "1,,2"):
        with pytest.raises(ConfigError, match="3,8-15"):
            parse_ranks(bad)


def test_only_ranks_of_the_run_are_awaited():
    status = RunStatus(
        *("run", Activity.TRAINING, 4, 2, 8, 3, 0.0, "", None, 0, 0, 3, -1, 0.0, 0, 0.0, Costs(), (), (), (), 0.0)
    )
    assert LogSelection([7, 0]).resolve(status) == (3, [0, 7])  # the group may grow
    with pytest.raises(ConfigError, match="99"):
        LogSelection([0, 99]).resolve(status)


@pytest.fixture
def folder(tmp_path: Path) -> Path:
    """The folder of rank 3 in the first generation of run `r`."""
    path = tmp_path / "r" / "generation_1" / "3"
    path.mkdir(parents=True)
    return path


def shown(tmp_path: Path, lines: int | None, pattern: str = "") -> dict[str, bytes]:
    """What a node returns of rank 3, by stream."""
    reader = LogReader(str(tmp_path), "r", pattern, 0.0)
    assert reader.find(1, range(8)) == {3}
    reader.follow(1, [3], lines, prefixed=False)
    found = {"stdout": b"", "stderr": b""}
    while output := reader.read(ended=True):
        for source, data in output:
            found[source.stream] += data
    return found


def test_only_the_last_lines_are_shown(tmp_path, folder):
    (folder / "stdout.log").write_bytes(b"".join(b"step %d\n" % step for step in range(300_000)) + b"no end")
    (folder / "stderr.log").write_bytes(b"")
    assert shown(tmp_path, 3) == {"stdout": b"step 299998\nstep 299999\nno end", "stderr": b""}
    assert shown(tmp_path, 2, "step [0-9]*7$")["stdout"] == b"step 299987\nstep 299997\n"
    assert shown(tmp_path, None, "99999")["stdout"] == b"step 99999\nstep 199999\nstep 299999\n"
    assert shown(tmp_path, 0)["stdout"] == b""


def test_a_progress_bar_is_one_line(tmp_path, folder):
    bar = b"".join(b"\r%3d%%" % percent for percent in range(101))
    (folder / "stderr.log").write_bytes(b"begins\n" + bar + b"\nends\r\n")
    assert shown(tmp_path, 2)["stderr"] == b"100%\nends\r\n"
    assert shown(tmp_path, 9, "50%")["stderr"] == b""


def test_the_search_of_large_files_is_bounded(tmp_path, monkeypatch):
    monkeypatch.setattr(logs, "MAX_SEARCH_BYTES", 10)
    path = tmp_path / "log"
    path.write_bytes(b"found\n" + b"1234\n" * 10)
    assert tail_offset(str(path), 1, re.compile(b"found")) == path.stat().st_size
    assert tail_offset(str(path), 2) == path.stat().st_size - 10
    assert tail_offset(str(path), 1000) == path.stat().st_size - 10
