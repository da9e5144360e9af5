"""Finds the entries that a resume wouldn't restore exactly, and records what a state dict omits.

The package has these modules:

    parameters.py  restores the loop's changes of `requires_grad`, and checks ties, shapes and dtypes
    classes.py     notices a state dict that is loaded into an object of another class
    outline.py     notices that the first epoch's prologue changes the structure of an entry
    frozen.py      verifies the parameters that `skip_frozen` omits
    differing.py   finds the untrained tensors that differ between the ranks
    divided.py     finds the optimizers that divide their state among the ranks
    stages.py      checks the stages of a pipeline
"""
