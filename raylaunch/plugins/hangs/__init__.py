"""Detects a generation that makes no progress, names the rank that causes the hang, and may end it (ADR 25).

The agent judges whether each of its ranks is idle, and reports that as an event. An idle rank may only be waiting for a
peer, so the coordinator decides from the reports of all ranks. By default, a hang is only reported. The generation is
ended if there is proof, or after a timeout. The same inspection serves `raylaunch stacks`, and the search for the root
cause of a failure.

    agent.py                              decides whether a rank is idle, and inspects ranks before they are killed
    agent_activity.py                     measures the CPU time and the I/O of a rank and its children
    coordinator.py                        decides whether the generation hangs, and whether to end it
    driver.py                             writes the merged stacks to a file
    rank.py                               a thread that answers with the rank's stacks
    rank_flight_recorder.py               reads the collectives for which the rank waits
    events.py, commands.py, messages.py   the messages between these processes

Channels:

- The inspector's Unix socket carries a rank's stacks and collectives to the agent and to `raylaunch stacks`. A thread
  reads the stacks under the GIL, which can't crash the rank.
- A signal asks a rank that holds the GIL for its stacks, just before the rank is killed.
"""
