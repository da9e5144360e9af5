"""Traces a few steps of a live run with `torch.profiler`, for `raylaunch profile` (ADR 63).

The command (`cli/profile.py`) talks to the ranks through one object on each node. Neither the coordinator nor the
agents take part, so a profile can't restart the run or exclude a node.

    node.py        sends the request to each rank's server, and reads the finished traces
    rank.py        receives the request, and passes it to the training thread
    rank_trace.py  starts and stops the profiler; a rank imports this file only when it has a request
    analysis.py    computes the times of each step from a trace, and finds the ranks that the others wait for
    messages.py    the request and the replies

Either side ends a trace by closing its end of the request's channel. The death of the rank or of the command
does the same.
"""
