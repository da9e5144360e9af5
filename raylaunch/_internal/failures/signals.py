"""The numbers and the names of the signals that end a worker."""

from __future__ import annotations

import signal

#: The coordinator's state machine takes its signal numbers from here. To keep the state machine pure,
#: `tests/unit/test_imports.py` forbids it to import `signal` directly.
SIGABRT = int(signal.SIGABRT)
SIGKILL = 9  # `signal` lacks this name on Windows, where the package must be importable.
SIGTERM = int(signal.SIGTERM)


def signal_name(number: int | None) -> str:
    """Return a signal's name, such as `SIGKILL`, or `signal 99` if it has none."""
    try:
        return signal.Signals(number or 0).name
    except ValueError:
        return f"signal {number}"
