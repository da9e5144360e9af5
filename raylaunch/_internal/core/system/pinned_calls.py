"""Runs a small Ray task or actor on a chosen node, for example to read that node's logs or its clock."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any


def on_node(node: str, code: Callable[..., object], **options: Any) -> Any:
    """Return a function or a class whose `remote` starts it on the node with the id `node`, and never elsewhere.

    It reserves no CPU, so it also starts on a node that the ranks have filled. `options` are further options of Ray.
    """
    import ray
    from ray.util.scheduling_strategies import NodeAffinitySchedulingStrategy

    strategy = NodeAffinitySchedulingStrategy(node, soft=False)
    return ray.remote(code).options(num_cpus=0, scheduling_strategy=strategy, **options)
