"""The failure of a command, read from torch's error file or the end of its stderr."""

from __future__ import annotations

import json
import re
from types import SimpleNamespace

import pytest

from raylaunch._internal.failures.causes import Cause, Origin
from raylaunch._internal.failures.classification import is_collateral
from raylaunch._internal.failures.endings import Ending, EndKind
from raylaunch._internal.workers.forks import failure_details
from tests.helpers.endings import explain, record_uncaught
from tests.helpers.scenario import is_fatal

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
        return explain(ending, tmp_path)

    return tell


def record(message, trace="Traceback ..."):
    return {"message": {"message": message, "extraInfo": {"py_callstack": trace, "timestamp": "1"}}}


def test_what_torch_records_comes_first(told):
    ending = told(recorded=record("KeyError: 'loss'"), printed="something else\n")
    assert (ending.kind, ending.exit_code, ending.error_type) == (EndKind.RAISED, 1, "KeyError")
    assert ending.message == "'loss'"
    assert ending.traceback == "Traceback ..."
    assert not ending._cause.is_collateral


@pytest.mark.parametrize(
    ("error", "cause"),
    [(OSError(), Cause.EXCEPTION), (RuntimeError("CUDA driver error: unknown error"), Cause.DEVICE_ERROR)],
)
def test_a_script_records_the_cause_of_its_exception(told, tmp_path, error, cause):
    record_uncaught(error, tmp_path)
    assert told()._cause is cause


def test_a_fork_records_its_exception(told, tmp_path):
    try:
        try:
            raise RuntimeError(GLOO.partition(": ")[2])
        except RuntimeError as lost:
            raise ValueError("no more training") from lost
    except ValueError as error:
        record_uncaught(error, tmp_path)
    ending = told(printed="Traceback (most recent call last):\nKeyError: later\n")
    assert (ending.error_type, ending.message) == ("ValueError", "no more training")
    assert "Connection closed by peer" in ending.traceback
    assert ending._cause.is_collateral


@pytest.mark.parametrize("ending", [EXITED, Ending(EndKind.SIGNALED, signal=11)])
@pytest.mark.parametrize("error", ["raylaunch.StateError: no state", GLOO])
def test_a_traceback_in_stderr_is_shown_and_decides_nothing(told, ending, error):
    trace = f'Traceback (most recent call last):\n  File "a.py", line 1, in <module>\n{error}'
    explained = told(ending, printed=trace)
    assert explained.traceback == trace
    assert (explained.error_type, is_fatal(explained), explained._cause.is_collateral) == ("", False, False)


def test_a_recorded_exception_explains_a_crash_only_if_it_was_uncaught(told, tmp_path):
    aborted = Ending(EndKind.SIGNALED, signal=6)
    assert told(aborted, recorded=record("KeyError: 'handled'")) == aborted
    record_uncaught(ValueError("uncaught"), tmp_path)
    assert told(aborted).error_type == "ValueError"


def test_without_a_traceback_the_last_line_counts(told):
    ending = told(Ending(EndKind.EXITED, exit_code=3), printed="reading\nthe data is not there\n\n")
    assert (ending.message, ending.exit_code) == ("the data is not there", 3)
    assert ending.traceback == "reading\nthe data is not there\n"


@pytest.mark.parametrize("printed", ["", "a warning\n"])
def test_a_full_disk_explains_an_unexplained_end(told, monkeypatch, tmp_path, printed):
    monkeypatch.setattr(failure_details.shutil, "disk_usage", lambda _: SimpleNamespace(total=1, free=0))
    assert re.search(f"no space.*{tmp_path}", told(printed=printed).message)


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
def test_consequences_of_a_peers_end_are_collateral(told, text, collateral):
    assert told(recorded=record(text))._cause.is_collateral is collateral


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
    assert ending._cause.is_collateral is collateral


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
    assert (ending.message, ending._cause.is_collateral) == (f"torch's watchdog: {reason}", collateral)


@pytest.mark.parametrize(
    ("message", "collateral"),
    [
        ("NCCL operation timed out", True),
        ("NCCL Async Error: remote process exited or there was a network error \nNCCL Last Error: ", True),
        ("NCCL AllReduce failed: invalid usage (run with NCCL_DEBUG=WARN for details) \nNCCL Last Error: ", False),
    ],
)
def test_torch_2_16_raises_runtime_errors_for_nccl(told, message, collateral):
    assert (
        told(recorded=record(f"RuntimeError: {message}"))._cause.is_collateral
        is is_collateral(RuntimeError(message))
        is collateral
    )


@pytest.mark.parametrize("rubbish", ["", "{", "[]", '{"message": 5}', '{"message": {}}', '"text"', "{}"])
def test_a_malformed_error_file_is_ignored(told, rubbish):
    assert told(recorded=rubbish).kind is EndKind.EXITED
    assert told(recorded=rubbish, printed=b"\xff\xfe\n").kind is EndKind.EXITED


def test_a_message_may_be_plain_text(told):
    assert told(recorded={"message": "out of luck"}).message == "out of luck"


def test_only_a_crash_has_an_explanation(told):
    for number in (9, 15):
        assert told(Ending(EndKind.SIGNALED, signal=number), printed="step 7\n").message == ""
    assert told(Ending(EndKind.SIGNALED, signal=6), printed="what(): no\n").message.endswith("what(): no")
    assert told(Ending(EndKind.RETURNED), printed="fine\n") == Ending(EndKind.RETURNED)


def test_only_the_end_of_stderr_is_read(told):
    assert told(printed="x" * 5_000_000 + "\nthe end\n").message == "the end"


@pytest.mark.parametrize("title", ["Last error:\n", "NCCL Last Error: "])
@pytest.mark.parametrize(
    ("name", "last_error", "collateral", "ambiguous"),
    [
        ("ncclSystemError", "creating /dev/shm/nccl-a (size 9), error: No space left on device (28)", False, False),
        ("ncclSystemError", "attaching to /dev/shm/nccl-a (size 9), error: No such file or directory (2)", True, True),
        ("ncclInternalError", "Message truncated", True, True),
        ("ncclInternalError", "Connection closed by remote peer", True, False),
    ],
)
def test_the_last_error_of_nccl_decides_and_is_quoted(told, *, title, name, last_error, collateral, ambiguous):
    ending = told(recorded=record(f"DistBackendError: NCCL error\n{name}: failed.\n{title}{last_error}"))
    assert (ending._cause.is_collateral, ending._cause.origin is Origin.PEER_OR_NODE) == (collateral, ambiguous)
    assert last_error in ending.describe()
