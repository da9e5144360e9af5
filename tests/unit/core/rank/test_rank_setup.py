"""The steps by which a process becomes a rank, and the plugins' hooks in that process."""

from __future__ import annotations

import os
import subprocess
import sys

import pytest

BIND = """
import os, sys, threading
from raylaunch._internal.core.rank.rank_setup import bind_to_cpus
earlier = threading.Thread(target=threading.Event().wait, daemon=True)
earlier.start()
bind_to_cpus([int(sys.argv[1])])
print(*os.sched_getaffinity(0), *os.sched_getaffinity(earlier.native_id))
"""
LOAD_HOOKS = """
import sys
import raylaunch._internal.workers.forks.forkserver
from raylaunch._internal.core.rank.hooks import load_rank_hooks
from raylaunch._internal.plugins import PLUGINS
load_rank_hooks(PLUGINS)
print(*sorted({"numpy", "ray", "torch"} & sys.modules.keys()))
"""


def output_of(code: str, *arguments: str) -> list[str]:
    return subprocess.check_output([sys.executable, "-c", code, *arguments], text=True).split()


@pytest.mark.skipif(len(os.sched_getaffinity(0)) < 2, reason="needs two CPUs")
def test_threads_that_a_spare_has_started_are_bound_to_the_cpus_of_the_rank():
    cpu = str(max(os.sched_getaffinity(0)))
    assert output_of(BIND, cpu) == [cpu, cpu]


def test_the_hooks_bring_neither_ray_nor_torch_into_a_fork():
    assert output_of(LOAD_HOOKS) == []
