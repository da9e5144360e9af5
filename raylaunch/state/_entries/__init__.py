"""Converts between the entries of a `State` and the data in a snapshot or a checkpoint.

The entries are the program's own objects, such as the model and the optimizer. The saved data consists of a tree and
the chunks of the tensors. Begin with `capture.py`:

    capture.py        converts the entries to a tree and a list of chunks
    captured.py       divides the captured chunks among the ranks that save them
    restore.py        applies a saved tree to the entries
    tree.py           flattens and pickles the tree
    tensors.py        describes, allocates and compares tensors
    objects.py        handles the special cases of modules and optimizers
    walker.py         searches the program's objects without calling `state_dict`
    places.py         finds the mutable objects in the entries
    epoch_objects.py  records which objects the steps of an epoch have replaced
    loaders.py        seeds and checks the loaders that are entries, such as a `StatefulDataLoader`
    streams.py        corrects how a Hugging Face `IterableDataset` resumes
    parameters.py     restores the loop's changes of `requires_grad`, and checks ties, shapes and dtypes
    frozen.py         omits and verifies the parameters of `skip_frozen`
    differing.py      finds the untrained tensors that each rank must save itself
    divided.py        finds the optimizers that divide their state among the ranks
    stages.py         records the stages of a pipeline
    generators.py     saves and seeds the global random generators
    seeding.py        seeds the generators of a sampler
"""
