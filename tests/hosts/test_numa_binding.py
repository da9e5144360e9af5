"""`numa_binding` on a host whose /sys shows two NUMA nodes of one CPU each."""

from __future__ import annotations

import os

import pytest

PROGRAM = """
import os, signal, sys
import raylaunch

def cpus_of_all_threads():
    context = raylaunch.get_context()
    cpus = {cpu for thread in os.listdir("/proc/self/task") for cpu in os.sched_getaffinity(int(thread))}
    assert cpus == {int(sys.argv[2 + context.local_rank])}, cpus
    sys.modules["torch.distributed"].barrier()
    if context.generation == 1 and context.rank == 0:
        os.kill(os.getpid(), signal.SIGKILL)

result = raylaunch.run(
    cpus_of_all_threads, num_workers=2, numa_binding="node", isolation=sys.argv[1], no_restart_on=(AssertionError,)
)
assert result.restart_count == 1
"""


@pytest.mark.parametrize("isolation", ["actor", pytest.param("process", marks=pytest.mark.nightly)])
def test_all_threads_are_bound_before_and_after_a_restart(hosts, tmp_path, isolation):
    cpus = [str(cpu) for cpu in sorted(os.sched_getaffinity(0))[:2]]
    for number, cpu in enumerate(cpus):
        (tmp_path / f"nodes/node{number}").mkdir(parents=True)
        (tmp_path / f"nodes/node{number}/cpulist").write_text(cpu)
    machine = hosts(1)
    machine.add_default_route(1)
    machine.run(1, ["mount", "--bind", str(tmp_path / "nodes"), "/sys/devices/system/node"])
    machine.run(1, ["python", "-c", PROGRAM, isolation, *cpus], seconds=300)
