"""Measures launches, recoveries and snapshots on one GPU. README.md in this folder explains the method.

`scenarios.py` runs the programs of `benchmarks.programs.llama`, which note `events.py`. `records.py` stores the events,
`figures.py` computes the figures from them, and `table.py` compares the figures.
"""
