"""Keeps the snapshots of `raylaunch.State` in a node's memory, so that they outlive the ranks (ADR 32).

A rank writes each snapshot into a memfd, an anonymous file in memory that, unlike shared memory, is not limited by the
size of /dev/shm. Linux frees a memfd when no process uses it any more. So the node agent opens the memfd too, and keeps
it open for the ranks of the next generation.

The agent also measures the ranks' peak of memory. Before a rank allocates a memfd, it sends the request `PEAK_EXCEEDS`
to learn whether the next generation's set-up would still fit.

The package `raylaunch.state` writes and reads the snapshots in the ranks. It also mirrors them to other nodes and
writes checkpoints, for which it uses its own gloo process groups.

The ranks send the requests `KEEP_SNAPSHOT` and `DROP_SNAPSHOTS` over the agent's Unix socket. For each memfd that it
keeps, the agent creates a symbolic link in its directory `snapshots/`, through which later ranks open the memfd. These
names are defined in `core/protocol/agent_socket.py`, because `raylaunch._client` imports no plugin.

    agent.py   keeps and releases memfds at the ranks' request, and samples the ranks' memory
"""
