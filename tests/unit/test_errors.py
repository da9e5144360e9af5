"""A run's error is also an instance of its cause's type where that is possible, and always pickles."""

from __future__ import annotations

import dataclasses
import enum
import pickle
import re
import subprocess
import threading
import traceback
import urllib.error

import pytest

from raylaunch._internal.failures.causes import Cause
from raylaunch._internal.failures.classification import ending_of
from raylaunch._internal.failures.endings import Ending, EndKind, Failure
from raylaunch._internal.failures.errors import (
    MESSAGE_LIMIT,
    CheckpointError,
    ConfigError,
    NotFiniteError,
    PlacementTimeoutError,
    RunFailedError,
    RunInUseError,
    RunPausedError,
    RunStoppedError,
    StateError,
    _combine_with_cause,
)
from raylaunch._internal.failures.tracebacks import TRACEBACK_LIMIT
from raylaunch._internal.torchrun.failure import exit_code
from tests.helpers.messages import message_pattern


class Needy(Exception):
    def __init__(self, one, *, two):
        super().__init__(one)
        self.two = two


class PickyNew(Exception):
    def __new__(cls, argument):
        return super().__new__(cls, argument)

    def __init__(self, argument):
        super().__init__(argument)


class Slotted(ValueError):
    __slots__ = ("extra",)


class Final(Exception):
    def __init_subclass__(cls, **kwargs):
        raise TypeError("no subclasses")


FAILURE = Failure(Ending(EndKind.RAISED, error_type="X", traceback="Traceback: ..."), rank=2, node_id="ab" * 20, pid=7)


def failed(cause):
    return _combine_with_cause(RunFailedError("it failed", FAILURE, {2: FAILURE}, "r1", "/j"), cause)


@pytest.mark.parametrize(
    "cause",
    [
        ValueError("no"),
        UnicodeDecodeError("utf8", b"x", 0, 1, "bad"),
        subprocess.CalledProcessError(3, ["x"]),
        FileNotFoundError(2, "no such file", "name"),
        KeyError("k"),
        ImportError("no", name="x"),
        Needy(1, two=2),
        PickyNew(1),
        Slotted("s"),
        StateError("no"),
        CheckpointError("no"),
        NotFiniteError("no"),
        StopAsyncIteration.__base__("plain"),
    ],
    ids=lambda cause: type(cause).__name__,
)
def test_the_error_has_the_causes_type(cause):
    error = failed(cause)
    assert isinstance(error, type(cause))
    assert isinstance(error, RunFailedError)
    assert error.__cause__ is cause
    assert "it failed" in str(error)
    assert "Traceback: ..." in str(error)
    again = pickle.loads(pickle.dumps(error))
    assert isinstance(again, RunFailedError)
    assert str(again) == str(error)
    assert again.failures == {2: FAILURE}


class UsersConfigError(KeyError, ConfigError):
    pass


@pytest.mark.parametrize(
    "cause_class",
    [ConfigError, RunInUseError, UsersConfigError, RunStoppedError, RunPausedError, PlacementTimeoutError],
)
def test_a_ranks_error_does_not_change_the_outcome_of_the_run(cause_class):
    error = failed(cause_class("from the rank, or from a run that the rank has started"))
    for copy in (error, pickle.loads(pickle.dumps(error))):
        assert isinstance(copy, RunFailedError)
        assert not isinstance(copy, (ConfigError, RunStoppedError, PlacementTimeoutError))
        assert type(copy.__cause__) is cause_class
        assert exit_code(copy) == 1


class Coded(Exception):
    """Its constructor accepts its own `args`, but then computes other values."""

    __slots__ = ("code",)
    retries = 0

    def __init__(self, code):
        super().__init__(f"failed with {code}")
        self.code = code
        self.retries = 2

    @property
    def is_server_error(self):
        return self.code >= 500


class MissingShard(OSError):
    def __init__(self, *, shard):
        super().__init__(2, "no such shard", f"shard-{shard}")


@dataclasses.dataclass(frozen=True)
class Frozen(Exception):
    step: int


class Dynamic(Exception):
    def __getattr__(self, name):
        if name != "status":
            raise AttributeError(name)
        return self.args[0]


class Clashing(Exception):
    def __init__(self):
        self.run_id = "the tracker's"
        self.failures = 3

    @property
    def message(self):
        return f"{self.failures} failures"

    def summary(self):
        return self.message


@pytest.mark.parametrize(
    ("cause", "names"),
    [
        (subprocess.CalledProcessError(returncode=3, cmd=["x"], output=b"text"), "returncode cmd stdout stderr"),
        (FileNotFoundError(2, "no such file", "name"), "errno strerror filename filename2"),
        (MissingShard(shard=7), "errno filename"),
        (UnicodeDecodeError("utf8", b"x", 0, 1, "bad"), "object start end reason"),
        (ImportError("no", name="x"), "name msg"),
        (AttributeError("no", name="x", obj=threading.Lock()), "name"),
        (Needy(1, two=2), "two"),
        (Coded(503), "code retries is_server_error"),
        (Frozen(step=7), "step"),
        (Dynamic(404), "status"),
    ],
    ids=lambda value: type(value).__name__,
)
def test_the_error_has_the_causes_attributes(cause, names):
    for error in (failed(cause), pickle.loads(pickle.dumps(failed(cause)))):
        assert isinstance(error, type(cause))
        assert str(error.__cause__) == str(cause)
        for name in ("args", *names.split()):
            assert getattr(error, name) == getattr(cause, name), name
        assert not hasattr(error, "no_such_name")
        assert "it failed" in "".join(traceback.format_exception(error))


def test_the_errors_own_attributes_take_precedence():
    error = failed(Clashing())
    assert isinstance(error, Clashing)
    assert (error.message, error.run_id, error.failures) == ("it failed", "r1", {2: FAILURE})
    assert error.summary() == error.__cause__.message == "3 failures"


def test_an_attribute_that_cannot_be_pickled_leaves_the_others_intact():
    with open(__file__, "rb") as response:
        cause = urllib.error.HTTPError("http://host/data", 503, "busy", {}, response)
        error = pickle.loads(pickle.dumps(failed(cause)))
    assert isinstance(error, urllib.error.HTTPError)
    assert error.code == 503
    assert "busy" in "".join(traceback.format_exception(error))


def test_the_text_has_the_traceback_and_ends_with_the_failing_line():
    trace = 'Traceback (most recent call last):\n  File "train.py", line 7, in load\n    check()\nValueError: no column'
    ending = Ending(EndKind.RAISED, error_type="ValueError", message="no column", traceback=trace)
    failure = Failure(ending, rank=2, _phase="running")
    lines = str(RunFailedError(failure.describe(), failure, {2: failure}, "r1", "/j")).splitlines()
    assert lines[0].endswith("no column")
    assert lines.count("ValueError: no column") == 1
    assert lines[-1].strip() == "check()"


def test_an_uncaught_error_has_the_traceback_that_the_console_has_not_shown(monkeypatch):
    error = failed(ValueError("no"))
    monkeypatch.setattr("sys.last_value", error, raising=False)
    assert str(error).count("Traceback: ...") == 1
    assert "it failed" in str(error).splitlines()[-3:]


@pytest.mark.parametrize("cause", [SystemExit(3), KeyboardInterrupt(), StopIteration(1), StopAsyncIteration(), Final()])
def test_unusual_types_become_the_plain_error(cause):
    error = failed(cause)
    assert type(error) is RunFailedError
    assert error.__cause__ is cause
    assert pickle.loads(pickle.dumps(error)).run_id == "r1"


@pytest.mark.parametrize("kind", [PlacementTimeoutError, RunFailedError])
def test_every_kind_of_failed_run_pickles(kind):
    error = kind("no room", None, {}, "r1", "/j")
    again = pickle.loads(pickle.dumps(error))
    assert type(again) is kind
    assert str(again) == str(error)


def test_only_errors_of_the_devices_and_of_the_network_between_ranks_are_device_errors():
    import torch

    device_errors = [torch.OutOfMemoryError, torch.AcceleratorError]
    for kind in [*device_errors, ConnectionResetError, KeyError, RuntimeError]:
        assert (ending_of(kind("text"))._cause is Cause.DEVICE_ERROR) == (kind in device_errors)
    assert ending_of(torch.distributed.DistStoreError("failed to listen"))._cause is Cause.DEVICE_ERROR
    wrapper = RuntimeError("the step has failed")
    wrapper.__cause__ = torch.AcceleratorError("text")
    assert ending_of(wrapper)._cause is Cause.DEVICE_ERROR


def test_a_placement_timeout_is_a_timeout_error():
    with pytest.raises(TimeoutError, match="no room"):
        raise PlacementTimeoutError("no room")


def test_the_number_of_restarts_survives_a_cause_and_pickling():
    error = _combine_with_cause(RunFailedError("it failed", restart_count=2), ValueError())
    assert pickle.loads(pickle.dumps(error)).restart_count == 2


def test_an_unpicklable_cause_is_left_out():
    cause = ValueError(threading.Lock())
    again = pickle.loads(pickle.dumps(failed(cause)))
    assert again.__cause__ is None
    assert "it failed" in str(again)


def test_a_long_exception_text_is_cut():
    ending = ending_of(ValueError("x" * 10**6))
    assert len(ending.message) <= MESSAGE_LIMIT + 50
    assert len(ending.traceback) <= TRACEBACK_LIMIT + 50
    assert ending.message.startswith("xxx")


def test_an_exception_without_a_text_has_an_ending():
    class Mute(Exception):
        def __str__(self):
            raise RuntimeError("no")

    ending = ending_of(Mute())
    assert ending.kind is EndKind.RAISED
    assert "can't be shown" in ending.message


@pytest.mark.parametrize(
    ("code", "kind", "number"),
    [(0, "returned", None), (None, "returned", None), (3, "exited", 3), ("text", "exited", 1)],
)
def test_sys_exit_is_an_ending_by_its_code(code, kind, number):
    ending = ending_of(SystemExit(code))
    assert (ending.kind.value, ending.exit_code) == (kind, number)


def test_an_exit_code_is_a_plain_number():
    """The agent can't import the user's enumerations."""
    assert type(ending_of(SystemExit(enum.IntEnum("Code", "BAD").BAD)).exit_code) is int


@pytest.mark.parametrize(
    ("ending", "text"),
    [
        (Ending(EndKind.SIGNALED, signal=9), "SIGKILL"),
        (Ending(EndKind.SIGNALED, signal=99), "signal 99"),
        (Ending(EndKind.EXITED, exit_code=3), "code 3"),
        (Ending(EndKind.RAISED, error_type="ValueError", message="no\nmore"), "ValueError: no"),
        (
            Ending(EndKind.RAISED, error_type="RuntimeError", message="[a/b.cc:5] gone", _cause=Cause.LOST_PEER),
            "peer ... RuntimeError: gone",
        ),
    ],
)
def test_an_ending_is_described_in_one_line(ending, text):
    (line,) = ending.describe().splitlines()
    assert re.search(message_pattern(text), line)


@pytest.mark.parametrize("kind", [RunStoppedError, RunPausedError])
def test_a_stop_is_no_failure_and_pickles(kind):
    error = pickle.loads(pickle.dumps(kind("stopped", run_id="r1", journal="/j")))
    assert not isinstance(error, RunFailedError)
    assert (type(error), str(error), error.run_id, error.journal) == (kind, "stopped", "r1", "/j")
