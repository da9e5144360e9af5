"""Tests that need one GPU. `make test-gpu` runs them on real GPUs, and `make test-cuda` on a simulated GPU.

The nodes of a cluster share the machine's GPUs, and NCCL connects them through sockets. No assertion may hold only in
the simulation, so nothing here imports `tests.cuda`. In particular:

- A GPU is identified by its UUID, because two GPUs of a machine may have the same PCI bus.
- Weights are exactly equal only with two ranks. The sum of two numbers doesn't depend on NCCL's algorithm.
- No time is asserted. `make bench-gpu` measures times.
"""
