"""Warns if the driver can't see the directory of the checkpoints, which may then be lost with a worker's node.

`State` checks that all ranks share its path, but that check proves nothing if the run fits on one node. A directory
that the driver can't see is no error, because a head node may lack a mount that all workers have. Only a
relative path is refused then (see `state/_run/run_link.py`).

1. When a loop begins, rank 0 sends the path to its agent (`CHECK_PATH`), and waits until the check has ended.
2. The agent creates a *probe*, which is a file with a random name. The existence of the directory would prove nothing,
   because the driver may have a directory with the same name on its own disk.
3. The driver looks for the probe, and replies.
4. The agent draws the conclusion, because only the agent knows whether the probe still existed when the driver looked.

Both processes access the directory only in daemon threads, so a hung mount blocks neither their loops nor their exits.

    agent.py      creates and deletes the probe
    driver.py     looks for the probe, warns, and names the host again when the run has ended
    messages.py   defines the messages between these processes
"""
