"""Imports a program's libraries before it starts, so that it can't tell the difference (ADR 28).

    head.py      the first generation: a forkserver runs the leading imports of a script
    record.py    a rank records which libraries its program imports until the first step, and under which conditions
    early.py     later generations: a spare replays that record
    effects.py   what an import depends on and changes, by which all three decide where to stop
    assignments.py   which variables the user's code may change
    advice.py    tells the user why imports were left to the ranks, and what to change
    hooks.py     import hooks

The user's own code never runs early. Only the standard library is imported here.
"""
