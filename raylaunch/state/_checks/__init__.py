"""Refuses the mistakes that would give a wrong model, or lose work.

A check that the first start can make is made there. Later, a check refuses only if it knows that the next step would be
wrong. The checks use neither the loop nor the storage: `_loop/` and `_saving/contents.py` call them.

    arguments.py   the arguments of the public calls
    experiment/    a new run that is another experiment than the saved one
    entries/       entries that a resume wouldn't restore exactly
    updates/       updates that a resume or another world size would change
"""
