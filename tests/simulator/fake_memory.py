"""The snapshots of a program with `State`, in the memory of the fake cluster's agents.

The functions of `state/_saving/candidates.py` decide what is loaded and what is freed. A committed snapshot must
survive the loss of any one node or agent. A node that a later generation doesn't use counts as lost.
"""

from __future__ import annotations

from collections import defaultdict
from dataclasses import dataclass, field

from raylaunch.state._saving.candidates import (
    PartLabel,
    SaveResult,
    SnapshotId,
    candidates,
    mirror_targets,
    parts_to_free,
    snapshots_to_keep,
)
from tests.simulator.fake_parts import FakeClock, FakeGeneration

#: The duration of each phase of a snapshot, in seconds.
PHASE_SECONDS = 0.2
#: The number of snapshots that a generation takes by itself. Further snapshots would only reuse the same two slots.
SNAPSHOTS = 2

#: A node, and the label of a part that its agent holds.
Part = tuple[str, PartLabel]


@dataclass
class Saving:
    """The progress of one generation."""

    generation: FakeGeneration
    #: The node of each rank.
    nodes: list[str]
    step: int
    inherited: list[Part]
    committed: list[Part] = field(default_factory=list)
    attempted: list[Part] = field(default_factory=list)
    remaining: int = SNAPSHOTS


class FakeMemory:
    """The memory of all agents. The model draws no random numbers, so it doesn't change recorded schedules."""

    def __init__(self, clock: FakeClock) -> None:
        self._clock = clock
        self._parts: dict[str, set[PartLabel]] = defaultdict(set)
        self._dead_agents: set[str] = set()
        self._newest: FakeGeneration | None = None
        self._saving: Saving | None = None
        #: The snapshot that must survive, its nodes, and those of its nodes that have been lost since.
        self._committed: SnapshotId | None = None
        self._holders: set[str] = set()
        self._lost: set[str] = set()

    def promote(self, generation: FakeGeneration) -> None:
        """Record that this generation replaces all earlier ones."""
        self._newest = generation

    def end_run(self) -> None:
        """Free all snapshots."""
        self._parts.clear()
        self._newest = None
        self._committed = None

    def kill_agent(self, node: str) -> None:
        """Lose an agent's memory. If the ranks aren't taking a snapshot, they begin one that outgrows its slot."""
        self._dead_agents.add(node)
        self._parts[node].clear()
        self._lost |= self._holders & {node}
        if self._saving is not None and not self._saving.remaining:
            self._saving.remaining = 1
            self._copy(self._saving)

    def start_agent(self, node: str) -> None:
        """Replace a dead agent."""
        self._dead_agents.discard(node)

    def load(self, generation: FakeGeneration) -> None:
        """Let a generation that has formed load a snapshot, and check that the snapshot is new enough."""
        if not self._is_running(generation):
            return
        nodes = [worker.node for worker in generation.members]
        parts = [(node, label) for node in set(nodes) for label in self._parts[node]]
        labels = [label for _, label in parts]
        loaded = next(iter(candidates(labels, [])), None)
        assert loaded is None or isinstance(loaded, SnapshotId)

        self._lost |= self._holders - set(nodes)
        must_survive = len(self._lost) <= 1 and self._lost != self._holders
        if self._committed is not None and must_survive:
            has_survived = loaded is not None and loaded >= self._committed
            assert has_survived, (
                f"{self._committed} was committed on {sorted(self._holders)}, and only {sorted(self._lost)} were lost,"
                f" but generation {generation.number} loads {loaded}"
            )

        kept = snapshots_to_keep(labels, loaded)
        inherited = [(node, label) for node, label in parts if label.snapshot in kept]
        self._drop(parts)
        self._hold(inherited)
        self._saving = Saving(generation, nodes, step=0 if loaded is None else loaded.step, inherited=inherited)
        self._clock.after(PHASE_SECONDS, self._copy, self._saving)

    def _copy(self, saving: Saving) -> None:
        """Overwrite the older slot, and seal the copy. The slot needs new memory, which only a live agent accepts."""
        if not self._is_running(saving.generation):
            return
        self._drop(saving.attempted)
        snapshot = SnapshotId(saving.generation.number, saving.step, len(saving.nodes))
        saving.attempted = []
        if self._dead_agents.intersection(saving.nodes):
            self._free(saving, SaveResult.SNAPSHOT_FAILED)
            return
        for rank, node in enumerate(saving.nodes):
            own = PartLabel(snapshot, -1, rank, len(saving.nodes))
            shared = PartLabel(
                snapshot, saving.nodes.index(node), saving.nodes[:rank].count(node), saving.nodes.count(node)
            )
            saving.attempted += [(node, own), (node, shared)]
        self._hold(saving.attempted)
        self._clock.after(PHASE_SECONDS, self._commit, saving, snapshot)

    def _commit(self, saving: Saving, snapshot: SnapshotId) -> None:
        """Mirror the copy, and commit it."""
        if not self._is_running(saving.generation):
            return
        dead_agents = self._dead_agents.intersection(saving.nodes)
        mirrors_fit = saving.step % 2 == 1  # Otherwise, the ranks have to ask their agents for new memory.
        if dead_agents and not mirrors_fit:
            self._free(saving, SaveResult.SNAPSHOT_FAILED)
            return
        targets = mirror_targets([saving.nodes.index(node) for node in saving.nodes])
        mirrors = [
            (saving.nodes[target], PartLabel(snapshot, -1, rank, len(saving.nodes)))
            for rank, target in enumerate(targets)
        ]
        self._hold(mirrors)
        saving.attempted += mirrors
        self._free(saving, SaveResult.SNAPSHOT_COMMITTED)
        self._committed = snapshot
        self._holders = set(saving.nodes)
        self._lost = dead_agents

        older_slot = saving.committed
        saving.committed = saving.attempted
        saving.attempted = older_slot
        saving.step += 1
        saving.remaining -= 1
        if saving.remaining:
            self._clock.after(PHASE_SECONDS, self._copy, saving)

    def _free(self, saving: Saving, result: SaveResult) -> None:
        self._drop(
            parts_to_free(result, inherited=saving.inherited, committed=saving.committed, attempted=saving.attempted)
        )

    def _hold(self, parts: list[Part]) -> None:
        for node, label in parts:
            if node not in self._dead_agents:
                self._parts[node].add(label)

    def _drop(self, parts: list[Part]) -> None:
        for node, label in parts:
            self._parts[node].discard(label)

    def _is_running(self, generation: FakeGeneration) -> bool:
        if generation is not self._newest or generation.broken:
            return False
        return all(worker.alive and not (worker.killed or worker.frozen) for worker in generation.members)
