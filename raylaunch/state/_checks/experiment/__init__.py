"""Tells a run that continues a saved training from another experiment on the same path.

Begin with `table.py`:

    table.py            the rule, and which argument accepts which difference
    rates.py            the rows of the optimizers and the schedulers
    hyperparameters.py  applies either the saved rates or the program's
    lambdas.py          finds a `LambdaLR` whose function contradicts its saved rate
    settings.py         the rows of the model's settings
    models.py           applies the rule to these rows
    libraries.py        the libraries' releases and defaults, which an upgrade may change
    seeds.py            the row of the seed
    totals.py           finds a loop's total that has followed the world size
    data.py             the rows of the data and of the loader's arguments
    digest.py           the row of a data set's length and split
    samples.py          reduces a few samples to numbers, and compares these
    sandbox.py          runs the data set's code in a fork that ends before its first effect
    system_calls.py     tells the kernel which calls of that fork have no effect
    loaders.py          applies the rule to the global batch and the data of `State.loader`
"""
