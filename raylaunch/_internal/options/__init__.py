"""Defines and validates the options of a run.

Begin with `run_options.py`:

    run_options.py   the dataclasses with all options, and the `RunSpec` that every process receives
    user_env.py      the variables that `env` and `copy_env` treat specially
    splits.py        the values of `datasets`
    checks.py        the checks that other public functions use too
"""
