"""The journal's file when it can't be written, or only slowly."""

from __future__ import annotations

import socket
import threading
import time

from raylaunch._internal.core.coordinator.journal import Journal, read, read_header
from raylaunch._internal.core.protocol.events import Tick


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
