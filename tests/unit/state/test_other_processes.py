"""`State` beside replaced ranks and loader workers."""

from __future__ import annotations

import os
import signal
from concurrent.futures import ThreadPoolExecutor

import psutil
import pytest
import torch
import torch.distributed as dist

import raylaunch
from raylaunch.state.checkpoints import storage
from raylaunch.state.saver import Saver
from raylaunch.state.snapshots import parts
from tests.helpers.harness import eventually
from tests.helpers.trainings import die
from tests.unit.state.test_state import error_of, steps_in


@pytest.mark.parametrize(
    ("owner", "method"),
    [(raylaunch.State, "__init__"), (parts.SnapshotPart, "fill"), (storage._ChunkPlanner, "resolve_data")],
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
    assert method == "__init__" or error_of(outcomes)
    cluster.fenced = False
    assert cluster.run("a", add, 1, 12) == newer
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
