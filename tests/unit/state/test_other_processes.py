"""`State` beside replaced ranks and loader workers."""

from __future__ import annotations

import gc
import os
import signal
import threading
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import psutil
import pytest
import torch
import torch.distributed as dist
from torch.utils.data import DataLoader

import raylaunch
from raylaunch._client import Client
from raylaunch.state._saving.checkpoints import chunk_planner, storage
from raylaunch.state._saving.saver import Saver
from raylaunch.state._saving.snapshots import parts
from tests.helpers.harness import eventually
from tests.helpers.trainings import die
from tests.unit.state.observations import error_of, steps_in


@pytest.mark.parametrize(
    ("owner", "method"),
    [(raylaunch.State, "__init__"), (parts.SnapshotPart, "fill"), (chunk_planner.ChunkPlanner, "resolve_data")],
)
def test_a_frozen_rank_that_wakes_alters_no_snapshot_and_commits_nothing(cluster, tmp_path, owner, method):
    def add(amount, total):
        # The test inspects the snapshots after the end of the training, so take a last snapshot instead of freeing any.
        Saver.free_snapshots = lambda saver, position: saver.save_now(position.step, position, must_succeed=True)
        with raylaunch.State({"sum": torch.zeros(1)}, path=tmp_path / "run", overhead="every_step", keep=1) as state:
            for _ in state.steps(total):
                state["sum"] += amount
        return state["sum"].item()

    def freezes():
        original = getattr(owner, method)

        def frozen(*args, **more):
            if not (file := tmp_path / f"pid-{os.getpid()}").exists():
                file.touch()
                os.kill(os.getpid(), signal.SIGSTOP)
            return original(*args, **more)

        setattr(owner, method, frozen)
        return add(100, 9)

    def newer_parts():
        return {part.name: part.read_bytes() for part in cluster.nodes["a"].parts() if ".2-" in part.name}

    with ThreadPoolExecutor() as threads:
        old = threads.submit(cluster.run, "a", freezes)
        (file,) = eventually(lambda: list(tmp_path.glob("pid-*")), "the rank freezes")
        rank = psutil.Process(int(file.name.removeprefix("pid-")))
        try:
            eventually(lambda: rank.status() == psutil.STATUS_STOPPED, "the rank is frozen")
            newer = cluster.run("a", add, 1, 12)
            before, cluster.fenced = newer_parts(), True
        finally:
            rank.resume()
        outcomes = old.result()
    assert before
    assert newer_parts() == before
    assert steps_in(tmp_path / "run") == [12]
    assert method == "__init__" or error_of(outcomes, raylaunch.CheckpointError)
    cluster.fenced = False
    assert cluster.run("a", add, 1, 13) == [newer[0] + 1]
    assert any("step 12 in memory" in message for message in cluster.messages)


@pytest.mark.nightly
@pytest.mark.parametrize("workers", [0, 2])
def test_a_stateful_data_loader_continues_from_memory_and_from_storage(cluster, tmp_path, workers):
    """The runs end in the first epoch, with its last batch, and in the third."""

    def read(total, path=None, deadly=None):
        from torchdata.stateful_dataloader import StatefulDataLoader

        torch.manual_seed(dist.get_rank())
        data = range(100 * dist.get_rank(), 100 * dist.get_rank() + 8)
        context = "fork" if workers else None
        loader = StatefulDataLoader(data, 2, shuffle=True, num_workers=workers, multiprocessing_context=context)
        state = raylaunch.State({}, per_rank={"loader": loader, "seen": []}, path=path, overhead="every_step")

        def epochs():
            while True:
                yield from loader

        for step, batch in zip(state.steps(total), epochs(), strict=False):
            state["seen"].extend(batch.tolist())
            if step == deadly:
                die()
        return state["seen"]

    expected = cluster.run("ab", read, 14, agents=False)
    assert [len(seen) for seen in expected] == [28, 28]
    cluster.run("ab", read, 2, tmp_path / "run")
    cluster.run("ab", read, 4, tmp_path / "run", agents=False)
    cluster.run("ab", read, 14, tmp_path / "run", 10)
    assert cluster.run("ab", read, 14, tmp_path / "run") == expected


def in_a_loader_worker(function):
    (result,) = DataLoader([0], num_workers=1, collate_fn=lambda _: function(), multiprocessing_context="fork")
    return result


def held_inodes():
    """Return the inodes of the memfds that this process has open or mapped."""
    lines = Path("/proc/self/maps").read_text().splitlines()
    links = [link for link in Path("/proc/self/fd").iterdir() if link.exists() and "memfd:" in os.readlink(link)]
    return {int(line.split()[4]) for line in lines if "memfd:" in line} | {link.stat().st_ino for link in links}


def test_a_loader_worker_holds_no_snapshot_but_keeps_the_files_of_other_libraries(cluster):
    def run():
        state = raylaunch.State({}, per_rank={"weight": torch.ones(10**5)}, overhead="every_step")

        def look_and_drop_the_state():
            inodes = held_inodes()
            state._loop._saver._snapshotter.store._parts.clear()
            gc.collect()
            return inodes

        with Client().memory.create_file() as other_file:
            for _ in state.steps(3):
                assert in_a_loader_worker(look_and_drop_the_state) == {os.fstat(other_file.fileno()).st_ino}
        return state.step

    assert cluster.run("ab", run) == [3, 3]


def test_a_loader_worker_that_starts_during_a_checkpoint_does_not_hold_its_tensors(cluster, tmp_path):
    def run():
        write = storage.CheckpointStore.write
        is_measured = threading.Event()
        storage.CheckpointStore.write = lambda *arguments: is_measured.wait(60) and write(*arguments)
        weight = torch.ones(20 * 10**6)
        sizes = []
        for step in raylaunch.State({"weight": weight}, path=tmp_path / "run", save_interval_seconds=0).steps(2):
            sizes.append(in_a_loader_worker(lambda: psutil.Process().memory_info().rss))
            if step == 1:
                is_measured.set()
        return (sizes[1] - sizes[0]) / weight.nbytes

    (inherited_copies,) = cluster.run("a", run, agents=False)
    assert inherited_copies < 0.5
