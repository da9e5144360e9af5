"""Keeps the snapshots of `raylaunch.State` in the memory of a node, so that they outlive the ranks (ADR 32).

The agent only holds the snapshots open. The package `raylaunch.state` writes, mirrors and reads them in the ranks.

    agent.py   holds and releases memfds at the ranks' request

Channels:

- Memfds pass from a rank to the agent, and from there to later ranks. They don't depend on the size of /dev/shm.
  Mirrors and checkpoints use gloo groups of their own (`state/memory.py`).
"""
