"""Replaces `{latest:GLOB}` in a script's arguments with the path of the newest checkpoint (ADR 31).

This lets an unmodified script resume after a restart::

    raylaunch run train.py '--resume={latest:out/checkpoint-*}'

The placeholder is resolved again for each generation. Rank 0's worker lists the paths that match the pattern, and the
coordinator chooses one path for all ranks. If nothing matches, the argument is dropped. If training repeatedly fails to
resume from the newest checkpoint, the coordinator falls back to the previous checkpoint.

    placeholder.py           parses, matches and replaces placeholders; the `scripts` plugin's workers call it
    driver.py                finds the placeholders in the command line
    coordinator.py           chooses the path
    agent.py                 passes the coordinator's commands on to the workers
    events.py, commands.py   define the messages between the coordinator and the agents
"""
