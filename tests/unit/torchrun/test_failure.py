"""What a user sees of a failed run: the exit code, the table, the error file."""

from __future__ import annotations

import json
import re
import time

import pytest

from raylaunch._internal.core.driver.console_logging import recent_output
from raylaunch._internal.failures.causes import Cause
from raylaunch._internal.failures.endings import Ending, EndKind, Failure
from raylaunch._internal.failures.errors import (
    ConfigError,
    PlacementTimeoutError,
    RunFailedError,
    RunPausedError,
    RunStoppedError,
)
from raylaunch._internal.torchrun.execution import SignalExit
from raylaunch._internal.torchrun.failure import exit_code, failure_report, failure_table, propagate_error_file


def failed(*failures: Failure, journal: str = "") -> RunFailedError:
    by_rank = {failure.rank: failure for failure in failures if failure.rank is not None}
    return RunFailedError("the run failed", failures[0], by_rank, "job", journal)


def failure(kind: EndKind, rank: int = 1, **ending) -> Failure:
    where = {"local_rank": rank, "node_id": "3f2a" * 14, "address": "10.0.0.7", "pid": 71, "generation": 2}
    return Failure(Ending(kind, **ending), rank=rank, _phase="running", _monotonic_time=time.monotonic(), **where)


@pytest.mark.parametrize(
    ("error", "code"),
    [
        (failed(failure(EndKind.EXITED, exit_code=3)), 3),
        (failed(failure(EndKind.EXITED, exit_code=255)), 255),
        (failed(failure(EndKind.EXITED, exit_code=-1)), 255),
        (failed(failure(EndKind.SIGNALED, signal=9)), 137),
        (failed(failure(EndKind.SIGNALED, signal=11)), 139),
        (failed(failure(EndKind.NODE_OUT_OF_MEMORY)), 137),
        (failed(failure(EndKind.RAISED, error_type="ValueError")), 1),
        (failed(failure(EndKind.NODE_LOST)), 1),
        (failed(failure(EndKind.CANNOT_WORK, message="no such file")), 1),
        (RunFailedError("no rank failed"), 1),
        (PlacementTimeoutError("no room"), 1),
        (RunStoppedError("`raylaunch stop` was called"), 130),
        (RunPausedError("the program has called state.pause()"), 75),
        (ConfigError("--nnodes=0"), 2),
        (ConnectionError("no cluster"), 1),
        (KeyboardInterrupt(), 130),
        (SignalExit(15), 143),
        (SignalExit(1), 129),
    ],
)
def test_exit_code(error, code):
    assert exit_code(error) == code


def test_the_table_begins_with_the_root_cause():
    cause = failure(
        EndKind.EXITED, 1, exit_code=3, traceback="Traceback (most recent call last):\n  boom\nValueError: x"
    )
    other = failure(EndKind.EXITED, 0, exit_code=1, _cause=Cause.LOST_PEER)
    table = failure_table("train.py", failed(cause, other, journal="/logs/job/journal.jsonl"))
    for wanted in (
        "train.py FAILED",
        "rank      : 1 (local_rank: 1)",
        "host      : 10.0.0.7",
        f"node      : {'3f2a' * 14}",
        "pid       : 71",
        "exitcode  : 3",
        "stderr    : /logs/job/generation_2/1/stderr.log",
        "traceback:",
        "ValueError: x",
        "journal: /logs/job/journal.jsonl",
    ):
        assert wanted in table, table
    assert re.search(r"time +: \d{4}-\d\d-\d\d \d\d:\d\d:\d\d\.\d{3}\n", table)
    assert table.index("Root cause:") < table.index("Other failures:")
    assert re.search(r"rank 0 .*exit code 1 +<- caused", table)


def test_the_table_has_the_traceback_only_if_the_console_lacks_it(caplog):
    caplog.set_level("INFO", "raylaunch")
    lines = ["Traceback (most recent call last):\n", '  File "a.py", line 1\n', "ValueError: odd shape\n"]
    ending = {"exit_code": 1, "error_type": "ValueError", "message": "odd shape", "traceback": "".join(lines)}
    error = failed(*(failure(EndKind.RAISED, rank, **ending) for rank in range(4)))
    assert failure_report("train.py", error).count("odd shape") == 1
    for line in lines:
        recent_output.add("stderr", f"[rank2]: {line}".encode())
    assert "Traceback" not in failure_report("train.py", error)


def test_the_report_ends_with_the_failing_line_and_the_whole_first_line_of_a_long_message():
    message = "too long, " * 50 + "so use a smaller batch" + "\ndetail" * 100
    traceback = f'  File "a.py", line 7, in train\n    model(batch)\nValueError: {message}\n'
    ending = {"error_type": "ValueError", "message": message, "traceback": traceback}
    error = failed(*(failure(EndKind.RAISED, rank, **ending) for rank in range(20)))
    error.message = error.root_cause.describe()
    end = "\n".join(failure_report("train.py", error).splitlines()[-10:])
    assert "model(batch)" in end
    assert "use a smaller batch" in end


def test_the_table_names_signals_and_last_lines():
    table = failure_table("train.py", failed(failure(EndKind.SIGNALED, signal=9, traceback="one\ntwo\n")))
    assert "exitcode  : -9 (SIGKILL)" in table
    assert "stderr:\n    one\n    two" in table


def test_the_table_of_a_thousand_ranks_is_short():
    others = [
        failure(EndKind.RAISED, rank, error_type="RuntimeError", _cause=Cause.LOST_PEER) for rank in range(2, 1000)
    ]
    table = failure_table("train.py", failed(failure(EndKind.SIGNALED, signal=9), *others))
    assert len(table.splitlines()) < 60
    assert "and 982 more" in table


def test_a_run_without_room_has_its_message():
    table = failure_table("train.py", PlacementTimeoutError("no room for 9 x {CPU: 1}"))
    assert "no room for 9 x {CPU: 1}" in table
    assert "Root cause" not in table


def test_an_outer_launcher_gets_the_root_cause(tmp_path, monkeypatch):
    monkeypatch.setenv("TORCHELASTIC_ERROR_FILE", str(tmp_path / "mine.json"))
    propagate_error_file(failed(failure(EndKind.RAISED, error_type="ValueError", message="x", traceback="Trace")))
    found = json.loads((tmp_path / "mine.json").read_text())["message"]
    assert found["message"] == "ValueError: x"
    assert found["extraInfo"]["py_callstack"] == "Trace"
    assert found["errorCode"] == 1


def test_the_ranks_error_file_is_passed_on(tmp_path, monkeypatch):
    theirs = tmp_path / "job" / "generation_2" / "1" / "error.json"
    theirs.parent.mkdir(parents=True)
    theirs.write_text(json.dumps({"message": {"message": "from record", "extraInfo": {"timestamp": "7"}}}))
    monkeypatch.setenv("TORCHELASTIC_ERROR_FILE", str(tmp_path / "mine.json"))
    error = failed(failure(EndKind.EXITED, exit_code=3), journal=str(tmp_path / "job" / "journal.jsonl"))
    propagate_error_file(error)
    assert json.loads((tmp_path / "mine.json").read_text())["message"]["message"] == "from record"
