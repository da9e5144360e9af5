"""The resources that a worker actor takes from its bundle."""

from __future__ import annotations

from raylaunch._internal.options.run_options import Options
from raylaunch._internal.workers.actors.agent import actor_resources


def test_actors_that_share_a_bundle_with_spares_take_no_gpus():
    """Ray would pack their halves onto one GPU, and name a GPU that torch doesn't use."""
    spec = Options(num_workers=2, workers_per_node=2, use_gpu=True, spares="auto").spec("run")
    assert actor_resources(spec)["num_gpus"] == 0
