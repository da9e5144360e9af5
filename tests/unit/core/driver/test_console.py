"""The driver's console: it leaves out what is only a consequence, and says on a terminal what the run does."""

from __future__ import annotations

import asyncio
import io
import logging
import sys
import threading
import time
from dataclasses import replace

import pytest
import ray
from ray.experimental import tqdm_ray

from raylaunch._internal.core.driver import console_logging
from raylaunch._internal.core.driver.console import Console, TracebackFilter
from raylaunch._internal.core.node.rank_output import Source
from raylaunch._internal.core.protocol.rank_command import Logs, Streams
from raylaunch._internal.plugins.status.coordinator import Activity, RunStatus, StatusMessage
from raylaunch._internal.plugins.status.driver import ActivityLine
from raylaunch._result import Costs

OUT = Source(1, 0, "stderr")
GLOO = "RuntimeError: [/gloo/transport/tcp/pair.cc:553] Connection closed by peer [10.0.0.1]:1. This is typical."


def printed(*errors, who=""):
    """Return chained tracebacks as Python prints them, or torch's hook (with `who`)."""
    one = [
        'Traceback (most recent call last):\n  File "a.py", line 1, in <module>\n    f()\n' + error for error in errors
    ]
    text = "\n\nDuring handling of the above exception, another exception occurred:\n\n".join(one)
    return "".join(f"{who}{line}\n" if line else "\n" for line in text.split("\n")).encode()


@pytest.mark.parametrize(
    ("errors", "who", "consequence"),
    [
        ((GLOO,), "[rank0]: ", True),
        ((GLOO,), "", True),
        ((GLOO, "my.Error: can't go on"), "[rank0]: ", True),
        (("ValueError: no such column", GLOO), "", False),  # the cause, and a collective in its `finally`
        (("torch.distributed.DistBackendError: NCCL error\nncclInvalidUsage: a",), "", False),
        ((GLOO, "my.Error: can't go on"), "", True),
        (("torch.distributed.DistBackendError: NCCL error\nncclRemoteError: a\nLast error:",), "[rank12]: ", True),
        (("torch.distributed.DistBackendError: NCCL error\nncclInvalidUsage: a",), "[rank12]: ", False),
        (("ValueError: no such column",), "[rank0]: ", False),
        (("KeyError: 1", "ValueError: no such column"), "", False),
    ],
)
def test_only_consequences_are_left_out(errors, who, consequence):
    told = []
    lines = [b"before\n", *printed(*errors, who=who).splitlines(keepends=True), b"after\n"]
    whole = "\n" in errors[0] or len(errors) > 1  # its first lines could also be a traceback of their own
    for cut in [0] if whole else range(len(lines)):
        consequences = TracebackFilter(lambda source, error: told.append(error))
        shown = b"".join(consequences.feed(OUT, b"".join(part)) for part in (lines[:cut], lines[cut:]))
        assert shown == (b"before\nafter\n" if consequence else b"".join(lines))
    assert bool(told) == consequence
    assert all(error.startswith(errors[0]) for error in told)


def test_the_beginning_of_a_traceback_is_not_lost():
    consequences = TracebackFilter(lambda source, error: None)
    begun = printed(GLOO)[:60]
    assert consequences.feed(OUT, b"text\n" + begun) == b"text\n"
    assert consequences.flush() == [(OUT, begun)]


def test_a_consequence_is_told_once_per_generation():
    told = []
    consequences = TracebackFilter(lambda source, error: told.append((source.generation, source.rank)))
    for generation in (1, 2):
        for rank in range(3):
            consequences.feed(Source(generation, rank, "stderr"), printed(GLOO))
    assert told == [(1, 0), (2, 0)]


def test_a_traceback_of_another_rank_or_generation_is_shown_once():
    tracebacks = TracebackFilter(lambda source, error: None)

    def is_shown(generation, rank, error="NameError: modle"):
        return bool(tracebacks.feed(Source(generation, rank, "stderr"), printed(error, who=f"[rank{rank}]: ")))

    assert is_shown(1, 0)
    assert not is_shown(1, 1)
    assert not is_shown(2, 0)
    assert is_shown(2, 1, "NameError: optimizer")
    assert is_shown(2, 1, "NameError: optimizer")  # A rank may log an exception that it handles.


def test_a_rank_that_repeats_its_traceback_is_not_compared_with_itself(caplog):
    caplog.set_level("INFO", logger="raylaunch")
    tracebacks = TracebackFilter(lambda source, error: None)
    for generation in (1, 2):
        tracebacks.feed(Source(generation, 1, "stderr"), printed("NameError: modle"))
    assert caplog.text.count("rank 1") == 1


def test_the_further_lines_of_a_repeated_message_are_hidden_too():
    tracebacks = TracebackFilter(lambda source, error: None)
    traceback = b'Traceback (most recent call last):\n  File "train.py", line 1\nValueError: NaN\n'
    tails = [b"advice\n\n", b"advice\n\nother output\n", b"other advice\n\n"]
    shown = [tracebacks.feed(Source(1, rank, "stderr"), traceback + tail) for rank, tail in enumerate(tails)]
    assert shown == [traceback + b"advice\n\n", b"other output\n", b"other advice\n\n"]


def test_a_repeated_traceback_is_hidden_behind_a_progress_bar():
    tracebacks = TracebackFilter(lambda source, error: None)
    first, second = (b"\r 10%" + printed("ValueError: x", who=f"[rank{rank}]: ") for rank in range(2))
    assert tracebacks.feed(Source(1, 0, "stderr"), first) == first
    assert tracebacks.feed(Source(1, 1, "stderr"), second) == b"\r 10%"


class Terminal(io.StringIO):
    def isatty(self):
        return True

    def line(self):
        """Return what the terminal shows in its last line."""
        shown = ""
        for part in self.getvalue().rpartition("\n")[2].split("\r"):
            shown = part.rpartition("\x1b[K")[2] if "\x1b[K" in part else part + shown[len(part) :]
        return shown


STATUS = RunStatus(
    *("run", Activity.TRAINING, 2, 2, 2, 1, 0.0, "", None, 0, 0, 3, -1, 0.0, 0, 0.0, Costs(), (), (), (), 0.0),
)


def test_a_terminal_shows_that_the_run_waits(monkeypatch, tmp_path):
    monkeypatch.setattr(sys, "stderr", terminal := Terminal())
    monkeypatch.setattr(sys, "stdout", terminal)
    monkeypatch.setenv("TERM", "xterm")
    console = Console(Logs(), str(tmp_path))
    line = ActivityLine(console.show_status_line)

    def show_activity(state: Activity, *told: StatusMessage) -> None:
        line.show(replace(STATUS, state=state, messages=told))
        console._status_line_write.result()

    for state in (Activity.WAITING, Activity.STARTING, Activity.TRAINING):  # a healthy start
        show_activity(state)
    assert terminal.getvalue() == ""
    no_room = StatusMessage(0.0, "waiting for room")
    for state in (Activity.WAITING, Activity.RE_FORMING):
        show_activity(state, no_room)
        assert state.value in terminal.line()
    asyncio.run(console.show([(OUT, b"text")]))
    assert terminal.line() == "text"
    show_activity(Activity.WAITING, no_room)
    assert "text\n" in terminal.getvalue()
    show_activity(Activity.TRAINING)
    assert terminal.line() == ""
    console.close()


@pytest.mark.slow
def test_a_blocked_console_delays_no_end(monkeypatch, tmp_path):
    """As with `| less`, if nobody reads on."""
    reads, written = threading.Event(), []

    class Pipe:
        def write(self, text: str) -> None:
            reads.wait()
            written.append(text)

        def flush(self) -> None:
            pass

    monkeypatch.setattr(sys, "stderr", Pipe())
    console = Console(Logs(), str(tmp_path))

    async def end() -> None:
        showing = asyncio.create_task(console.show([(OUT, b"text")]))
        await asyncio.sleep(0)
        console.close()
        assert written == []
        reads.set()
        await showing

    asyncio.run(end())
    assert written == ["text"]


def test_the_updates_of_rays_progress_bar_are_left_out(tmp_path, monkeypatch, capsysbinary):
    with monkeypatch.context() as patch:
        patch.setattr("ray._private.worker.global_worker.mode", ray.WORKER_MODE)
        for _ in tqdm_ray.tqdm(range(2), flush_interval_s=0):
            print('{"loss": 1}', end="")
    output = capsysbinary.readouterr().out
    assert b"tqdm" in output

    console = Console(Logs(), str(tmp_path))
    asyncio.run(console.show([(OUT, output)]))
    console.close()
    assert capsysbinary.readouterr().err == b'{"loss": 1}' * 2


def test_a_full_disk_ends_only_the_filter(tmp_path, capfdbinary, caplog):
    (tmp_path / "filtered_stderr.log").symlink_to("/dev/full")
    console = Console(Logs(tee=Streams.BOTH, duplicate_stderr_filters=("loss",)), str(tmp_path))
    with caplog.at_level(logging.WARNING, "raylaunch"):
        for step in range(3):
            asyncio.run(console.show([(replace(OUT, prefix=""), b"loss %d\n" % step)]))
        console.close()
    assert capfdbinary.readouterr().err == b"loss 0\nloss 1\nloss 2\n"
    (warning,) = caplog.messages
    assert "filtered_stderr.log" in warning


def test_two_threads_show_each_message_once(monkeypatch):
    """Their runs begin at the same time."""
    own = logging.getLogger("raylaunch")
    monkeypatch.setattr(logging.getLogger(), "handlers", [])  # pytest's
    monkeypatch.setattr(own, "handlers", [])
    monkeypatch.setattr(own, "setLevel", lambda level: None)
    monkeypatch.setattr(console_logging, "is_terminal", lambda stream: time.sleep(0.05))
    threads = [threading.Thread(target=console_logging.show_messages) for _ in range(2)]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join()
    assert len(own.handlers) == 1


@pytest.mark.parametrize("stream", ["stdout", "stderr"])
def test_a_message_does_not_continue_a_progress_bar(monkeypatch, tmp_path, stream):
    own = logging.getLogger("raylaunch")
    monkeypatch.setattr(logging.getLogger(), "handlers", [])  # pytest's
    monkeypatch.setattr(own, "handlers", [])
    monkeypatch.setattr(own, "setLevel", lambda level: None)
    monkeypatch.setattr(sys, "stderr", screen := io.StringIO())
    monkeypatch.setattr(sys, "stdout", screen)
    console_logging.show_messages()
    console = Console(Logs(), str(tmp_path))
    asyncio.run(console.show([(Source(1, 0, stream), b"\r 10%")]))
    own.warning("one")
    own.warning("two")
    console_logging.flush_messages()
    console.close()
    assert screen.getvalue() == "\r 10%\nraylaunch: one\nraylaunch: two\n"


@pytest.mark.parametrize(("level", "shown"), [("NOTSET", ["INFO", "ERROR"]), ("ERROR", ["ERROR"])])
def test_the_programs_level_for_messages_is_kept(monkeypatch, caplog, level, shown):
    own = logging.getLogger("raylaunch")
    caplog.set_level(level, logger="raylaunch")
    monkeypatch.delenv("LOGLEVEL", raising=False)
    monkeypatch.setattr(logging.getLogger(), "handlers", [])  # pytest's
    monkeypatch.setattr(own, "handlers", [])
    monkeypatch.setattr(sys, "stderr", screen := io.StringIO())
    console_logging.show_messages()
    own.info("INFO")
    own.error("ERROR")
    console_logging.flush_messages()
    assert screen.getvalue().replace("raylaunch:", "").split() == shown
