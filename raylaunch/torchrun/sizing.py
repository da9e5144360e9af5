"""Determines the number of workers on each node, and whether they use GPUs, if the command line doesn't say so.

torchrun counts the devices of its own machine. Here only the cluster's nodes count: the launcher's machine may have no
GPU, and runs no workers. Pure: the nodes' resources are an argument.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass

from raylaunch.errors import ConfigError
from raylaunch.options import count_fitting, describe_resources

#: The values of --nproc-per-node that aren't numbers.
COUNTED = ("auto", "cpu", "gpu")


@dataclass(frozen=True)
class SizeRequest:
    """What the command line asks for.

    `per_node`: workers on each node: a number, one of `COUNTED`, or None if they may run anywhere. `use_gpu` None: use
    GPUs if the cluster has them. `resources`: what each worker reserves, as far as given. `min_nodes`: the smallest
    number of nodes.
    """

    per_node: int | str | None
    use_gpu: bool | None
    resources: Mapping[str, float]
    min_nodes: int


@dataclass(frozen=True)
class Size:
    """The result. `note`: a message for the user, or ""."""

    per_node: int | None
    use_gpu: bool
    note: str = ""


def settled(request: SizeRequest) -> Size | None:
    """Return the size if it doesn't depend on the cluster, else None."""
    if isinstance(request.per_node, str) or request.use_gpu is None:
        return None
    return Size(request.per_node, request.use_gpu)


def size_for(request: SizeRequest, nodes: Sequence[Mapping[str, float]]) -> Size:
    """Return the size for a cluster.

    Args:
        request: what was asked for.
        nodes: the resources of each node of the cluster, by Ray's names.

    Raises:
        ConfigError: no node has the resources for one worker.
    """
    gpus = request.resources.get("GPU", 1.0)
    use_gpu, note = request.use_gpu, ""
    if request.per_node == "gpu":
        use_gpu = True
    elif request.per_node == "cpu":
        use_gpu = bool(use_gpu)
    if use_gpu is None:
        most = max((node.get("GPU", 0.0) for node in nodes), default=0.0)
        wanted = gpus * (request.per_node if isinstance(request.per_node, int) else 1)
        use_gpu = most >= wanted
        if most and not use_gpu:
            note = (
                f"no node has {wanted:g} GPUs (the most is {most:g}), so the workers get none; with --use-gpu"
                " they wait for such a node"
            )
    if not isinstance(request.per_node, str):
        return Size(request.per_node, use_gpu, note)
    amounts = {"CPU": 1.0, **request.resources}
    if use_gpu:
        amounts["GPU"] = gpus
    counted = "GPU" if use_gpu and request.per_node != "cpu" else "CPU"
    fits = sorted((count_fitting(amounts, node) for node in nodes if node.get(counted)), reverse=True)
    fits = [number for number in fits if number]
    if not fits:
        each = describe_resources(amounts)
        raise ConfigError(f"--nproc-per-node={request.per_node}: no node of the cluster has {each} for one worker")
    # All nodes get the same number of workers: the largest that `min_nodes` nodes can hold.
    return Size(fits[min(request.min_nodes, len(fits)) - 1], use_gpu, note)
