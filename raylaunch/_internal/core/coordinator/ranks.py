"""Selects the bundles of a generation, and assigns ranks to their slots.

`decisions/formation.py` uses this module in three steps: `select_bundles` chooses the bundles, `RankOrder.order` sorts
them, and `build_promotions` creates the commands for their spares. Ranks should change as little as possible across
restarts, because a node may store checkpoints or snapshots for its ranks, and spares may be pinned to a rank (see
`decisions/spares.py`).

The ranks of a node are contiguous and in GPU order. Nodes may have different numbers of slots. These rules determine
the order of the nodes:

- A new run orders its nodes as Slurm does, or else by the natural order of their names. NCCL builds its rings in the
  order of the ranks, and neighboring names usually share a switch. Nodes on one host are in the order of first use.
- At the same world size, slots keep their ranks. A new node takes the ranks of a departed node with the same number of
  slots. New nodes of other sizes fill the remaining gaps as far as they fit.
- At another world size, surviving nodes keep their relative order, and new nodes follow as in a new run.
- A run that grows back to its largest size restores the ranks that it had at that size, unless this would reorder the
  surviving nodes or move rank 0, which may have the newest checkpoint on its node's disk.

With `topology_label`, the nodes of one domain, such as a rack, are contiguous too. This takes precedence: a new node
joins its domain, even if that shifts the ranks of others. Surviving nodes still keep their relative order, and rank 0
stays. Nodes without the label form one domain.

If all nodes have requested a position with --node-rank, these requests replace the rules above, because a node's
arguments may depend on its position.

With `world_sizes`, more bundles may be usable than the world size needs. `select_bundles` then pursues these goals, in
the order of their priority:

1. At the same world size, the surviving bundles stay, so that their slots keep their ranks.
2. The snapshot of `State` stays complete. Each node stores some parts of the snapshot, and mirrors them to the next
   node of a ring (`raylaunch/state/_saving/candidates.py`). A generation reads only the memory of its own nodes, so it
   must not omit two nodes that are adjacent in the ring. For example, if node 0 of four nodes is lost and two nodes are
   needed, nodes 1 and 3 are selected.
3. All nodes have the same number of ranks, which some frameworks require.
4. Bundles of the last generation are preferred, beginning with rank 0. The next choice is the minimum group, whose
   bundles can't be released separately. Remaining ties go to larger domains, and then to larger nodes.
"""

from __future__ import annotations

import re
from collections import Counter, defaultdict, deque
from collections.abc import Collection, Mapping, Sequence

from raylaunch._internal.core.coordinator.cluster_state import Bundle, BundleKey, Node, Slot, Worker
from raylaunch._internal.core.protocol.commands import Assignment, Process, Promote

#: The bundles of each node. Nodes and bundles are in rank order.
Layout = dict[str, list[BundleKey]]


class RankOrder:
    """Orders nodes and bundles, and remembers the order for later generations."""

    def __init__(self) -> None:
        #: The layout of the latest generation.
        self.last_layout: Layout = {}
        #: The layout that the latest call of `order` has proposed.
        self._proposed_layout: Layout = {}
        #: The layout of the largest generation so far. A tie goes to the later generation.
        self._largest_layout: Layout = {}
        #: Each bundle's position in the live generation, or its predicted position in the next one.
        self._positions: dict[tuple[str, BundleKey], int] = {}
        #: Each node's value of `topology_label`. Empty without that option.
        self.domains: dict[str, str] = {}
        #: The text by which a new run sorts each node. See `WorkerStarted.sort_name`.
        self.sort_names: dict[str, str] = {}

    def record_domains(self, domains: Mapping[str, str]) -> None:
        self.domains.update(domains)

    def order(self, bundles: Sequence[Bundle], nodes: dict[str, Node]) -> list[list[Bundle]]:
        """Return the bundles of a possible generation, grouped by node and in rank order.

        `rank_and_world_size` uses the new order immediately. The order affects later generations only after `commit`.
        """
        by_node: dict[str, list[Bundle]] = defaultdict(list)
        for bundle in sorted(bundles, key=lambda bundle: bundle.key):
            by_node[bundle.node].append(bundle)
        initial_order = sorted(by_node, key=lambda node: self._initial_position(nodes[node]))
        sizes = {node: len(by_node[node]) for node in initial_order}
        is_order_requested = all(nodes[node].requested_rank is not None for node in sizes)
        node_order = list(sizes) if is_order_requested else self._group_by_domain(self._order_nodes(sizes))

        self._proposed_layout = {
            node: _order_bundles(by_node[node], self.last_layout.get(node, [])) for node in node_order
        }
        self._positions = _bundle_positions(self._proposed_layout)
        return [[nodes[node].bundles[key] for key in keys] for node, keys in self._proposed_layout.items()]

    def commit(self) -> None:
        """Record that a generation uses the layout from the latest call of `order`."""
        self.last_layout = self._proposed_layout
        if _bundle_count(self.last_layout) >= _bundle_count(self._largest_layout):
            self._largest_layout = self.last_layout

    def return_to(self, layout: Layout) -> None:
        """Let the next generation succeed an earlier generation, whose nodes have the snapshot of `State`."""
        self.last_layout = layout

    def rank_and_world_size(self, slot: Slot) -> tuple[int | None, int]:
        """Return a slot's assigned or predicted rank and the world size, or `(None, 0)` if they are unknown."""
        position = self._positions.get((slot.bundle.node, slot.bundle.key))
        if position is None:
            return None, 0
        slots_per_bundle = len(slot.bundle.slots)
        rank = position * slots_per_bundle + slot.index
        world_size = len(self._positions) * slots_per_bundle
        return rank, world_size

    def _initial_position(self, node: Node) -> tuple[bool, int, list[str | int], int]:
        """Return a key that sorts nodes by their requested ranks, then by their names, and then by their first use."""
        name_key = _natural_key(self.sort_names.get(node.id, ""))
        return node.requested_rank is None, node.requested_rank or 0, name_key, node.order

    def _order_nodes(self, sizes: dict[str, int]) -> list[str]:
        """Return the nodes in rank order. `sizes` maps each node to its bundle count, in the order of a new run."""
        bundle_count = sum(sizes.values())
        if bundle_count == _bundle_count(self.last_layout):
            return _fill_gaps(self.last_layout, sizes, self.domains)

        survivors = [node for node in self.last_layout if node in sizes]
        if bundle_count == _bundle_count(self._largest_layout):
            restored_order = _fill_gaps(self._largest_layout, sizes, self.domains)
            rank_0_node = next(iter(self.last_layout))
            moves_rank_0 = rank_0_node in sizes and restored_order[0] != rank_0_node
            reorders_survivors = [node for node in restored_order if node in self.last_layout] != survivors
            if not moves_rank_0 and not reorders_survivors:
                return restored_order

        new_nodes = [node for node in sizes if node not in self.last_layout]
        return survivors + new_nodes

    def _group_by_domain(self, node_order: list[str]) -> list[str]:
        """Reorder the nodes so that each domain is contiguous.

        A domain takes the position of its first surviving node, or of its first node if all of its nodes are new.
        """
        domain_positions: dict[str | None, int] = {}
        for position, node in enumerate(node_order):
            if node in self.last_layout:
                domain_positions.setdefault(self.domains.get(node), position)
        for position, node in enumerate(node_order):
            domain_positions.setdefault(self.domains.get(node), position)
        return sorted(node_order, key=lambda node: domain_positions[self.domains.get(node)])


def _natural_key(name: str) -> list[str | int]:
    """Return a key that compares the numbers in a name by their values, so that gpu9 precedes gpu10."""
    return [int(part) if part.isdecimal() else part for part in re.split(r"(\d+)", name)]


def _bundle_count(layout: Layout) -> int:
    return sum(len(keys) for keys in layout.values())


def _bundle_positions(layout: Layout) -> dict[tuple[str, BundleKey], int]:
    """Number the bundles of a layout in rank order. The keys include the node, because Ray may move a lost bundle."""
    locations = [(node, key) for node, keys in layout.items() for key in keys]
    return {location: position for position, location in enumerate(locations)}


def _replace_departed_nodes(layout: Layout, sizes: dict[str, int], domains: Mapping[str, str]) -> Layout:
    """Return a copy of the layout in which new nodes replace departed nodes of the same size and domain."""
    new_nodes: dict[tuple[str | None, int], deque[str]] = defaultdict(deque)
    for node, size in sizes.items():
        if node not in layout:
            new_nodes[domains.get(node), size].append(node)

    new_layout = {}
    for node, keys in layout.items():
        candidates = new_nodes[domains.get(node), len(keys)]
        has_departed = node not in sizes
        if has_departed and candidates:
            new_layout[candidates.popleft()] = keys
        else:
            new_layout[node] = keys
    return new_layout


def _fill_gaps(layout: Layout, sizes: dict[str, int], domains: Mapping[str, str]) -> list[str]:
    """Order the nodes in `sizes` so that the survivors from `layout` keep their ranks wherever possible.

    Departed nodes leave gaps in the layout. New nodes of the same size fill these gaps first, preferably within the
    same domain. The other new nodes fill the remaining gaps, largest first, or else go to the end.
    """
    layout = _replace_departed_nodes(layout, sizes, domains)
    layout = _replace_departed_nodes(layout, sizes, domains={})
    new_nodes_by_size: dict[int, deque[str]] = defaultdict(deque)
    for node, size in sizes.items():
        if node not in layout:
            new_nodes_by_size[size].append(node)
    descending_sizes = sorted(new_nodes_by_size, reverse=True)

    node_order = []
    gap = 0  # The number of bundles that must be inserted for the next survivor to keep its ranks.
    for node, keys in layout.items():
        if node in sizes:
            for size in descending_sizes:
                while size <= gap and new_nodes_by_size[size]:
                    node_order.append(new_nodes_by_size[size].popleft())
                    gap -= size
            node_order.append(node)
            gap -= sizes[node]
        gap += len(keys)

    for remaining_nodes in new_nodes_by_size.values():
        node_order.extend(remaining_nodes)
    return node_order


def _order_bundles(bundles: list[Bundle], previous_order: list[BundleKey]) -> list[BundleKey]:
    """Order a node's bundles by their GPUs.

    If the GPUs are absent, unknown or shared, surviving bundles keep their positions and new bundles fill the gaps.
    """
    devices_by_key = {bundle.key: sorted(map(bundle.device_key, bundle.devices)) for bundle in bundles}
    previous_keys = set(previous_order)
    new_keys = deque(key for key in devices_by_key if key not in previous_keys)

    keys = []
    for key in previous_order:
        if key in devices_by_key:
            keys.append(key)
        elif new_keys:
            keys.append(new_keys.popleft())
    keys.extend(new_keys)

    if all(devices_by_key.values()):  # A bundle's devices are unknown until its first worker has started.
        keys.sort(key=lambda key: devices_by_key[key])
    return keys


def build_promotions(
    bundles_by_node: list[list[Bundle]],
    *,
    generation: int,
    restart_count: int,
    follows_exception: bool,
    may_save_in_background: bool,
    last_suspect_step: int | None,
    micro_batch_limit: int | None,
    seed: int,
    state_paths: tuple[str, ...],
    interrupted_path: str,
    gpus_per_worker: float,
) -> list[Promote]:
    """Return one `Promote` command per node, for the spares in the bundles that `RankOrder.order` has returned."""
    spares_by_node = [_ordered_spares(bundles) for bundles in bundles_by_node]
    master = spares_by_node[0][0]
    users_address = _users_master_addr(master, [spares[0] for spares in spares_by_node])
    needs_name = not users_address and ":" in master.host
    world_size = sum(len(spares) for spares in spares_by_node)

    commands = []
    first_rank = 0
    for node_rank, bundles in enumerate(bundles_by_node):
        spares = spares_by_node[node_rank]
        device_set = {device for bundle in bundles for device in bundle.devices}
        devices = tuple(sorted(device_set, key=bundles[0].device_key))
        device_indices = []
        for spare in spares:
            spare_devices = spare.own_devices or _slot_devices(spare.slot, gpus_per_worker)
            device_indices.append(tuple(sorted(map(devices.index, spare_devices))))

        first_assignment = Assignment(
            generation=generation,
            rank=first_rank,
            local_rank=0,
            node_rank=node_rank,
            world_size=world_size,
            local_world_size=len(spares),
            num_nodes=len(bundles_by_node),
            master_addr=users_address or master.host,
            master_hostname=master.hostname if needs_name else "",
            master_port=master.port,
            restart_count=restart_count,
            devices=devices,
            follows_exception=follows_exception,
            may_save_in_background=may_save_in_background,
            last_suspect_step=last_suspect_step,
            micro_batch_limit=micro_batch_limit,
            seed=seed,
            state_paths=state_paths,
            interrupted_path=interrupted_path,
        )
        commands.append(
            Promote(
                workers=tuple([spare.id for spare in spares]),
                first=first_assignment,
                own_devices=tuple(device_indices),
                predecessors=tuple([_predecessors(spare) for spare in spares]),
            )
        )
        first_rank += len(spares)
    return commands


def _users_master_addr(master: Worker, one_per_node: list[Worker]) -> str:
    """Return the user's choice for MASTER_ADDR if that address leads all nodes to the host of rank 0, or else "".

    A loopback address leads each host to itself, and a name may be unknown to some hosts.
    """
    is_valid = all(
        worker.master_addr and worker.has_master_addr == (worker.host == master.host) for worker in one_per_node
    )
    return master.master_addr if is_valid else ""


def _ordered_spares(bundles: list[Bundle]) -> list[Worker]:
    """Return the spares of one node's bundles in the order of their local ranks.

    Within a bundle, the spares are in GPU order if Ray has chosen their GPUs, and otherwise in slot order.
    """
    spares = []
    for bundle in bundles:
        bundle_spares = [slot.spare for slot in bundle.slots if slot.spare is not None]
        spares += sorted(bundle_spares, key=_gpu_sort_key)
    return spares


def _gpu_sort_key(spare: Worker) -> list[tuple[int, str]]:
    return sorted(map(spare.slot.bundle.device_key, spare.own_devices))


def _slot_devices(slot: Slot, gpus_per_worker: float) -> tuple[str, ...]:
    """Return the devices of a bundle that belong to one slot. With fractional GPUs, several slots share a device."""
    devices = tuple(sorted(slot.bundle.devices, key=slot.bundle.device_key))  # Ray 2.60 returns them in any order.
    if gpus_per_worker < 1:
        start = int(slot.index * gpus_per_worker)
        return devices[start : start + 1]
    count = int(gpus_per_worker)
    start = slot.index * count
    return devices[start : start + count]


def _predecessors(spare: Worker) -> tuple[Process, ...]:
    """Return the processes of earlier workers that may still use a spare's GPUs."""
    bundle = spare.slot.bundle
    # If Ray chooses the GPUs for each worker, any slot of the bundle may have used these GPUs before.
    slots = bundle.slots if spare.own_devices else [spare.slot]
    workers = [worker for slot in slots for worker in slot.predecessors]
    return tuple([worker.process for worker in workers if worker.process and worker.node == bundle.node])


def select_bundles(
    bundles: Sequence[Bundle], count: int, *, last_layout: Layout, domains: Mapping[str, str]
) -> list[Bundle]:
    """Choose the bundles of a generation, according to the four goals in the module's docstring.

    Args:
        bundles: The candidates.
        count: The number of bundles that the generation needs.
        last_layout: The layout of the previous generation. It is empty before the first generation.
        domains: Each node's value of `topology_label`.
    """
    if count == len(bundles):
        return list(bundles)
    positions = _bundle_positions(last_layout)
    survivors = {bundle for bundle in bundles if (bundle.node, bundle.key) in positions}
    candidates = _sort_by_preference(bundles, positions, domains)
    by_node: dict[str, list[Bundle]] = defaultdict(list)
    for bundle in candidates:
        by_node[bundle.node].append(bundle)

    # Goal 1: at the same world size, keep all survivors.
    required_bundles = set(survivors) if count == len(positions) else set()

    # Goal 2: keep a bundle on each node that the snapshot needs, if they all fit.
    holders = snapshot_holders(list(last_layout), available=by_node.keys())
    holder_bundles = {by_node[node][0] for node in holders}
    if len(required_bundles | holder_bundles) <= count:
        required_bundles |= holder_bundles

    def score(selection: list[Bundle]) -> tuple[int, int]:
        survivor_count = len(survivors.intersection(selection))
        minimum_group_count = sum(1 for bundle in selection if bundle.group.minimum)
        return survivor_count, minimum_group_count

    # Goal 3: use the same number of bundles on every node.
    even_selections = _even_selections(by_node, count, required_bundles)
    if even_selections:
        return max(even_selections, key=score)

    # Goal 4: take the required bundles first, and then the others in the order of preference.
    candidates.sort(key=lambda bundle: bundle not in required_bundles)
    return candidates[:count]


def _sort_by_preference(
    bundles: Sequence[Bundle], last_positions: Mapping[tuple[str, BundleKey], int], domains: Mapping[str, str]
) -> list[Bundle]:
    """Sort bundles according to goal 4 in the module's docstring, with the most preferred bundle first."""
    node_sizes = Counter(bundle.node for bundle in bundles)
    domain_sizes = Counter(domains.get(bundle.node, "") for bundle in bundles)

    def sort_key(bundle: Bundle) -> tuple[int, bool, int, str, int, str]:
        domain = domains.get(bundle.node, "")
        return (
            last_positions.get((bundle.node, bundle.key), len(last_positions)),  # Survivors come first,
            not bundle.group.minimum,  # then the minimum group,
            -domain_sizes[domain],  # then large domains,
            domain,
            -node_sizes[bundle.node],  # and then large nodes.
            bundle.node,
        )

    return sorted(bundles, key=sort_key)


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
        successor = nodes[(index + 1) % len(nodes)]
        # A node stores its own parts and a mirror of the previous node's parts. It isn't needed if both neighbors
        # stay, because they store the same data.
        is_redundant: bool = previous_stays and successor in available
        stays = node in available and not is_redundant
        if stays:
            holders.append(node)
        previous_stays = stays
    return holders


def _even_selections(by_node: Mapping[str, list[Bundle]], count: int, required: set[Bundle]) -> list[list[Bundle]]:
    """Return selections of `count` bundles that include the required bundles and use equally many on each node.

    There is at most one selection for each number of nodes. Selections with fewer nodes come first.
    """
    required_nodes = {bundle.node for bundle in required}
    nodes = sorted(by_node, key=lambda node: node not in required_nodes)
    selections = []
    for node_count in range(1, len(nodes) + 1):
        per_node, remainder = divmod(count, node_count)
        if remainder:
            continue
        eligible_nodes = [node for node in nodes if len(by_node[node]) >= per_node]
        selection = [bundle for node in eligible_nodes[:node_count] for bundle in by_node[node][:per_node]]
        if len(selection) == count and required.issubset(selection):
            selections.append(selection)
    return selections
