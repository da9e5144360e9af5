"""A run whose total follows the world size trains its exact budget, whatever nodes come and go."""

from __future__ import annotations

import pytest
import torch.distributed as dist

import raylaunch
from raylaunch._client import Client, wait_until

pytestmark = pytest.mark.nightly

BUDGET = 48


def train(folder):
    """Return the world size of each step. The first generation stays in the second half until the run ends it."""
    context = raylaunch.get_context()
    with raylaunch.State({"sizes": []}, overhead="every_step") as state:
        total = BUDGET // context.world_size
        for step in state.steps(total):
            state["sizes"].append(context.world_size)
            dist.barrier()
            if context.generation == 1 and step == total * 3 // 4:
                (folder / "second half").touch()
                wait_until(lambda: Client().peek_notice() is not None)
    return state["sizes"]


def test_a_growth_is_taken_back(changing_nodes, start, tmp_path, caplog):
    run = start(train, args=(tmp_path,), num_workers=(2, 3), resources_per_worker={"CPU": 2}, spares=0)
    run.wait_until((tmp_path / "second half").exists, "the second half")
    changing_nodes.add_node()
    result = run.result()
    assert list(result) == [[2] * (BUDGET // 2)] * 2
    assert (result.generation, result.restart_count) == (3, 0)
    assert "budget of samples" in caplog.text


def test_a_shrink_waits_for_a_replacement(changing_nodes, start, tmp_path, caplog):
    run = start(train, args=(tmp_path,), num_workers=(1, 2), resources_per_worker={"CPU": 2}, spares=0)
    run.wait_until((tmp_path / "second half").exists, "the second half")
    changing_nodes.kill_node(changing_nodes.nodes[1])
    run.wait_until(lambda: "leaves the size 1" in caplog.text, "the refusal of the size")
    changing_nodes.add_node()
    result = run.result()
    assert list(result) == [[2] * (BUDGET // 2)] * 2
    assert result.restart_count == 1
    assert "budget of samples" in caplog.text


def test_a_shrink_without_a_replacement_ends_with_both_totals(changing_nodes, start, tmp_path):
    options = {"resources_per_worker": {"CPU": 2}, "spares": 0, "timeouts": raylaunch.Timeouts(placement=20)}
    run = start(train, args=(tmp_path,), num_workers=(1, 2), **options)
    run.wait_until((tmp_path / "second half").exists, "the second half")
    changing_nodes.kill_node(changing_nodes.nodes[1])
    with pytest.raises(raylaunch.RunFailedError, match=f"the total {BUDGET} at .* the total {BUDGET // 2} at"):
        run.result()
