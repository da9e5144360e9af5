"""The nodes of a fake cluster, with their slots, and placement groups that are placed as Ray places them.

A group is placed whole or waits. After a node loss its lost bundles come back together or not at all, before anything
new is placed. Other jobs' groups compete for the same slots.
"""

from __future__ import annotations

import zlib
from collections.abc import Callable

from raylaunch._internal.core.coordinator.decisions.outages import RAYS_VERDICT_SECONDS
from raylaunch._internal.core.protocol import events as e
from raylaunch._internal.core.protocol.commands import RequestBundles
from raylaunch._internal.options.run_spec import RunSpec
from raylaunch._internal.options.timeouts import DEFAULT_OUTAGE_SECONDS
from tests.simulator.fake_parts import FakeClock, FakeGroup, FakeNode, FakeWorker


class FakePlacement:
    """Nodes and placement groups. `begin` starts a worker whose bundle has come (back)."""

    def __init__(self, spec: RunSpec, clock: FakeClock, begin: Callable[[FakeWorker], None]) -> None:
        self.spec = spec
        self.clock = clock
        self.nodes: dict[str, FakeNode] = {}
        self.groups: dict[int, FakeGroup] = {}
        #: Other jobs that wait: slots wanted, and for how long.
        self.others: list[tuple[int, float]] = []
        #: When room last appeared, or changed for any other reason than the run itself.
        self.changed_at = 0.0
        self.others_told = False
        #: Tells whether Ray is busy with the lost bundles of any run on a shared cluster.
        self.is_queue_blocked: Callable[[], bool] = lambda: False
        self._looking = False
        self._begin = begin

    def add_node(self, slots: int) -> None:
        """Add a node."""
        name = f"node{len(self.nodes)}"
        self.nodes[name] = FakeNode(name, f"10.0.0.{len(self.nodes)}", list(range(slots)))
        if self.spec.topology_label:  # not from the random stream: all recorded schedules would change
            rack = ("", "a", "b")[zlib.crc32(f"{name} {slots} {self.spec.timeouts}".encode()) % 3]
            self.clock.post_once(0.0, e.NodesFound, {name: rack})
        self.change()

    def change(self) -> None:
        """Note that the cluster has changed."""
        self.changed_at = self.clock.now
        self.look()

    def look(self) -> None:
        """Let Ray's scheduler look for room."""
        if not self._looking:
            self._looking = True
            self.clock.after(self.clock.any(0.002, 0.03), self._place)

    def _place(self) -> None:
        self._looking = False
        for group in self.groups.values():
            if group.placed and None in group.nodes:  # lost bundles come first, and all of them or none
                self._fill(group)
        for group in self.groups.values():
            if not group.placed and not self.is_queue_blocked() and self._fill(group):
                group.placed = True
                names = tuple(name for name in group.nodes if name)
                self.clock.post(self.clock.any(0.001, 0.01), e.BundlesPlaced, group.id, names)
        waiting = []
        for slots, seconds in self.others:
            free = [(node, slot) for node in self.nodes.values() if node.usable for slot in node.free]
            if len(free) < slots:
                waiting.append((slots, seconds))
                continue
            for node, slot in free[:slots]:
                node.free.remove(slot)
            self.clock.after(seconds, self._others_end, free[:slots])
        self.others = waiting
        if bool(waiting) != self.others_told:
            self.others_told = bool(waiting)
            requests = (e.WaitingRequest(name="another job"),) if waiting else ()
            self.clock.post_once(0.01, e.OthersWaiting, self.others_told, requests)

    def _others_end(self, held: list[tuple[FakeNode, int]]) -> None:
        for node, slot in held:
            node.free.append(slot)
        self.change()

    def _fill(self, group: FakeGroup) -> bool:
        wanted = [index for index, name in enumerate(group.nodes) if name is None]
        spots = self._spots(group, len(wanted))
        if spots is None:
            return False
        for index, node in zip(wanted, spots, strict=True):
            node.free.sort()
            group.nodes[index] = node.name
            group.slots[index] = node.free[: self.spec.bounds.unit]
            del node.free[: self.spec.bounds.unit]
        queued, group.queued = group.queued, []
        for worker in queued:
            self._begin(worker)
        return True

    def _spots(self, group: FakeGroup, count: int, more: dict[str, int] | None = None) -> list[FakeNode] | None:
        """Return a node for each of `count` bundles, by the placement strategy; None when they don't all fit.

        `more`: bundles by node that count as free too.
        """
        unit, strategy = self.spec.bounds.unit, self.spec.placement_strategy
        own = {name for name in group.nodes if name}
        room = {n.name: len(n.free) // unit for n in self.nodes.values() if n.usable and group.allows(n.name)}
        for name, bundles in (more or {}).items():
            if name in room:
                room[name] += bundles
        if strategy == "STRICT_SPREAD":
            room = {name: 1 for name, space in room.items() if space and name not in own}
        if strategy == "STRICT_PACK":
            room = {name: space for name, space in room.items() if space >= count and (not own or name in own)}
        spots: list[FakeNode] = []
        for _ in range(count):
            left = [name for name, space in room.items() if space]
            if not left:
                return None
            spread = strategy == "SPREAD"
            name = min(left, key=lambda n: ([s.name for s in spots].count(n) if spread else -room[n], n))
            if strategy in ("PACK", "STRICT_PACK") and spots and room[spots[-1].name]:
                name = spots[-1].name
            room[name] -= 1
            spots.append(self.nodes[name])
        return spots

    def request(self, command: RequestBundles) -> None:
        """Request a placement group."""
        self.groups[command.group] = FakeGroup(command.group, command.bundles, command.avoid_nodes, command.only_nodes)
        self.look()

    def remove(self, number: int) -> None:
        """Remove a placement group, which frees its room."""
        group = self.groups.pop(number, None)
        if group is not None:
            for name, slots in zip(group.nodes, group.slots, strict=True):
                if name:
                    self.nodes[name].free += slots
            self.look()

    def declare_dead(self, node: FakeNode) -> None:
        """Let Ray learn that a node is dead: its bundles wait for another place."""
        node.alive = False
        node.known_dead = True
        for group in self.groups.values():
            group.nodes = [None if name == node.name else name for name in group.nodes]
        self.change()

    def has_room(self, bundles: int) -> bool:
        """Return whether a new group of this size would fit if the run released everything."""
        held = dict.fromkeys(self.nodes, 0)
        for group in self.groups.values():
            for name in group.nodes:
                if name:
                    held[name] += 1
        return self._spots(FakeGroup(0, bundles, (), ()), bundles, held) is not None

    def is_overdue(self, name: str) -> bool:
        """Return whether a node has been cut off for longer than the run waits, and Ray still counts it as alive."""
        node = self.nodes[name]
        if not node.alive or node.cut_at is None:
            return False
        limit = self.spec.unreachable_seconds
        if limit == DEFAULT_OUTAGE_SECONDS and not self.spec.has_own_ray:
            limit = RAYS_VERDICT_SECONDS
        return self.clock.now > node.cut_at + limit

    def units(self) -> int:
        """Return how many bundles the run could use: those that it holds on good nodes, and those that would fit.

        A bundle on a node that is silent counts towards the run's maximum until the run's limit has expired.
        """
        placed = [name for group in self.groups.values() for name in group.nodes if name]
        placed = [name for name in placed if not self.nodes[name].draining and not self.is_overdue(name)]
        held = [name for name in placed if self.nodes[name].usable]
        strategy = self.spec.placement_strategy
        unit = self.spec.bounds.unit
        if strategy == "STRICT_SPREAD":
            fit = sum(n.usable and len(n.free) >= unit and n.name not in held for n in self.nodes.values())
        else:
            nodes = [n for n in self.nodes.values() if n.usable and (strategy != "STRICT_PACK" or n.name in held)]
            fit = sum(len(node.free) // unit for node in nodes)
        return len(held) + min(fit, self.spec.bounds.max_units - len(placed))
