"""The failure of a command, read from torch's error file or the end of its stderr."""

from __future__ import annotations

import json
import re
import subprocess
import sys
from types import SimpleNamespace

import pytest

from raylaunch.core.rank.collateral import is_collateral
from raylaunch.errors import Ending, EndKind
from raylaunch.plugins.scripts import failure_report
from raylaunch.plugins.scripts.failure_report import explain_ending

EXITED = Ending(EndKind.EXITED, exit_code=1)
GLOO = "RuntimeError: [/pytorch/third_party/gloo/gloo/transport/tcp/pair.cc:553] Connection closed by peer [10.0.0.1]:1"


@pytest.fixture
def told(tmp_path):
    """Return the report of an ending, with this error file and this stderr."""

    def tell(ending=EXITED, *, recorded=None, printed=None):
        if recorded is not None:
            (tmp_path / "error.json").write_text(recorded if isinstance(recorded, str) else json.dumps(recorded))
        if printed is not None:
            (tmp_path / "stderr.log").write_bytes(printed.encode() if isinstance(printed, str) else printed)
        return explain_ending(ending, str(tmp_path / "error.json"), str(tmp_path / "stderr.log"))

    return tell


def record(message, trace="Traceback ..."):
    return {"message": {"message": message, "extraInfo": {"py_callstack": trace, "timestamp": "1"}}}


def test_what_torch_records_comes_first(told):
    ending = told(recorded=record("KeyError: 'loss'"), printed="something else\n")
    assert (ending.kind, ending.exit_code, ending.error_type) == (EndKind.EXITED, 1, "KeyError")
    assert ending.message == "KeyError: 'loss'"
    assert ending.traceback == "Traceback ..."
    assert not ending.collateral


def test_a_fork_records_its_exception(told, tmp_path):
    try:
        try:
            raise RuntimeError(GLOO.partition(": ")[2])
        except RuntimeError as lost:
            raise ValueError("no more training") from lost
    except ValueError as error:
        failure_report.write_error_file(error, str(tmp_path / "error.json"), skip_frames=0)
    ending = told(printed="Traceback (most recent call last):\nKeyError: later\n")
    assert (ending.error_type, ending.message) == ("ValueError", "ValueError: no more training")
    assert "Connection closed by peer" in ending.traceback
    assert ending.collateral
    failure_report.write_error_file(KeyError(), str(tmp_path / "error.json"), skip_frames=0)  # torch's record is kept
    assert told().error_type == "ValueError"


def test_a_traceback_is_found_between_other_lines(told):
    trace = 'Traceback (most recent call last):\n  File "a.py", line 1, in <module>\nmy.Error: no such\n  column\n'
    ending = told(printed=f"a warning\n{trace}")
    assert (ending.error_type, ending.message) == ("my.Error", "my.Error: no such\n  column")
    assert ending.traceback == trace
    assert ending.describe() == "exited with code 1 (my.Error: no such ...)"


def test_later_tracebacks_of_others_are_ignored(told):
    """They come from an object collected at exit, from a thread, and from a child process that fails later."""
    text = """
import multiprocessing, threading
class Late:
    def __del__(self): raise KeyError("collected")
def child(): raise KeyError("child")
late = Late()
for kind in (threading.Thread, multiprocessing.get_context("fork").Process):
    one = kind(target=child); one.start(); one.join()
try:
    raise ValueError("its own")
finally:
    import atexit; atexit.register(child)
"""
    done = subprocess.run([sys.executable, "-c", text], capture_output=True, text=True, check=False)
    assert done.stderr.count("\nKeyError") == 4
    ending = told(printed=done.stderr)
    assert (ending.error_type, ending.message) == ("ValueError", "ValueError: its own")
    assert "KeyError" not in ending.traceback
    thread = "Exception in thread Thread-1 (f):\nTraceback (most recent call last):\n  File x\nKeyError: 1\n"
    assert told(printed=thread).error_type == "KeyError"  # there is no other report


def test_without_a_traceback_the_last_line_counts(told):
    ending = told(Ending(EndKind.EXITED, exit_code=3), printed="reading\nthe data is not there\n\n")
    assert (ending.message, ending.exit_code) == ("the data is not there", 3)
    assert ending.traceback == "reading\nthe data is not there\n"


@pytest.mark.parametrize("printed", ["", "a warning\n"])
def test_a_full_disk_explains_an_unexplained_end(told, monkeypatch, tmp_path, printed):
    monkeypatch.setattr(failure_report.shutil, "disk_usage", lambda _: SimpleNamespace(total=1, free=0))
    assert re.search(f"no space.*{tmp_path}", told(printed=printed).message)
    assert told(printed="Traceback (most recent call last):\nKeyError: 1\n").message == "KeyError: 1"


@pytest.mark.skipif(sys.version_info < (3, 11), reason="exception groups are of Python 3.11")
def test_an_exception_group_is_named_by_its_line(told):
    text = "raise __builtins__.ExceptionGroup('many', [ValueError('a'), TypeError('b')]) from KeyError('c')"
    done = subprocess.run([sys.executable, "-c", text], capture_output=True, text=True, check=False)
    ending = told(printed=f"a warning\n{done.stderr}")
    assert ending.error_type == "ExceptionGroup"
    assert ending.message.startswith("ExceptionGroup: many (2 sub-exceptions)\n")
    assert "TypeError: b" in ending.traceback
    assert told(printed=f"{done.stderr}\nTraceback (most recent call last):\nOSError: late\n").error_type == "OSError"


@pytest.mark.parametrize("how", ["recorded", "printed"])
@pytest.mark.parametrize(
    ("text", "collateral"),
    [
        (GLOO, True),
        ("torch.distributed.DistNetworkError: The client socket has timed out", True),
        ("DistNetworkError: The client socket has timed out", True),  # as torch's @record writes it
        ("torch.distributed.elastic.multiprocessing.errors.ChildFailedError: x", False),
        ("torch.distributed.DistBackendError: ncclInvalidUsage", False),
        ("RuntimeError: Connection closed by peer", False),  # not torch's
    ],
)
def test_consequences_of_a_peers_end_are_collateral(told, how, text, collateral):
    if how == "recorded":
        assert told(recorded=record(text)).collateral is collateral
    else:
        trace = f'[rank0]: Traceback (most recent call last):\n[rank0]:   File "a.py", line 1\n[rank0]: {text}\n'
        assert told(printed=trace).collateral is collateral
        assert told(printed=trace.replace("[rank0]: ", "")).collateral is collateral


@pytest.mark.parametrize(
    ("reason", "collateral"),
    [
        ("NCCL error: remote process exited or there was a network error\nncclRemoteError: ...", True),
        ("[Rank 0] Watchdog caught collective operation timeout: WorkNCCL(SeqNum=4) ran for 600011 milliseconds", True),
        ("CUDA error: an illegal memory access was encountered", False),
    ],
)
def test_the_reason_of_torchs_watchdog_is_found(told, reason, collateral):
    """It is printed before the stacks, which all handlers of SIGABRT print."""
    said = f"[PG ID 0 PG GUID 0(default_pg) Rank 0] Process group watchdog thread terminated with exception: {reason}"
    stack = "\nException raised from run at ProcessGroupNCCL.cpp:1 (most recent call first):\n" + "frame #0: x\n" * 5000
    thrown = f"terminate called after throwing an instance of 'c10::DistBackendError'\n  what():  {said}{stack}"
    ending = told(Ending(EndKind.SIGNALED, signal=6), printed=f"[rank0]:[E1218 20:27:21 x.cpp:1] {said}{stack}{thrown}")
    assert ending.message == f"torch's watchdog: {reason}"
    assert ending.collateral is collateral


@pytest.mark.parametrize(
    ("reason", "collateral"),
    [
        ("timeout - timeout watchdog detected operation timeout", True),
        ("error - nccl hit async error: remote process exited or there was a network error", True),
        ("error - nccl hit async error: unhandled cuda error (run with NCCL_DEBUG=INFO for details)", False),
        ("error - NCCL Async Error: invalid usage (run with NCCL_DEBUG=WARN for details) \nNCCL Last Error: x", False),
    ],
)
def test_the_reason_of_the_watchdog_of_torch_2_16_is_found(told, reason, collateral):
    said = f"[rank1]:[E1226 x.cpp:1] [TC][rank=1][name=0] Aborting process on rank 1 due to {reason}"
    ending = told(Ending(EndKind.SIGNALED, signal=6), printed=f"{said}\nFatal Python error: Aborted\n")
    assert (ending.message, ending.collateral) == (f"torch's watchdog: {reason}", collateral)


@pytest.mark.parametrize(
    ("message", "collateral"),
    [
        ("NCCL operation timed out", True),
        ("NCCL Async Error: remote process exited or there was a network error \nNCCL Last Error: ", True),
        ("NCCL AllReduce failed: invalid usage (run with NCCL_DEBUG=WARN for details) \nNCCL Last Error: ", False),
    ],
)
def test_torch_2_16_raises_runtime_errors_for_nccl(told, message, collateral):
    printed = f'Traceback (most recent call last):\n  File "a.py", line 1\nRuntimeError: {message}\n'
    assert told(printed=printed).collateral is is_collateral(RuntimeError(message)) is collateral


@pytest.mark.parametrize("rubbish", ["", "{", "[]", '{"message": 5}', '{"message": {}}', '"text"', "{}"])
def test_a_malformed_error_file_is_ignored(told, rubbish):
    assert told(recorded=rubbish).kind is EndKind.EXITED
    assert told(recorded=rubbish, printed=b"\xff\xfe\n").kind is EndKind.EXITED


def test_a_message_may_be_plain_text(told):
    assert told(recorded={"message": "out of luck"}).message == "out of luck"


def test_only_a_crash_has_an_explanation(told):
    for number in (9, 15):
        assert told(Ending(EndKind.SIGNALED, signal=number), printed="step 7\n").message == ""
    assert told(Ending(EndKind.SIGNALED, signal=6), printed="what(): no\n").message == "what(): no"
    assert told(Ending(EndKind.RETURNED), printed="fine\n") == Ending(EndKind.RETURNED)


def test_only_the_end_of_stderr_is_read(told):
    assert told(printed="x" * 5_000_000 + "\nthe end\n").message == "the end"
