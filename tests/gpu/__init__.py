"""Tests on two GPUs. `make test-gpu` runs them on real GPUs, and `make test-cuda` on simulated GPUs.

No assertion may hold only in the simulation, so nothing here imports `tests.cuda`. In particular:

- A GPU is identified by its UUID, because two GPUs of a machine may have the same PCI bus.
- Weights are compared only between trainings with two ranks. The sum of two numbers doesn't depend on NCCL's algorithm.
- Times are reported, and never asserted.
"""
