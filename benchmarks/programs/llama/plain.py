"""The training without raylaunch's API, as a script or as the function `train`. It resumes from its own checkpoint.

The benchmark requests that checkpoint by creating the file `save`.
"""

import sys
from pathlib import Path

import torch

from benchmarks.gpu.events import note
from benchmarks.programs.llama.training import ENDLESS, Training


def train(folder: str) -> None:
    training = Training(folder)
    checkpoint = Path(training.settings.storage, "checkpoint.pt")
    has_checkpoint = checkpoint.exists()
    first_step = load(training, checkpoint) if has_checkpoint else 0
    training.note_restore()

    for step in range(first_step, ENDLESS):
        training.step(step)
        if not has_checkpoint and Path(folder, "save").exists():
            note(folder, "saving")
            torch.serialization.set_crc32_options(False)  # torch.load doesn't read the checksums.
            torch.save({**training.state_dict(), "next_step": step + 1}, checkpoint)
            has_checkpoint = True
            note(folder, "saved")


def load(training: Training, checkpoint: Path) -> int:
    """Return the next step. With `mmap`, the tensors go from the page cache to the GPU without another copy."""
    saved = torch.load(checkpoint, map_location="cpu", mmap=True)
    training.model.load_state_dict(saved["model"])
    training.optimizer.load_state_dict(saved["optimizer"])
    return int(saved["next_step"])


if __name__ == "__main__":
    train(sys.argv[1])
