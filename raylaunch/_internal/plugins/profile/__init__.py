"""Traces a few steps of a live run with `torch.profiler`, for `raylaunch profile` (ADR 63).

The command (`cli/profile.py`) talks to the ranks through one object on each node. Neither the coordinator nor the
agents take part, so a profile can't restart the run or exclude a node.

    node.py        offers each rank a Unix socket, sends the request, and reads the finished traces
    rank.py        looks for that socket after a step
    rank_trace.py  starts and stops the profiler; a rank imports this file only when it has found the socket
    analysis.py    computes the times of each step from a trace, and finds the ranks that the others wait for
    messages.py    the messages on the socket

Either side ends a trace by closing its end of the socket. That also happens when the rank or the command dies.
"""
