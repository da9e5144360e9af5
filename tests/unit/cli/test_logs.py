"""`raylaunch logs`: which output is shown, and how."""

from __future__ import annotations

import re
import tracemalloc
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
    reader = LogReader(str(tmp_path / "r"), pattern)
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


@pytest.mark.slow
def test_a_search_reaches_the_beginning_of_a_large_file_with_little_memory(tmp_path, folder):
    with (folder / "stdout.log").open("wb") as file:
        file.write(b"found first\n")
        file.seek(100 << 20)  # The hole reads as one very long line.
        file.write(b"\nfound last\nend\n")
    tracemalloc.start()
    try:
        assert shown(tmp_path, 100, "found")["stdout"] == b"found first\nfound last\n"
        _, peak_bytes = tracemalloc.get_traced_memory()
    finally:
        tracemalloc.stop()
    assert peak_bytes < 10 << 20


@pytest.mark.parametrize("block_bytes", range(2, 20))
def test_lines_are_counted_across_the_blocks_of_the_search(tmp_path, monkeypatch, block_bytes):
    monkeypatch.setattr(logs, "SEARCH_BLOCK_BYTES", block_bytes)
    lines = [b"\n", b"found\n", b"a much longer line\n", b"\n", b"found\n", b"12\n", b"end"]
    path = tmp_path / "log"
    path.write_bytes(b"".join(lines))
    for count in range(1, 9):
        assert path.read_bytes()[tail_offset(str(path), count) :] == b"".join(lines[-count:])
    if block_bytes > len(b"found\n"):
        assert tail_offset(str(path), 2, re.compile(b"^found$")) == 1


def test_a_pattern_and_a_log_may_have_bytes_that_are_no_text(tmp_path, folder):
    (folder / "stdout.log").write_bytes(b"caf\xe9\ntea\n")
    assert shown(tmp_path, 5, "caf\udce9")["stdout"] == b"caf\xe9\n"
