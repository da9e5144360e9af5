"""Scripts for torchrun, written as real ones are. They don't import raylaunch, and resume from their own checkpoints.

    torchrun --standalone --nproc-per-node=2 -m benchmarks.programs.train_ddp --output_dir FOLDER

Each trains a tiny language model on the bytes of a module of Python, so nothing is downloaded. Their only line for the
benchmark is the call of `record_first_step`.
"""
