"""`train` of the integration for Transformers under real agents. test_trainer.py has the cases that need no Ray."""

from __future__ import annotations

import importlib

import pytest

from raylaunch import Timeouts
from tests.frameworks.launchers import PATIENCE_SECONDS

pytestmark = pytest.mark.frameworks


def elastic_trainer(folder):
    return importlib.import_module("tests.frameworks.programs.elastic_trainer").main(folder)


def test_a_kill_costs_a_step_and_a_drain_costs_none(changing_nodes, start, tmp_path):
    """Rank 0 is killed in an evaluation. Then one of the two nodes is drained."""
    run = start(
        elastic_trainer,
        args=(tmp_path,),
        num_workers=(1, 2),
        resources_per_worker={"CPU": 2},
        timeouts=Timeouts(last_call=60),  # The first generation needs both nodes, even if one of them starts slowly.
    )
    run.wait_until(lambda: len(list(tmp_path.glob("waits-*"))) == 2, "two ranks in a step", timeout=PATIENCE_SECONDS)
    changing_nodes.drain_node(changing_nodes.nodes[1], deadline_seconds=600)
    result = run.result(PATIENCE_SECONDS)

    assert result.restart_count == 1
    assert result.values[0]["difference"] < 1e-5
    assert result.values[0]["moves_in_evaluation"] > 0
    assert [path.name for path in tmp_path.glob("exported-*")] == ["exported-1"]
    lines = [tuple(map(int, line.split())) for line in (tmp_path / "steps").read_text().splitlines()]
    since_the_kill = [step for restarts, _, step in lines if restarts == 1]
    # The snapshot of the killed step may not have been committed.
    assert since_the_kill in (list(range(3, 10)), list(range(2, 10)))
    assert lines[-1][1] == 1
