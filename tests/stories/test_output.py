"""The output of functions: in files, and on the driver's console.

For the output of commands, see test_commands.
"""

from __future__ import annotations

import asyncio
import os
import sys

import psutil
import pytest
import ray
import torch.distributed as dist

from raylaunch.driver.console import Console
from raylaunch.driver.nodes import NodeLink, Nodes
from raylaunch.node.rank_output import Source
from raylaunch.protocol.command import Logs


@pytest.mark.slow
def test_output_below_python_is_captured(one_node, start, capfdbinary):
    def train():
        rank = dist.get_rank()
        print("python", rank)
        os.write(1, b"descriptor %d\n" % rank)
        os.system(f"echo shell {rank} 1>&2")
        dist.barrier()  # a rank that leaves while another is still joining fails it
        return " ".join(psutil.Process().cmdline()).strip()  # what `ps` shows

    run = start(train, num_workers=2)
    for rank, title in enumerate(run.result()):
        assert title == f"ray::{run.id} rank {rank} of 2"
    for rank in range(2):
        folder = run.journal.parent / "generation_1" / str(rank)
        assert (folder / "stdout.log").read_text() == f"python {rank}\ndescriptor {rank}\n"
        assert (folder / "stderr.log").read_text() == f"shell {rank}\n"
    seen = capfdbinary.readouterr()
    assert sorted(seen.out.split()) == sorted(b"python 0 descriptor 0 python 1 descriptor 1".split())
    assert b"shell 0\n" in seen.err
    assert b"shell 1\n" in seen.err


def test_output_goes_on_after_an_interruption(one_node, tmp_path, capfdbinary):
    """While Ray restarts the agent here, the driver gets the same error as from a broken connection."""

    @ray.remote(num_cpus=0, max_restarts=1)
    class Agent:
        async def next_output(self, shown):
            if not ray.get_runtime_context().was_current_actor_reconstructed:
                await asyncio.sleep(1000)
            return None if shown else [(Source(1, 0, "stdout"), b"text")]

    agent, console = Agent.remote(), Console(Logs(), str(tmp_path))
    nodes = object.__new__(Nodes)
    nodes._console = console

    async def story() -> None:
        taking = asyncio.create_task(nodes._take_output(NodeLink("a", 1, agent)))
        await agent.__ray_ready__.remote()
        ray.kill(agent, no_restart=False)
        await taking

    asyncio.run(story())
    console.close()
    assert b"text" in capfdbinary.readouterr().out


@pytest.mark.slow
def test_each_generation_has_its_own_files(one_node, start, capfdbinary):
    line = "x" * 100

    def train():
        generation = os.environ["RAYLAUNCH_GENERATION"]
        for number in range(5000):
            print(generation, number, line)
        sys.stdout.write("no end of line\r")
        sys.stdout.flush()
        if generation == "1" and dist.get_rank() == 1:
            os._exit(3)
        dist.barrier()

    run = start(train, num_workers=2)
    run.result()
    for generation in (1, 2):
        written = b"".join(b"%d %d %s\n" % (generation, number, line.encode()) for number in range(5000))
        for rank in range(2):
            file = run.journal.parent / f"generation_{generation}" / str(rank) / "stdout.log"
            if (generation, rank) != (1, 0):  # that rank was killed at an arbitrary moment
                assert file.read_bytes() == written + b"no end of line\r"
    seen = capfdbinary.readouterr()
    assert seen.out.count(b"no end of line\r") >= 3
    assert seen.out.count(line.encode()) >= 3 * 5000
    assert b"Traceback" not in seen.err  # rank 0 has only lost its peer


@pytest.mark.slow
def test_a_recorded_error_is_next_to_the_logs(one_node, start):
    def train():
        from torch.distributed.elastic.multiprocessing.errors import record

        record(fail)()

    run = start(train, num_workers=1, max_restarts=0)
    run.error()
    assert "no such column" in (run.journal.parent / "generation_1" / "0" / "error.json").read_text()


def fail():
    raise LookupError("no such column")
