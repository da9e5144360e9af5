"""A forked `DataLoader` worker inherits its rank's device files, and so keeps the rank's GPU memory allocated."""

from __future__ import annotations

import os
import signal

import pytest

from raylaunch._internal.core.protocol.rank_command import Entry, RankCommand
from tests.helpers.harness import light_forks

#: A file lock simulates the GPU's memory. Linux releases the lock when the last process closes the file.
PROGRAM = """
import fcntl, os, pathlib, signal, torch

device = open(f"{FOLDER}/device-{os.environ['RANK']}", "w")
fcntl.flock(device, fcntl.LOCK_EX | fcntl.LOCK_NB)
if os.environ["TORCHELASTIC_RESTART_COUNT"] == "0":
    batches = iter(torch.utils.data.DataLoader(range(1000), num_workers=1, multiprocessing_context="fork"))
    next(batches)
    pathlib.Path(FOLDER, f"loading-{os.environ['RANK']}").write_text(str(os.getpid()))
    while True:
        signal.pause()
"""


@pytest.mark.parametrize(
    "kind",
    ["actor", pytest.param("fork", marks=pytest.mark.nightly), pytest.param("script", marks=pytest.mark.nightly)],
)
def test_new_ranks_wait_for_the_loader_workers_of_old_ranks(changing_nodes, start, start_command, tmp_path, kind):
    """Rank 1 dies, and raylaunch kills rank 0. A successor that can't lock its device fails the run."""
    changing_nodes.add_node(cpus=2, gpus=2)
    program = f"FOLDER = {str(tmp_path)!r}{PROGRAM}"
    options = {"num_workers": 2, "use_gpu": True, "spares": 2, "max_restarts": 1}
    if kind == "script":
        script = tmp_path / "train.py"
        script.write_text(program)
        run = start_command(RankCommand(Entry.SCRIPT, str(script)), **options)
    else:
        isolation = light_forks() if kind == "fork" else {"preload": None}
        run = start(lambda: exec(program, {}), backend=None, **options, **isolation)

    run.running(spares=2)
    pid_files = [tmp_path / f"loading-{rank}" for rank in range(2)]
    run.wait_until(lambda: all(path.exists() and path.read_text() for path in pid_files), "both ranks load data")
    os.kill(int(pid_files[1].read_text()), signal.SIGKILL)
    assert run.result().restart_count == 1
