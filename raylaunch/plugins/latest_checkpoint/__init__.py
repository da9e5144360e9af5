"""Replaces `{latest:GLOB}` in a command's arguments by the newest checkpoint, in each generation (ADR 31).

An unmodified script can then resume after a restart. When all ranks have joined, rank 0's worker lists the matches, and
the coordinator chooses one path for all ranks. If the newest match repeatedly fails before the first step, the
coordinator goes back by one match. The workers of the plugin `scripts` list the matches, and replace the placeholder.

    placeholder.py           the syntax of the placeholder, its matches and its replacement
    driver.py                finds the placeholders in the command
    coordinator.py           chooses the path
    agent.py                 passes the coordinator's commands on to the workers
    events.py, commands.py   the messages between these processes
"""
