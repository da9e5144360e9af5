"""The same project with `torch.compile`, whose default backend needs a C++ compiler on CPUs.

torchrun --standalone --nproc-per-node=2 compiled.py FOLDER
"""

import sys

from benchmarks.programs.lora.finetune import train

if __name__ == "__main__":
    train(sys.argv[1], compiles=True)
