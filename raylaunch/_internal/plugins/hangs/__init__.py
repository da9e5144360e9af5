"""Detects a generation that has stopped making progress, and names the rank that causes the hang (ADR 25).

In a typical hang, one rank is stuck, for example in a read from a dead file server, and all other ranks wait for it in
a collective. No process exits, so the core sees no failure. A timeout on training steps would notice the hang, but it
would also interrupt a long compilation, evaluation or upload. This plugin therefore asks three questions:

1. Is a rank idle? Each node's agent answers this for its own ranks. A rank is *idle* if it takes no step, stays on the
   same line of code, and neither computes nor transfers data.
2. Does the generation hang? An idle rank may be waiting for a busy peer, so the generation *hangs* only if all of its
   running ranks are idle. The coordinator decides this. It blames the ranks that are not inside a collective, because
   the other ranks are waiting for them.
3. Should the ranks be killed? A rank that sleeps before it retries a request looks just like a rank that sleeps
   forever. By default, the coordinator only warns at first. It restarts the generation once it has proof that the
   ranks cannot continue, or once the process group's timeout has expired.

To *inspect* a rank is to ask it for its stacks and its incomplete collectives. The *inspector*, a part of the
rank's server, answers. The rank's *place* is a short form of the answer, such as `all_reduce (train.py:40)`.
`raylaunch stacks` and the search for a failure's root cause use inspections too. The inspector cannot answer while C
code holds the GIL. Just before such a rank is killed, the agent sends it a signal that makes it dump its stacks.

    agent.py                  decides whether a rank is idle, and inspects ranks before they are killed
    agent_activity.py         measures the CPU time and the I/O of a rank and its child processes
    agent_evidence.py         saves torch's flight recorder and the output of nvidia-smi
    agent_survivors.py        kills a script's ranks that are blocked after a peer has failed
    coordinator.py            decides whether the generation hangs, and whether to kill its ranks
    driver.py                 writes the stacks of a hung generation to a file
    rank.py                   is the inspector
    rank_flight_recorder.py   reads a rank's incomplete collectives from torch's flight recorder
    rank_gpu.py               notices a GPU that is stuck in work that the flight recorder doesn't see
    messages.py               defines the inspector's answer, and the function that requests it
    events.py, commands.py    define the coordinator's input and output
"""
