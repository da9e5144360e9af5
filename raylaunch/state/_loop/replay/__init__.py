"""Repeats the code above an epoch's inner loop after a resume, without letting that code take effect twice.

Begin with `prologue.py`:

    prologue.py    restores the random numbers, and begins and ends the replay
    entries.py     undoes the replay's changes of the entries
    receivers.py   decides which of the replay's objects receive the saved values
"""
