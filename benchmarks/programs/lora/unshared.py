"""The same project with a call of its own code above the imports. The ranks can't share these imports (ADR 28).

torchrun --standalone --nproc-per-node=2 unshared.py FOLDER
"""
# ruff: noqa: E402 - The position of the imports is the purpose of this variant.

import logging
import sys


def set_up_logging() -> None:
    logging.basicConfig(level=logging.WARNING)


set_up_logging()

from benchmarks.programs.lora.finetune import train

if __name__ == "__main__":
    train(sys.argv[1])
