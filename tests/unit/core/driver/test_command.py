"""Which of the ranks' streams the console shows, and in which form."""

from __future__ import annotations

import asyncio
import io
import sys

import pytest

from raylaunch._internal.core.driver.console import Console
from raylaunch._internal.core.node.rank_output import sources
from raylaunch._internal.core.protocol.commands import Assignment
from raylaunch._internal.core.protocol.rank_command import Logs, Streams

NONE, OUT, ERR, BOTH = Streams.NONE, Streams.OUT, Streams.ERR, Streams.BOTH


@pytest.mark.parametrize(
    ("logs", "plain", "teed"),
    [
        pytest.param(Logs(), [BOTH, BOTH, BOTH], [NONE, NONE, NONE], id="all"),
        pytest.param(Logs(redirects=BOTH), [NONE, NONE, NONE], [NONE, NONE, NONE], id="files only"),
        pytest.param(Logs(redirects={0: ERR}), [OUT, BOTH, BOTH], [NONE, NONE, NONE], id="its stderr to the file only"),
        pytest.param(Logs(tee=BOTH), [NONE, NONE, NONE], [BOTH, BOTH, BOTH], id="all, with prefixes"),
        pytest.param(Logs(tee={1: OUT}), [BOTH, ERR, BOTH], [NONE, OUT, NONE], id="one with a prefix"),
        pytest.param(Logs(local_ranks_filter=frozenset({1, 2})), [NONE, BOTH, BOTH], [NONE, NONE, NONE], id="these"),
        pytest.param(
            Logs(tee=BOTH, local_ranks_filter=frozenset({1})), [NONE, NONE, NONE], [NONE, BOTH, NONE], id="of all, one"
        ),
    ],
)
def test_what_the_console_shows(logs, plain, teed):
    assert [logs.plain_streams(rank, rank, 3) for rank in range(3)] == plain
    assert [logs.tee_streams(rank) for rank in range(3)] == teed


def test_of_many_ranks_the_first_and_the_last_are_shown():
    def shown(logs, world_size):
        return [rank for rank in range(world_size) if logs.plain_streams(rank, rank % 8, world_size)]

    assert shown(Logs(), 16) == list(range(16))
    assert shown(Logs(), 17) == [0, 16]
    assert shown(Logs(local_ranks_filter=frozenset({1})), 24) == [1, 9, 17]
    assert [Logs().omits_ranks(size) for size in (16, 17)] == [False, True]
    assert not Logs(tee=BOTH).omits_ranks(17)


def assignment(rank, generation=1):
    return Assignment(
        generation=generation,
        rank=rank,
        local_rank=rank,
        node_rank=0,
        world_size=2,
        local_world_size=2,
        num_nodes=1,
        master_addr="127.0.0.1",
        master_port=1,
        restart_count=0,
    )


def console_for(logs, folder):
    return Console(logs, str(folder))


def test_lines_reach_the_drivers_streams(tmp_path, capfdbinary):
    logs = Logs(
        tee=BOTH, prefix="[${hostname} ${role_name} ${rank}.${local_rank}] ", duplicate_stdout_filters=("loss",)
    )
    console = console_for(logs, tmp_path)
    for rank in range(2):
        out, err = sources(logs, "trainer", assignment(rank), "a")
        asyncio.run(console.show([(out, b"loss %d\nother \xff\n" % rank), (err, b"oops\n")]))
    console.close()
    shown = capfdbinary.readouterr()
    assert shown.out == b"".join(
        b"[a trainer %d.%d] loss %d\n[a trainer %d.%d] other \xff\n" % ((rank,) * 5) for rank in range(2)
    )
    assert shown.err == b"[a trainer 0.0] oops\n[a trainer 1.1] oops\n"
    assert (tmp_path / "filtered_stdout.log").read_bytes() == b"[a trainer 0.0] loss 0\n[a trainer 1.1] loss 1\n"


def test_a_notebooks_streams_take_text(tmp_path, monkeypatch):
    monkeypatch.setattr("sys.stdout", io.StringIO())
    console = console_for(Logs(), tmp_path)
    out, _ = sources(Logs(), "trainer", assignment(0), "a")
    asyncio.run(console.show([(out, b"caf\xc3\xa9 \xff\n")]))
    assert sys.stdout.getvalue() == "café \ufffd\n"
    console.close()


def test_a_closed_console_loses_only_the_view(tmp_path, monkeypatch):
    class Broken:
        def write(self, _text):
            raise BrokenPipeError

    monkeypatch.setattr("sys.stdout", Broken())
    console = console_for(Logs(), tmp_path)
    out, _ = sources(Logs(), "trainer", assignment(0), "a")
    asyncio.run(console.show([(out, b"text\n")]))
    console.close()
