"""The journal's file when it can only be written slowly, and when another version has written it."""

from __future__ import annotations

import socket
import threading
import time

import pytest

from raylaunch._internal.core.coordinator.journal import Journal, read
from raylaunch._internal.core.protocol.events import Tick
from raylaunch._internal.core.protocol.record import read_header


def test_a_slow_file_delays_nothing(tmp_path, monkeypatch):
    written, go_on = [], threading.Event()

    class SlowFile:
        def write(self, data: bytes) -> int:
            go_on.wait()
            written.append(data)
            return len(data)

        def close(self) -> None:
            pass

    journal = Journal(str(tmp_path), "slow")
    while read_header(journal.path) is None:  # its thread writes it
        time.sleep(0.01)
    journal._file.close()
    monkeypatch.setattr(journal, "_file", SlowFile())
    for number in range(1, 1001):
        journal.record(number, [Tick(at=float(number))])
    assert written == []
    go_on.set()
    journal.close()
    (tmp_path / "copy").write_bytes(b"".join(written))
    assert [entry.seq for entry in read(str(tmp_path / "copy"))] == list(range(1, 1001))


def test_the_header_relates_both_clocks(tmp_path):
    before = time.time()
    journal = Journal(str(tmp_path), "run-1")
    journal.close()
    header = read_header(journal.path)
    assert (header.run, header.host) == ("run-1", socket.gethostname())
    assert before <= header.time <= time.time()
    assert header.clock <= time.monotonic()


def test_unknown_fields_are_ignored(tmp_path):
    path = tmp_path / "journal.jsonl"
    path.write_text('{"seq": 1, "event": "Tick", "at": 2.0, "added_later": [1]}\n')
    assert [entry.event for entry in read(str(path))] == [Tick(at=2.0)]


def test_a_missing_required_field_is_refused_with_its_line(tmp_path):
    path = tmp_path / "journal.jsonl"
    path.write_text('{"seq": 1, "event": "BundlesPlaced", "at": 2.0}\n')
    with pytest.raises(ValueError, match="line 1"):
        list(read(str(path)))
