"""Selects the bundles of a generation if more are usable than its world size needs, which `world_sizes` can cause.

The goals, in the order of their priority:

1. At the same world size, the surviving bundles stay, so that their slots keep their ranks.
2. The snapshot of `State` stays complete. A generation reads only the memory of its own nodes, and each node's parts
   are mirrored to the next node of a ring (`state/candidates.py`). So one of any two neighbours must stay. If node 0 of
   four
   nodes is lost and two nodes are needed, these are the nodes 1 and 3.
3. All nodes have the same number of ranks, which some frameworks require.
4. Bundles of the last generation are preferred, beginning with rank 0. Then follow the bundles of the minimum group,
   which can't be released separately, and then large domains of `topology_label` and large nodes.
"""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Collection, Mapping, Sequence

from raylaunch.core.coordinator.cluster_state import Bundle
from raylaunch.core.coordinator.ranks import Layout


def select(bundles: Sequence[Bundle], count: int, *, last: Layout, domains: Mapping[str, str]) -> list[Bundle]:
    """Return `count` of these bundles.

    Args:
        bundles: The candidates.
        count: The number of bundles that the generation needs.
        last: The layout of the last generation. It is empty before the first generation.
        domains: Each node's value of `topology_label`.
    """
    if count == len(bundles):
        return list(bundles)
    last_positions = [(node, key) for node, keys in last.items() for key in keys]
    positions = {place: position for position, place in enumerate(last_positions)}
    survivors = {bundle for bundle in bundles if (bundle.node, bundle.key) in positions}
    node_sizes = Counter(bundle.node for bundle in bundles)
    domain_sizes = Counter(domains.get(bundle.node, "") for bundle in bundles)

    def preference(bundle: Bundle) -> tuple[int, bool, int, str, int, str]:
        position = positions.get((bundle.node, bundle.key), len(positions))
        domain = domains.get(bundle.node, "")
        return position, not bundle.group.minimum, -domain_sizes[domain], domain, -node_sizes[bundle.node], bundle.node

    preferred = sorted(bundles, key=preference)
    by_node: dict[str, list[Bundle]] = defaultdict(list)
    for bundle in preferred:
        by_node[bundle.node].append(bundle)

    required = set(survivors) if count == len(positions) else set()
    with_holders = required | {by_node[node][0] for node in snapshot_holders(list(last), available=by_node.keys())}
    if len(with_holders) <= count:
        required = with_holders

    def merit(selection: list[Bundle]) -> tuple[int, int]:
        return len(survivors.intersection(selection)), sum(bundle.group.minimum for bundle in selection)

    if even_selections := _even_selections(by_node, count, required):
        return max(even_selections, key=merit)
    return sorted(preferred, key=lambda bundle: bundle not in required)[:count]


def snapshot_holders(ring: Sequence[str], *, available: Collection[str]) -> list[str]:
    """Return the fewest available nodes that have all surviving parts of a snapshot, as originals or as mirrors.

    Args:
        ring: The nodes that have taken the snapshot, in rank order.
        available: The nodes that the next generation can use.
    """
    # The successor of a missing node must stay in any case, so the walk begins at a missing node.
    start = next((index for index, node in enumerate(ring) if node not in available), 0)
    nodes = [*ring[start:], *ring[:start]]
    holders = []
    previous_stays = False
    for index, node in enumerate(nodes):
        has_mirror = nodes[(index + 1) % len(nodes)] in available
        stays: bool = node in available and not (previous_stays and has_mirror)
        if stays:
            holders.append(node)
        previous_stays = stays
    return holders


def _even_selections(by_node: Mapping[str, list[Bundle]], count: int, required: set[Bundle]) -> list[list[Bundle]]:
    """Return the selections that have the required bundles and equally many on each node, the fewest nodes first."""
    required_nodes = {bundle.node for bundle in required}
    nodes = sorted(by_node, key=lambda node: node not in required_nodes)
    selections = []
    for node_count in range(1, len(nodes) + 1):
        per_node, remainder = divmod(count, node_count)
        if remainder:
            continue
        large_enough = [node for node in nodes if len(by_node[node]) >= per_node]
        selection = [bundle for node in large_enough[:node_count] for bundle in by_node[node][:per_node]]
        if len(selection) == count and required.issubset(selection):
            selections.append(selection)
    return selections
