"""Forks in a rank, and in the driver during and after a run. The argument is "function" or "trainer".

The hangs that users see are races, so this program checks their causes.
"""

from __future__ import annotations

import contextlib
import gc
import multiprocessing
import signal
import sys
import time

import ray

import raylaunch

FORK = multiprocessing.get_context("fork")


def check_inheritance(handler) -> None:
    assert signal.getsignal(signal.SIGTERM) is handler
    assert signal.getsignal(signal.SIGINT) is signal.default_int_handler
    assert signal.getsignal(signal.SIGUSR1) is signal.SIG_DFL
    assert not signal.pthread_sigmask(signal.SIG_BLOCK, [])

    gc.set_debug(gc.DEBUG_SAVEALL)
    gc.collect()
    assert not [value for value in gc.garbage if type(value) in (ray.actor.ActorHandle, ray.ObjectRef)]


def check_forks() -> None:
    for _ in range(10):
        child = FORK.Process(target=time.sleep, args=(60,))
        child.start()
        child.terminate()  # This signal arrives before the child has run any of its own code.
        child.join()
        assert child.exitcode == -signal.SIGTERM

    check_one_fork(signal.SIG_DFL)
    previous_handler = signal.signal(signal.SIGTERM, print)  # A fork keeps the program's own handler.
    check_one_fork(print)
    signal.signal(signal.SIGTERM, previous_handler)


def check_one_fork(handler) -> None:
    child = FORK.Process(target=check_inheritance, args=(handler,))
    child.start()
    child.join()
    assert child.exitcode == 0


def train_and_fail() -> None:
    check_forks()
    raylaunch.get_context().report({"loss": 1.0})
    raise ZeroDivisionError


def train_on_shard() -> None:
    import ray.train

    gc.disable()
    assert len(list(ray.train.get_dataset_shard("train").iter_rows())) == 8
    check_forks()


if __name__ == "__main__":
    gc.disable()
    if sys.argv[1] == "function":
        with contextlib.suppress(ZeroDivisionError):
            raylaunch.run(train_and_fail, num_workers=1, max_restarts=0, on_report=lambda _: check_forks())
    else:
        import ray.data

        from raylaunch.train import TorchTrainer

        TorchTrainer(train_on_shard, datasets={"train": lambda: ray.data.range(8)}).fit()
    check_forks()
    assert ray.cluster_resources()
