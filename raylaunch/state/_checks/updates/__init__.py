"""Watches the optimizers' updates, and refuses those that a resume or another world size would change.

The package has these modules:

    omissions.py        finds and refuses the objects that are in no entry, such as an optimizer
    unsaved.py          judges the averages, scalers and plain loaders among them
    gradients.py        finds the gradients that a step leaves behind, and sees whether an update uses them
    partial_batches.py  refuses an update from only a part of a step's batches
    step_size.py        refuses steps whose size has changed with the world size
    unused_state.py     refuses a program that trains without the State's loop
"""
