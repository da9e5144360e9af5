"""Lets a resume repeat the set-up and the code above an epoch's inner loop, without that code taking effect twice.

Begin with `prologue.py`:

    prologue.py    restores the random numbers, and begins and ends the replay
    set_up.py      decides which changes of the code between the State and its loop are undone
    entries.py     undoes a replay's changes of the entries
    receivers.py   decides which of the replay's objects receive the saved values
"""
