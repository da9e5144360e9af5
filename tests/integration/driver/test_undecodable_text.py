"""Bytes that aren't UTF-8, in a process's title, its output, its error and its paths."""

from __future__ import annotations

import contextlib
import os
import signal
import subprocess
import sys
from pathlib import Path

import pytest

import raylaunch

LATIN_1 = os.fsdecode(b"caf\xe9")


@pytest.mark.parametrize("isolation", [pytest.param("actor", marks=pytest.mark.nightly), "process"])
def test_the_old_ranks_are_killed_and_the_run_goes_on(one_node, tmp_path, isolation):
    def train(name):
        import psutil
        import torch.distributed as dist

        Path("/proc/self/comm").write_bytes("wang-图像分割".encode())  # Linux cuts the title inside a letter.
        os.write(2, b"\xff\xfe\n")
        context = raylaunch.get_context()
        context.report({name: 1.0, "file": name})
        pid_file = tmp_path / f"pid-{context.rank}"
        if context.generation == 1:
            pid_file.write_text(str(os.getpid()))
            dist.barrier()
            if context.rank == 1:
                raise RuntimeError(name)
            signal.pause()
        with contextlib.suppress(psutil.NoSuchProcess):
            psutil.Process(int(pid_file.read_text())).wait(timeout=30)  # This raises if the old rank lives on.
        return context.generation

    result = raylaunch.run(
        train, args=(LATIN_1,), num_workers=2, isolation=isolation, max_restarts=1, log_dir=tmp_path / LATIN_1
    )
    assert list(result) == [2, 2]


def test_a_working_directory_that_ray_cannot_record_is_named(tmp_path):
    (tmp_path / LATIN_1).mkdir()
    command = [sys.executable, "-c", "import raylaunch; raylaunch.run(print, num_workers=1)"]
    environ = {**os.environ, "RAY_ADDRESS": "local"}
    done = subprocess.run(command, cwd=tmp_path / LATIN_1, env=environ, capture_output=True, text=True, check=False)
    assert "caf\\udce9': must be UTF-8" in done.stderr.splitlines()[-1]
