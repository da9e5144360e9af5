"""Converts between the entries of a `State` and the data in a snapshot or a checkpoint.

The entries are the program's own objects, such as the model and the optimizer. The saved data consists of a tree
(`state/_tree.py`) and the chunks of the tensors (`state/_tensors.py`). Begin with `contents.py`:

    contents.py         owns the entries, and checks that they are restored exactly
    capture.py          converts the entries to a tree and a list of chunks
    captured.py         divides the captured chunks among the ranks that save them
    restore.py          applies a saved tree to the entries
    replay.py           undoes the changes of the code above an epoch's inner loop when a resume repeats it
    replayed_objects.py decides which of that code's objects receive saved values
    epoch_objects.py    records for that decision which objects the steps have replaced
    places.py           finds the objects in the entries without calling `state_dict`
    objects.py          handles the special cases of modules and optimizers
    parameters.py       restores the loop's changes of `requires_grad`, and checks ties, shapes and dtypes
    classes.py          notices a state dict that is loaded into an object of another class
    frozen.py           verifies the parameters that `skip_frozen` omits
    loaders.py          seeds and checks the loaders that are entries, such as a `StatefulDataLoader`
    streams.py          corrects how a Hugging Face `IterableDataset` resumes
    differing.py        finds the untrained tensors that differ between the ranks
    divided.py          finds the optimizers that divide their state among the ranks
    hyperparameters.py  decides between the saved hyperparameters and the program's
    lambdas.py          finds a `LambdaLR` whose function contradicts its saved rate
    gradients.py        sees whether an update uses the gradients of an earlier step
    omissions.py        finds and refuses the objects that are in no entry, such as an optimizer
    unsaved.py          judges the averages, scalers and plain loaders among them
    stages.py           checks the stages of a pipeline
    generators.py       saves and seeds the global random generators
"""
