"""Describes a worker's failure, in whichever process observes or reports it. Begin with `causes.py`.

    causes.py              the table that says what each failure means
    classification.py      finds the row of an exception in that table
    endings.py             the records `Ending` and `Failure`
    errors.py              the exceptions that raylaunch raises
    exception_pickling.py  carries a rank's exception to the driver
    signals.py             names the signals that end a worker
    tracebacks.py          finds the user's failing line in a traceback

The reaction to a failure is the coordinator's decision, and begins in `core/coordinator/decisions/failures.py`.
"""
