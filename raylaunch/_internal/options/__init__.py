"""Defines and validates the options of a run.

Begin with `run_options.py`:

    run_options.py      `Options`, which has all options, and the rules that involve several options
    shared_options.py   the options that every process may see
    run_spec.py         the `RunSpec` that every process receives
    timeouts.py         `Timeouts`, and the limits that derive from them
    spellings.py        names an option in a message as the user has written it
    user_functions.py   the checks of `train_fn` and the callbacks
    user_env.py         the variables that `env` and `copy_env` treat specially
    splits.py           the values of `datasets`
    resources.py        counts and describes Ray's resources
    node_names.py       matches `exclude_nodes` with nodes
    run_ids.py          the syntax of run ids, and random ids
    checks.py           the checks that other public functions use too
"""
