"""The output of functions: in files, and on the driver's console.

For the output of actors, see workers/test_function_processes.py. For that of scripts, see workers/test_scripts.py.
"""

from __future__ import annotations

import asyncio
import contextlib
import os
import sys

import pytest
import ray
import torch.distributed as dist

import raylaunch
from raylaunch._internal.core.driver.console import Console
from raylaunch._internal.core.driver.nodes import NodeLink, Nodes
from raylaunch._internal.core.node.rank_output import Source
from raylaunch._internal.core.protocol.rank_command import Logs
from tests.helpers.harness import light_forks

pytestmark = pytest.mark.nightly

LINE = b"x" * 100


def talk() -> None:
    """Write in several ways. Rank 1 fails in the first generation."""
    from torch.distributed.elastic.multiprocessing.errors import record

    generation = raylaunch.get_context().generation
    rank = dist.get_rank()
    for number in range(5000):
        print(generation, number, LINE.decode())
    os.write(1, b"descriptor %d\n" % rank)
    os.system(f"echo shell {rank} 1>&2")
    sys.stdout.write("no end of line\r")
    sys.stdout.flush()
    dist.barrier()
    if generation == 1 and rank == 1:
        os._exit(3)
    dist.barrier()
    with contextlib.suppress(LookupError):
        record(fail)()


def fail() -> None:
    raise LookupError("no such column")


def test_all_output_reaches_the_console_and_the_files_of_its_generation(one_node, start, capfdbinary):
    run = start(talk, num_workers=2, **light_forks(__name__))
    assert run.result().restart_count == 1
    for generation in (1, 2):
        printed = b"".join(b"%d %d %s\n" % (generation, number, LINE) for number in range(5000))
        for rank in (0, 1):
            folder = run.journal.parent / f"generation_{generation}" / str(rank)
            assert (folder / "stdout.log").read_bytes() == printed + b"descriptor %d\nno end of line\r" % rank
            assert (folder / "stderr.log").read_text().startswith(f"shell {rank}\n")
    assert "no such column" in (run.journal.parent / "generation_2" / "0" / "error.json").read_text()
    seen = capfdbinary.readouterr()
    assert seen.out.count(b"no end of line\r") >= 3
    assert seen.out.count(LINE) >= 3 * 5000
    for rank in (0, 1):
        assert b"descriptor %d\n" % rank in seen.out
        assert b"shell %d\n" % rank in seen.err
    assert b"Traceback" not in seen.err  # rank 0 has only lost its peer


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

    async def main() -> None:
        taking = asyncio.create_task(nodes._forward_output(NodeLink("a", 1, agent)))
        await agent.__ray_ready__.remote()
        ray.kill(agent, no_restart=False)
        await taking

    asyncio.run(main())
    console.close()
    assert b"text" in capfdbinary.readouterr().out
