"""Implements `check_resume`, which compares a run through a failure or a resize with an undisturbed run.

These modules run in the test's process:

- check.py has the public function, and chooses the runs.
- comparison.py finds the differences between the recordings of two runs.
- verdicts.py decides which differences are mistakes, and explains them.

These modules run in the ranks:

- rank.py runs the program, disturbs it at one boundary, and returns a `Recording`.
- files.py notices the program's exports, and keeps its writes away from the files of a real training.
- recording.py defines the `Recording`, and reduces values to small summaries.
"""
