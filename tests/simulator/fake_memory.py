"""The snapshots of a program with `State`, in the memory of the fake cluster's agents.

Each generation loads what the functions of `coordinator/snapshots.py` choose, and then commits a snapshot of its own.
A committed step must survive the loss of any one of its nodes, and whatever nodes the run leaves.
"""

from __future__ import annotations

from collections import defaultdict

from raylaunch.coordinator import commands as c
from raylaunch.coordinator import events as e
from raylaunch.coordinator.snapshots import Label, Snapshot, candidates, is_complete, mirror_targets, missing
from simulator.fake_parts import FakeClock, FakeGeneration
from simulator.fake_placement import FakePlacement

#: The time from a generation's start to its first commit, in seconds.
COMMIT_SECONDS = 0.5


class FakeMemory:
    """It draws no random numbers, so recorded schedules stay as they are."""

    def __init__(self, placement: FakePlacement, clock: FakeClock) -> None:
        self._placement, self._clock = placement, clock
        self._parts: dict[str, set[Label]] = defaultdict(set)
        self._kept: tuple[str, ...] = ()
        #: Each node's donors, as of its last promotion.
        self._donors: dict[str, tuple[str, ...]] = {}
        #: The newest committed snapshot, and its nodes. It counts once the coordinator has heard of State.
        self._committed: tuple[Snapshot, set[str]] | None = None
        #: The generation that has been promoted last, or 0 after its run.
        self._live = 0

    def keep(self, command: c.KeepAgents) -> None:
        self._kept = command.nodes

    def promote(self, node: str, command: c.Promote) -> None:
        self._donors[node], self._live = command.donors, command.first.generation

    def finish(self, _: c.Finish) -> None:
        assert not self._kept, f"the agents of {self._kept} are kept after the run"
        self._parts.clear()
        self._committed, self._live = None, 0

    def end_unused_agents(self) -> None:
        """Do what the driver does after a decision."""
        used = {node for group in self._placement.groups.values() for node in group.nodes}
        for node in self._parts.keys() - used - set(self._kept):
            del self._parts[node]
            self._committed = self._committed if self._kept else None

    def load(self, generation: FakeGeneration) -> None:
        """Let a generation that has formed load its state."""
        nodes = [worker.node for worker in generation.members]
        if generation.number != self._live or not all(map(self._lives, nodes)):
            return
        held = {label for node in nodes for label in self._parts[node]}
        donors = {donor: node for node in nodes for donor in self._donors[node] if self._lives(donor)}
        donated = {label: node for donor, node in donors.items() for label in self._parts.get(donor, ())}
        loaded = next(iter(candidates(held | donated.keys(), [])), Snapshot(0, 0, 0))
        assert isinstance(loaded, Snapshot)
        for label in missing(loaded, held, donated):
            self._parts[donated[label]].add(label)
        for node in nodes:
            self._parts[node] = {label for label in self._parts[node] if label.snapshot == loaded}
        assert not loaded.step or is_complete({label for node in nodes for label in self._parts[node]})
        if self._committed is not None:
            snapshot, ring = self._committed
            lost = [node for node in ring if not self._lives(node)]
            excused = len(lost) > 1 or len(lost) == len(ring)
            assert excused or loaded == snapshot, f"{loaded} is loaded after {snapshot} on {ring}; lost: {lost}"
        self._clock.after(COMMIT_SECONDS, self._commit, generation, nodes, loaded.step + 1)

    def _commit(self, generation: FakeGeneration, nodes: list[str], step: int) -> None:
        if generation.number != self._live or generation.broken or any(w.killed for w in generation.members):
            return
        snapshot, targets = (
            Snapshot(generation.number, step, len(nodes)),
            mirror_targets([nodes.index(node) for node in nodes]),
        )
        self._parts.update({node: set() for node in nodes})
        for rank, node in enumerate(nodes):
            own = Label(snapshot, -1, rank, len(nodes))
            self._parts[node] |= {own, Label(snapshot, nodes.index(node), nodes[:rank].count(node), nodes.count(node))}
            self._parts[nodes[targets[rank]] if targets else node].add(own)
        self._committed = snapshot, set(nodes)
        self._clock.post_once(0.005, e.StateResumed, generation.number)

    def _lives(self, node: str) -> bool:
        return self._placement.nodes[node].alive and not self._placement.nodes[node].known_dead
