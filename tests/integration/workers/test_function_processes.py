"""The ranks of a function work like any other process, as actors and as forks."""

from __future__ import annotations

import asyncio
import ctypes
import os
import signal
import sys
import threading
import zipfile

import psutil
import pytest
import ray
import torch
import torch.distributed as dist

from tests.helpers.harness import light_forks

pytestmark = pytest.mark.nightly


def test_a_rank_is_a_whole_process(one_node, start, capfdbinary):
    """Ray, signals, an event loop, threads, forks and output work in it as in any other process."""

    def train(dataset, config, *, factor):
        print("python", dist.get_rank())
        os.system(f"echo shell {dist.get_rank()}")
        ctypes.CDLL(None).puts(b"C")
        sys.stdout.buffer.write(b"bytes\n")
        saving = threading.Thread(target=lambda: threading.main_thread().join() or os.system("echo saved"))

        @ray.remote(num_cpus=0)
        def double(tensor: torch.Tensor) -> torch.Tensor:
            return tensor * 2

        assert isinstance(dataset, ray.ObjectRef)
        assert isinstance(config["labels"], ray.ObjectRef)
        rows, labels = ray.get([dataset, config["labels"]])

        heard = []
        signal.signal(signal.SIGUSR1, lambda number, frame: heard.append(number))
        os.kill(os.getpid(), signal.SIGUSR1)
        assert heard == [signal.SIGUSR1]
        assert threading.current_thread() is threading.main_thread()

        async def loss():
            await asyncio.sleep(0)
            return factor * sum(rows) / len(labels)

        saving.start()  # as torch.distributed.checkpoint.async_save does
        assert torch.get_num_threads() == 2
        assert not signal.pthread_sigmask(signal.SIG_BLOCK, ())
        weights = torch.ones(200_000, requires_grad=True)  # large enough for several threads
        weights.sin().sum().backward()
        batches = torch.utils.data.DataLoader(torch.arange(8.0), batch_size=4, num_workers=2)
        values = [asyncio.run(loss()), ray.get(double.remote(torch.ones(1))).item()]
        values += [batch.sum().item() for batch in batches]
        return values, " ".join(psutil.Process().cmdline()).strip()

    options = {"resources_per_worker": {"CPU": 2}, "env": {"OMP_NUM_THREADS": "2"}}
    dataset, labels = ray.put([1, 2, 3]), ray.put(["a", "b"])
    run = start(train, args=(dataset, {"labels": labels}), kwargs={"factor": 2}, **options)
    ((values, title),) = run.result()
    assert values == [6, 2, 6, 22]
    assert title == f"ray::{run.id} rank 0 of 1"  # what `ps` shows
    output = run.journal.parent / "generation_1" / "0" / "stdout.log"
    assert output.read_text() == "python 0\nshell 0\nC\nbytes\nsaved\n"
    assert b"shell 0" in capfdbinary.readouterr().out.splitlines()


def test_torch_compiles_after_a_fork(one_node, start):
    def work() -> float:
        return torch.compile(lambda x: (x * 2).sum())(torch.ones(3)).item()

    assert list(start(work, isolation="process").result()) == [6]


def test_a_worker_starts_without_a_fork_if_forks_die(one_node, start, tmp_path, monkeypatch):
    (tmp_path / "dies_in_forks.py").write_text("import os; os.register_at_fork(after_in_child=lambda: os._exit(1))")
    monkeypatch.syspath_prepend(tmp_path)
    run = start(lambda: "trained", backend=None, **light_forks("dies_in_forks"))
    assert list(run.result()) == ["trained"]


def test_a_preload_with_threads_is_named(one_node, start, tmp_path, caplog):
    """The module comes from the run's working_dir."""
    source = "import threading; thread = threading.Timer(1000, int); thread.daemon = True; thread.start()"
    with zipfile.ZipFile(tmp_path / "project.zip", "w") as archive:
        archive.writestr("project/has_thread.py", source)

    def train():
        import has_thread

        return has_thread.thread.is_alive(), os.path.exists("has_thread.py")

    runtime_env = {"working_dir": (tmp_path / "project.zip").as_uri()}
    run = start(train, preload=("has_thread",), backend=None, runtime_env=runtime_env, isolation="process")
    assert list(run.result()) == [(True, True)]
    assert "has_thread" in caplog.text
