"""The template: a fork of pytest's process after the collection, from which each marked test gets new ranks."""

from __future__ import annotations

import contextlib
import ctypes
import functools
import gc
import importlib
import mmap
import os
import random
import sys
import time
import traceback
import warnings
from collections.abc import Callable
from multiprocessing import Pipe
from pathlib import Path
from typing import Any

import psutil
import pytest

from raylaunch._internal.core.node.processes import find_tree, kill_tree
from raylaunch._internal.core.rank import seeds
from raylaunch._internal.core.system import cuda_driver
from raylaunch._internal.core.system.process_control import become_subreaper, reap_children
from raylaunch._internal.ports import reserve_port
from raylaunch._internal.ranks_marker.rank import DEFAULT_TIMEOUT, GRACE_SECONDS, STACK_SIGNAL, Rank, Task

#: How often the template checks the ranks, and how often an idle template checks pytest's process, in seconds.
POLL_INTERVAL = 0.005
IDLE_POLL_INTERVAL = 0.5
#: How long the ranks have for writing their stacks, in seconds.
STACK_SECONDS = 0.5
#: The value of `omp_pause_soft` in OpenMP 5.0.
_OMP_PAUSE_SOFT = 1


class Template:
    """Forks the template. pytest's process calls the public methods, and the others run in the template.

    Args:
        session: The session, after its collection.
        initial_random_state: The state of Python's global generator before pytest has imported the tests.
    """

    def __init__(self, session: pytest.Session, *, initial_random_state: Any) -> None:
        self._items = {id(item): item for item in session.items}
        self._pytest_pid = os.getpid()
        self.has_cuda = cuda_driver.device_count() > 0
        #: Python reseeds its generator in each fork, so a seed of the test modules must be restored.
        self._random_state = None if seeds.follows_random_state(initial_random_state) else random.getstate()
        self._connection, self._templates_end = Pipe()
        _stop_openmp_threads()
        self._pid = _fork(self._serve)
        self._templates_end.close()

    def run(self, task: Task) -> dict[int, int]:
        """Run a test, and return the exit codes of the ranks that have exited by themselves."""
        self._connection.send(task)
        exit_codes: dict[int, int] = self._connection.recv()
        return exit_codes

    def close(self) -> None:
        """End the template, together with the ranks of an interrupted test."""
        with contextlib.suppress(OSError):  # The template has been killed.
            self._connection.send(None)
            os.waitpid(self._pid, 0)
        self._connection.close()

    def _serve(self) -> None:
        os.setsid()  # A signal to pytest's process group must leave the template alive, so that it can clean up.
        become_subreaper()
        os.dup2(os.open(os.devnull, os.O_RDONLY), 0)
        with warnings.catch_warnings():
            warnings.simplefilter("ignore")
            importlib.import_module("torch._dynamo")  # DDP and the optimizers would import this module in each rank.
        gc.freeze()  # A collection in a rank would copy all memory pages.

        while os.getppid() == self._pytest_pid:
            if self._templates_end.poll(IDLE_POLL_INTERVAL):
                task = self._templates_end.recv()
                if task is None:
                    return
                try:
                    exit_codes = self._run_ranks(task)
                finally:
                    # The next test may reuse the names of this test's shared memory.
                    kill_tree(lambda: find_tree(psutil.Process()), DEFAULT_TIMEOUT, ends_cleaners=True)
                    reap_children()
                self._templates_end.send(exit_codes)

    def _run_ranks(self, task: Task) -> dict[int, int]:
        deadlines = (ctypes.c_double * task.size).from_buffer(mmap.mmap(-1, 8 * task.size))
        deadlines[:] = [time.monotonic() + (task.timeout or DEFAULT_TIMEOUT)] * task.size
        with reserve_port() as reservation:  # The store of rank 0 shares the port.
            run_rank = functools.partial(self._run_rank, task, deadlines=deadlines, port=reservation.getsockname()[1])
            ranks = {_fork(functools.partial(run_rank, rank)): rank for rank in range(task.size)}
            return self._wait(task, ranks=ranks, deadlines=deadlines)

    def _wait(self, task: Task, *, ranks: dict[int, int], deadlines: Any) -> dict[int, int]:
        """Wait until the ranks, which are given by pid, have finished. At the deadline, request their stacks."""
        exit_codes = {}
        while not all(task.file(rank, "done").exists() for rank in ranks.values()):
            has_session_ended = self._templates_end.poll(POLL_INTERVAL) or os.getppid() != self._pytest_pid
            if has_session_ended or time.monotonic() > min(deadlines):
                for pid in ranks:
                    os.kill(pid, STACK_SIGNAL)
                time.sleep(STACK_SECONDS)
                break

            pid, status = os.waitpid(-1, os.WNOHANG)
            if pid in ranks:
                rank = ranks.pop(pid)
                exit_codes[rank] = os.waitstatus_to_exitcode(status)
                if not task.file(rank, "done").exists():
                    deadlines[rank] = time.monotonic() + GRACE_SECONDS
        return exit_codes

    def _run_rank(self, task: Task, rank: int, *, deadlines: Any, port: int) -> None:
        os.setsid()
        self._templates_end.close()
        # As in separate programs, the ranks draw different numbers unless a module has set a seed.
        if self._random_state is not None:
            random.setstate(self._random_state)
        if not seeds.has_program_seed():
            sys.modules["torch"].default_generator.seed()
        numpy_random = sys.modules.get("numpy.random")
        if numpy_random is not None and numpy_random.get_bit_generator().seed_seq is not None:  # `seed` removes it.
            numpy_random.seed()

        item = self._items[task.item_id]
        Rank(item, task, rank=rank, deadlines=deadlines, has_inherited_cuda=self.has_cuda).run(port=port)


def _fork(function: Callable[[], None]) -> int:
    """Call a function in a fork, which never returns to pytest. Return the pid of the fork."""
    sys.stdout.flush()
    with warnings.catch_warnings():
        warnings.simplefilter("ignore", DeprecationWarning)  # Python 3.12 warns about any threads, such as xdist's.
        pid = os.fork()
    if pid:
        return pid
    try:
        function()
        os._exit(0)
    except BaseException:
        traceback.print_exc()
    finally:
        os._exit(1)


def _stop_openmp_threads() -> None:
    """End the threads of GNU OpenMP, for which a fork would wait forever. The next parallel region starts new ones."""
    mappings = os.fsdecode(Path("/proc/self/maps").read_bytes()).split("\n")
    for path in {line.split(maxsplit=5)[-1] for line in mappings if "/libgomp" in line}:
        with contextlib.suppress(OSError, AttributeError):  # GCC has added the function in version 9.
            ctypes.CDLL(path).omp_pause_resource_all(_OMP_PAUSE_SOFT)
