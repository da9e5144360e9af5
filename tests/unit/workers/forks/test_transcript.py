"""What a rank writes to its terminal is plain text in its log file."""

from __future__ import annotations

import pytest

from raylaunch._internal.workers.forks.terminals.agent_transcript import Transcript

ERASE, UP = b"\x1b[2K", b"\x1b[1A"


@pytest.mark.parametrize(
    ("written", "logged"),
    [
        pytest.param(b"a\n\nb\r\n\xff no end", b"a\n\nb\n\xff no end\n", id="text"),
        pytest.param(b"\x1b[?25l\x1b[1;31mred\x1b(B\x1b[0m\n", b"red\n", id="colors"),
        pytest.param(b"\x1b]8;;file:///a.py\x1b\\a.py\x1b]8;;\x1b\\\x1b]0;title\x07\n", b"a.py\n", id="links"),
        pytest.param(b"\r 1%\r 2%\r   \rloss\n\r 3%\r100%\n", b"loss\n100%\n", id="tqdm"),
        pytest.param(b"\r" + ERASE + b"1%\r" + ERASE + b"loss\n2%", b"loss\n2%\n", id="rich"),
        pytest.param(b"p y\b\x1b[Kx\n", b"p x\n", id="readline"),
    ],
)
def test_the_log_has_what_stays_on_the_screen(written, logged):
    for cut in range(len(written)):
        transcript = Transcript()
        assert transcript.add(written[:cut]) + transcript.add(written[cut:]) + transcript.flush() == logged


def test_bars_of_several_rows_are_logged_now_and_then():
    transcript = Transcript()

    def draw(step):
        return transcript.add(b"\r" + ERASE + UP + ERASE + b"epoch %d\nloss %d" % (step, step))

    assert b"".join(map(draw, range(100))) + transcript.flush() == b"epoch 99\nloss 99\n"
    assert b"".join(map(draw, range(100, 200))) + transcript.flush() == b"epoch 199\nloss 199\n"


def test_a_line_is_logged_at_once_and_a_slow_one_stays_whole():
    transcript = Transcript()
    assert transcript.add(b"a\nloading ... ") == b"a\n"
    assert transcript.flush() + transcript.add(b"done\n") == b"loading ... done\n"
