"""Trains in blocks of steps. Each block begins with one kind of copy of the state, or with none.

The State takes a snapshot at each step of its loop, and the program advances that loop only at the start of State's
blocks. So the program decides when a snapshot happens, and no snapshot waits for the checks of its predecessor.
"""

from __future__ import annotations

import itertools
import sys
import traceback
from collections.abc import Iterator
from typing import Protocol

import raylaunch
from benchmarks.gpu.events import NO_COPY, PINNED_COPY, SNAPSHOT, STAGER, note
from benchmarks.programs.llama.copies import DcpStager, PinnedCopy
from benchmarks.programs.llama.training import ENDLESS, Training
from benchmarks.programs.save_counter import SaveCounter

#: The steps in each block. State's block is longer, so that it includes the checks in State's background thread.
BLOCK_STEPS = {NO_COPY: 5, PINNED_COPY: 3, STAGER: 3, SNAPSHOT: 12}
#: These snapshots allocate memory: one without the optimizer's state, and one for each of State's two buffers.
FIRST_SNAPSHOTS = 3


class Copier(Protocol):
    def begin(self) -> None: ...

    def finish(self) -> None: ...


class NoCopy:
    def begin(self) -> None:
        pass

    def finish(self) -> None:
        pass


class Snapshot(NoCopy):
    def __init__(self, steps: Iterator[int]) -> None:
        self._steps = steps

    def begin(self) -> None:
        next(self._steps)


def train(folder: str) -> None:
    training = Training(folder)
    saves = SaveCounter()
    entries = {"model": training.model, "optimizer": training.optimizer, "saves": saves}
    state = raylaunch.State(entries, overhead="every_step")
    step_numbers = itertools.count()

    def train_block(copier: Copier, *, steps: int, **details: object) -> None:
        copier.begin()
        for step in itertools.islice(step_numbers, steps):
            training.step(step, before_update=copier.finish, saves=saves.count, **details)

    copiers: dict[str, Copier] = {SNAPSHOT: Snapshot(state.steps(ENDLESS)), NO_COPY: NoCopy()}
    for _ in range(FIRST_SNAPSHOTS):
        train_block(copiers[SNAPSHOT], steps=1)
    for kind, create in ((PINNED_COPY, PinnedCopy), (STAGER, DcpStager)):
        try:
            copier = create(training)
            train_block(copier, steps=1)
            copiers[kind] = copier
        except Exception as error:  # The other kinds can still be measured.
            traceback.print_exc()
            note(folder, "problem", text=f"{kind}: {error!r}")

    # The pauses above have let the GPU's clock change.
    train_block(copiers[NO_COPY], steps=BLOCK_STEPS[NO_COPY])
    for block, kind in enumerate(list(copiers) * training.settings.blocks):
        train_block(copiers[kind], steps=BLOCK_STEPS[kind], block=block, kind=kind)
    note(folder, "done")
    state.close()


if __name__ == "__main__":
    train(sys.argv[1])
