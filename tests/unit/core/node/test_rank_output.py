"""The ranks' output on its way to the console: nothing is lost, lines stay whole, and reading is bounded."""

from __future__ import annotations

import random

import pytest

from raylaunch._internal.core.node.rank_output import BATCH, CHUNK, FileTailer, Filter, Followers, Merger, Source

OUT = Source(1, 0, "stdout")
RED, BLUE = (Source(1, rank, "stdout", f"[{rank}]:") for rank in (0, 1))


class Console:
    def __init__(self):
        self.text = b""
        self.merger = Merger(self.write)

    def write(self, data):
        self.text += data

    def show(self, *outputs):
        for source, data in outputs:
            self.merger.show(source, data)
        return self.text


def all_of(follower, ended=True):
    data = b""
    while piece := follower.read(ended=ended):
        assert len(piece) <= CHUNK
        data += piece
    follower.close()
    return data


@pytest.mark.parametrize(
    "text",
    [
        b"",
        b"\n\n",
        b"no end",
        b"x" * 10_000_000 + b"\nend",
        b"\xff\xfe\x00\n" * 1000,
        b"short\n" * 1_000_000,
        b"".join(b"\r%d%%" % number for number in range(100)) + b"\n",
        b"\r\n" * CHUNK,
    ],
    ids=["nothing", "empty lines", "no end", "10 MB line", "no UTF-8", "a million lines", "progress bar", "CRLF"],
)
@pytest.mark.parametrize("whole_lines", [False, True])
def test_nothing_is_lost(tmp_path, text, whole_lines):
    path = tmp_path / "log"
    path.write_bytes(text)
    assert all_of(FileTailer(str(path), whole_lines=whole_lines)) == text


@pytest.mark.slow
@pytest.mark.parametrize("text", [b"short\n" * 1_000_000, b"x" * 10_000_000 + b"\n" + b"y" * 1000 + b"\n"])
def test_prefixes_change_nothing_else(tmp_path, text):
    path = tmp_path / "log"
    path.write_bytes(text)
    console = Console()
    pieces = []
    console.merger = Merger(pieces.append)
    follower = FileTailer(str(path), whole_lines=True)
    while data := follower.read(ended=False):
        console.merger.show(RED, data)
    follower.close()
    assert b"".join(pieces) == b"".join(b"[0]:" + line for line in text.splitlines(keepends=True))


def test_a_file_is_followed_as_it_grows(tmp_path):
    path = tmp_path / "log"
    plain, lines = (FileTailer(str(path), whole_lines=whole) for whole in (False, True))
    assert plain.read(ended=False) == lines.read(ended=False) == b""  # it isn't there yet
    with path.open("ab", buffering=0) as file:
        file.write(b"one\ntw")
        assert plain.read(ended=False) == b"one\ntw"
        assert lines.read(ended=False) == b"one\n"
        file.write(b"o\r")
        assert plain.read(ended=False) == b"o\r"
        assert lines.read(ended=False) == b""  # the carriage return may be half of a line's end
        file.write(b"\nthree")
        assert plain.read(ended=False) == b"\nthree"
        assert lines.read(ended=False) == b"two\r\n"
        assert lines.read(ended=True) == b"three"
        assert plain.read(ended=True) == b""
    plain.close()
    lines.close()


def test_reading_is_bounded_and_keeps_the_order(tmp_path):
    rng = random.Random(5)
    followers = Followers()
    sources = [Source(1, rank, stream, "x") for rank in range(3) for stream in ("stdout", "stderr")]
    written = {}
    for number, source in enumerate(sources):
        text = b"".join(b"%d " % rng.randrange(1000) * rng.randrange(5) + b"\n" for _ in range(100_000))
        written[source] = text
        (tmp_path / str(number)).write_bytes(text)
        followers.follow(source, str(tmp_path / str(number)))
    read = dict.fromkeys(sources, b"")
    while output := followers.read(ended=True):
        assert sum(len(data) for _, data in output) <= BATCH + CHUNK
        for source, data in output:
            read[source] += data
    assert read == written


def test_a_busy_source_delays_no_other(tmp_path):
    followers = Followers()
    texts = {"flood": b"\r 1%\r" + b"x" * 500_000 + b"\r" * 100_000 + b"\n", "quiet": b"hear me\n"}
    sources = {name: Source(1, rank, "stdout") for rank, name in enumerate(texts)}
    for name, source in sources.items():
        (tmp_path / name).write_bytes(texts[name] * (20 if name == "flood" else 1))
        followers.follow(source, str(tmp_path / name))
    output = followers.read(ended=False)
    heard = next(number for number, (source, _) in enumerate(output) if source == sources["quiet"])
    assert b"".join(data for _, data in output[:heard]) == texts["flood"]  # one whole line of it
    with (tmp_path / "quiet").open("ab") as file:
        file.write(b"again\n")
    rest = followers.read(ended=False) + followers.read(ended=False)
    assert b"again\n" in [data for source, data in rest if source == sources["quiet"]]


def test_stdout_comes_before_stderr(tmp_path):
    followers = Followers()
    for stream in ("stderr", "stdout"):
        (tmp_path / stream).write_bytes(b"text\n")
        followers.follow(Source(1, 0, stream), str(tmp_path / stream))
    assert [source.stream for source, _ in followers.read(ended=False)] == ["stdout", "stderr"]


def test_old_generations_are_read_to_the_end(tmp_path):
    followers = Followers()
    for generation in range(1, 5):
        path = tmp_path / str(generation)
        path.write_bytes(b"generation %d" % generation)  # without an end
        followers.follow(Source(generation, 0, "stdout", "x"), str(path))
    assert [(source.generation, data) for source, data in followers.read(ended=False)] == [
        (1, b"generation 1"),
        (2, b"generation 2"),
    ]
    assert [source.generation for source, _ in followers.read(ended=True)] == [3, 4]


def test_output_without_a_prefix_is_unchanged():
    console = Console()
    shown = console.show((OUT, b"a\r"), (OUT, b"b\xff"), (OUT, b"c\n\nd"))
    console.merger.finish()
    assert shown == console.text == b"a\rb\xffc\n\nd"


def test_progress_bars_of_several_ranks_share_a_line():
    other = Source(1, 1, "stdout")
    assert Console().show((OUT, b"\r 1%"), (other, b"\r 2%"), (OUT, b"text\n")) == b"\r 1%\r 2%\ntext\n"
    nested = b"\n\r 1%\x1b[A"
    assert Console().show((OUT, nested), (other, nested)) == 2 * nested


def test_each_line_has_its_prefix():
    console = Console()
    assert console.show((RED, b"a\nb\n"), (BLUE, b"c\n")) == b"[0]:a\n[0]:b\n[1]:c\n"
    console = Console()
    console.show((RED, b"long"), (RED, b" line"), (BLUE, b"c\n"), (RED, b" goes on\n"))
    assert console.text == b"[0]:long line\n[1]:c\n[0]: goes on\n"
    console = Console()
    console.show((RED, b"\r 1%\r 2%\r"), (BLUE, b"\n"), (RED, b"no end"))
    console.merger.finish()
    assert console.text == b"\r[0]: 1%\r[0]: 2%\r[1]:\n[0]:no end\n"


def test_wanted_lines_are_copied():
    copied = []
    wanted = Filter(["loss", "acc"], copied.append)
    wanted.copy(RED, b"loss 1\nother\nacc 2\r\nno\n")
    wanted.copy(BLUE, b"my loss\n")
    assert b"".join(copied) == b"[0]:loss 1\n[0]:acc 2\r\n[1]:my loss\n"
