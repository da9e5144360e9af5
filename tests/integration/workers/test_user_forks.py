"""A fork of a rank or of the driver has the program's own signal handlers, and leaves Ray's objects alone."""

from __future__ import annotations

import os
import subprocess
import sys

import pytest

from tests.helpers.harness import LONGEST
from tests.integration.programs import forking


@pytest.mark.parametrize(
    "launcher", ["function", pytest.param("trainer", marks=[pytest.mark.frameworks, pytest.mark.nightly])]
)
def test_forks_behave_as_without_raylaunch(one_node, tmp_path, launcher):
    environ = {**os.environ, "HOME": str(tmp_path)}  # Ray Train stores its results there.
    subprocess.run([sys.executable, forking.__file__, launcher], env=environ, check=True, timeout=LONGEST)


FORK_AFTER_A_CLUSTER = """
import atexit, gc, os, weakref
from raylaunch.testing import LocalCluster

with LocalCluster() as cluster:
    node = weakref.ref(cluster.nodes[0])
del cluster
gc.collect()
is_inherited = node() is not None
pid = os.fork()
if pid == 0:
    atexit._clear()  # as multiprocessing does since Python 3.13
    os._exit(is_inherited and node() is None)
assert os.waitpid(pid, 0)[1] == 0
"""


@pytest.mark.matrix
def test_a_fork_finalizes_no_node_of_an_ended_cluster():
    """The finalization crashed a loader's worker, depending on the threads that the process had had."""
    subprocess.run([sys.executable, "-c", FORK_AFTER_A_CLUSTER], check=True, timeout=LONGEST)
