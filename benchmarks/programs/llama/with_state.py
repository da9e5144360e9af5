"""The training of `plain.py`, with a State that has a path and otherwise its defaults."""

import sys

import raylaunch
from benchmarks.programs.llama.training import ENDLESS, Training
from benchmarks.programs.save_counter import SaveCounter


def train(folder: str) -> None:
    training = Training(folder)
    saves = SaveCounter()
    entries = {"model": training.model, "optimizer": training.optimizer, "saves": saves}
    with raylaunch.State(entries, path=training.settings.storage) as state:
        training.note_restore()
        for step in state.steps(ENDLESS):
            training.step(step, saves=saves.count)


if __name__ == "__main__":
    train(sys.argv[1])
