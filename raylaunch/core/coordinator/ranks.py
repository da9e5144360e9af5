"""Selects the bundles of a generation, and assigns ranks to their slots.

The ranks of a node are contiguous and in GPU order. Nodes may have different numbers of slots. The order of nodes:

- At the same world size, slots keep their ranks. A new node takes the ranks of a departed node with as many slots. New
  nodes of other sizes fill the remaining gaps as far as they fit.
- At another world size, surviving nodes keep their relative order, and new nodes follow in the order of first use.
- A run that grows back to its largest size restores the ranks that it had at that size, unless this would reorder the
  surviving nodes or move rank 0, which may have the newest checkpoint on its node's disk.

With `topology_label`, the nodes of one domain, such as a rack, are contiguous too. This takes precedence: a new node
joins its domain, even if that shifts the ranks of others. Surviving nodes still keep their relative order, and rank 0
stays. Nodes without the label form one domain.

With `world_sizes`, more bundles may be usable than the world size needs. `select` then chooses the bundles of the
generation. These are its goals, in the order of their priority:

1. At the same world size, the surviving bundles stay, so that their slots keep their ranks.
2. The snapshot of `State` stays complete. A generation reads only the memory of its own nodes, and each node's parts
   are mirrored to the next node of a ring (`state/candidates.py`). So one of any two neighbours must stay. If node 0 of
   four nodes is lost and two nodes are needed, these are the nodes 1 and 3.
3. All nodes have the same number of ranks, which some frameworks require.
4. Bundles of the last generation are preferred, beginning with rank 0. Then follow the bundles of the minimum group,
   which can't be released separately, and then large domains of `topology_label` and large nodes.
"""

from __future__ import annotations

from collections import Counter, defaultdict, deque
from collections.abc import Collection, Mapping, Sequence

from raylaunch.core.coordinator.cluster_state import Bundle, BundleKey, Node, Slot, Worker
from raylaunch.core.protocol.commands import Assignment, Process, Promote

#: The bundles of each node. Nodes and bundles are in rank order.
Layout = dict[str, list[BundleKey]]


class RankOrder:
    """Orders nodes and bundles, and remembers the order for later generations."""

    def __init__(self) -> None:
        self._last: Layout = {}
        self._next: Layout = {}
        #: The newest of the layouts with the most bundles.
        self._largest: Layout = {}
        #: Each bundle's position in the live generation, or its predicted position in the next one.
        self._positions: dict[tuple[str, BundleKey], int] = {}
        #: Each node's value of `topology_label`. Empty without that option.
        self._domains: dict[str, str] = {}

    @property
    def last(self) -> Layout:
        """The layout of the newest generation that has formed."""
        return self._last

    @property
    def domains(self) -> Mapping[str, str]:
        """Each node's value of `topology_label`."""
        return self._domains

    def record_domains(self, domains: Mapping[str, str]) -> None:
        """Record the domains of these nodes."""
        self._domains.update(domains)

    def order(self, bundles: Sequence[Bundle], nodes: dict[str, Node]) -> list[list[Bundle]]:
        """Return the bundles of a possible generation, grouped by node and in rank order.

        `rank_of` answers from this order afterwards. Later generations depend on it only after `commit`.
        """
        by_node: dict[str, list[Bundle]] = defaultdict(list)
        for bundle in sorted(bundles, key=lambda bundle: (nodes[bundle.node].order, bundle.key)):
            by_node[bundle.node].append(bundle)
        order = self._group_by_domain(self._order_nodes({node: len(local) for node, local in by_node.items()}))
        self._next = {node: _order_bundles(by_node[node], self._last.get(node, [])) for node in order}
        places = [(node, key) for node, keys in self._next.items() for key in keys]
        self._positions = {place: position for position, place in enumerate(places)}
        return [[nodes[node].bundles[key] for key in keys] for node, keys in self._next.items()]

    def commit(self) -> None:
        """Record that a generation has formed in the last `order`."""
        self._last = self._next
        if _size(self._last) >= _size(self._largest):
            self._largest = self._last

    def rank_of(self, slot: Slot) -> tuple[int | None, int]:
        """Return a slot's assigned or predicted rank and the world size, or `(None, 0)` if they are unknown."""
        position, unit = self._positions.get((slot.bundle.node, slot.bundle.key)), len(slot.bundle.slots)
        return (None, 0) if position is None else (position * unit + slot.index, len(self._positions) * unit)

    def _order_nodes(self, sizes: dict[str, int]) -> list[str]:
        """Return the nodes in rank order. `sizes` has each node's number of bundles, in the order of first use."""
        size = sum(sizes.values())
        if size == _size(self._last):
            return _fill_gaps(self._last, sizes, self._domains)
        survivors = [node for node in self._last if node in sizes]
        if size == _size(self._largest):
            restored, first = _fill_gaps(self._largest, sizes, self._domains), next(iter(self._last))
            moves_rank_0 = first in sizes and restored[0] != first
            if not moves_rank_0 and [node for node in restored if node in self._last] == survivors:
                return restored
        return survivors + [node for node in sizes if node not in self._last]

    def _group_by_domain(self, order: list[str]) -> list[str]:
        """Make each domain contiguous, at the position of its first surviving node, or else of its first node."""
        positions: dict[str | None, int] = {}
        for position, node in sorted(enumerate(order), key=lambda pair: pair[1] not in self._last):
            positions.setdefault(self._domains.get(node), position)
        return sorted(order, key=lambda node: positions[self._domains.get(node)])


def _size(layout: Layout) -> int:
    return sum(len(keys) for keys in layout.values())


def _replace_departed(layout: Layout, sizes: dict[str, int], domains: Mapping[str, str]) -> Layout:
    """Return the layout with each departed node replaced by a new one of its size and domain, if there is one."""
    new: dict[tuple[str | None, int], deque[str]] = defaultdict(deque)
    for node, size in sizes.items():
        if node not in layout:
            new[domains.get(node), size].append(node)
    replaced = {}
    for node, keys in layout.items():
        candidates = new[domains.get(node), len(keys)]
        replaced[candidates.popleft() if candidates and node not in sizes else node] = keys
    return replaced


def _fill_gaps(layout: Layout, sizes: dict[str, int], domains: Mapping[str, str]) -> list[str]:
    """Order the nodes in `sizes` so that those in `layout` keep their positions, as far as the new ones fit between."""
    layout = _replace_departed(layout, sizes, domains)
    layout = _replace_departed(layout, sizes, {})  # the rest, from any domain
    new: dict[int, deque[str]] = defaultdict(deque)
    for node, size in sizes.items():
        if node not in layout:
            new[size].append(node)
    order, gap = [], 0
    for node, keys in layout.items():
        if node in sizes:
            while fitting := max((other for other in new if other <= gap and new[other]), default=0):
                order.append(new[fitting].popleft())
                gap -= fitting
            order.append(node)
            gap -= sizes[node]
        gap += len(keys)
    return order + [node for rest in new.values() for node in rest]


def _order_bundles(bundles: list[Bundle], before: list[BundleKey]) -> list[BundleKey]:
    """Order a node's bundles by GPU. On ties, known bundles keep their positions and new ones fill the gaps."""
    devices, known = {bundle.key: sorted(map(bundle.device_key, bundle.devices)) for bundle in bundles}, set(before)
    new = deque(key for key in devices if key not in known)
    keys = [key if key in devices else new.popleft() for key in before if key in devices or new] + list(new)
    if all(devices.values()):  # a bundle's devices are unknown until its first worker has started
        keys.sort(key=lambda key: devices[key])
    return keys


def promotions(
    nodes: list[list[Bundle]], *, generation: int, restart_count: int, gpus_per_worker: float
) -> list[Promote]:
    """Return one `Promote` per node for the spares of these bundles, which `RankOrder.order` has ordered."""
    spares_by_node = [[spare for bundle in bundles for spare in _spares(bundle)] for bundles in nodes]
    master, world_size = spares_by_node[0][0], sum(len(spares) for spares in spares_by_node)
    commands, rank = [], 0
    for node_rank, (bundles, spares) in enumerate(zip(nodes, spares_by_node, strict=True)):
        devices = tuple(sorted({device for bundle in bundles for device in bundle.devices}, key=bundles[0].device_key))
        first = Assignment(
            generation=generation,
            rank=rank,
            local_rank=0,
            node_rank=node_rank,
            world_size=world_size,
            local_world_size=len(spares),
            num_nodes=len(nodes),
            master_addr=master.host,
            master_port=master.port,
            restart_count=restart_count,
            devices=devices,
        )
        own = [spare.own_devices or _share(spare.slot, gpus_per_worker) for spare in spares]
        commands.append(
            Promote(
                workers=tuple([spare.id for spare in spares]),
                first=first,
                own_devices=tuple([tuple(sorted(map(devices.index, some))) for some in own]),
                predecessors=tuple([_predecessors(spare) for spare in spares]),
            )
        )
        rank += len(spares)
    return commands


def _spares(bundle: Bundle) -> list[Worker]:
    """Return a bundle's spares in GPU order if Ray has chosen their GPUs, otherwise in slot order."""
    spares = [slot.spare for slot in bundle.slots if slot.spare is not None]
    return sorted(spares, key=lambda spare: sorted(map(bundle.device_key, spare.own_devices)))


def _share(slot: Slot, gpus_per_worker: float) -> tuple[str, ...]:
    """Return the slot's share of its bundle's devices, or the one device that it shares with other slots."""
    devices = tuple(sorted(slot.bundle.devices, key=slot.bundle.device_key))  # Ray 2.60 returns them in any order
    if gpus_per_worker < 1:
        first = int(slot.index * gpus_per_worker)
        return devices[first : first + 1]
    share = int(gpus_per_worker)
    return devices[slot.index * share : (slot.index + 1) * share]


def _predecessors(spare: Worker) -> tuple[Process, ...]:
    """Return earlier processes that may still use a spare's GPUs. If Ray chose those, any slot may have had them."""
    bundle = spare.slot.bundle
    earlier = [old for slot in (bundle.slots if spare.own_devices else [spare.slot]) for old in slot.predecessors]
    return tuple([old.process for old in earlier if old.process and old.node == bundle.node])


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
