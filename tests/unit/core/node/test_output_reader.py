"""Reading output for the console doesn't hold up the agent."""

from __future__ import annotations

import asyncio
import os
import time
from pathlib import Path

from raylaunch._internal.core.node.driver_link import OutputReader
from raylaunch._internal.core.node.rank_output import Source

OUT = Source(1, 0, "stdout")


def test_a_log_that_hangs_blocks_only_its_reader(tmp_path: Path):
    """A FIFO without a writer can't be opened, as a file on a file system that hangs."""
    os.mkfifo(tmp_path / "log")

    async def read() -> None:
        output = OutputReader()
        output.follow(OUT, str(tmp_path / "log"))
        reading = asyncio.create_task(output.next(0))
        await asyncio.sleep(0)  # it begins to read
        assert not reading.done()
        held = os.open(tmp_path / "log", os.O_RDWR)  # now the reader can open it
        output.end()
        assert await reading is None  # a FIFO has no positions, so nothing can be read
        os.close(held)

    asyncio.run(read())


def test_the_last_output_is_read_after_the_end(tmp_path: Path):
    async def read() -> list[object]:
        output = OutputReader()
        output.follow(OUT, str(tmp_path / "log"))
        reading = asyncio.create_task(output.next(0))
        await asyncio.sleep(0)
        (tmp_path / "log").write_bytes(b"the end")
        output.end()
        return [await reading, await output.next(1)]

    assert asyncio.run(read()) == [[(OUT, b"the end")], None]


def test_the_agent_repeats_what_was_not_shown(tmp_path):
    """After a broken connection, the earlier call may still wait, and would take the next output."""
    path = tmp_path / "stdout.log"

    async def main() -> None:
        reader = OutputReader()
        reader.follow(Source(1, 0, "stdout"), str(path))
        earlier, again = (asyncio.create_task(reader.next(0)) for _ in range(2))
        await asyncio.sleep(0)
        path.write_bytes(b"text")
        assert await earlier == await again == [(Source(1, 0, "stdout"), b"text")]
        reader.end()
        assert await reader.next(1) is None

    asyncio.run(main())


def test_frequent_lines_are_forwarded_in_few_batches(tmp_path):
    async def measure_rate(log) -> float:
        reader = OutputReader()
        reader.follow(OUT, log.name)
        started_at = time.monotonic()
        for number in range(5):
            log.write(b"a line\n")
            assert await reader.next(number) == [(OUT, b"a line\n")]
        return 4 / (time.monotonic() - started_at)

    with open(tmp_path / "log", "wb", buffering=0) as log:
        batches_per_second = asyncio.run(measure_rate(log))
    assert batches_per_second < 12
