"""The coordinator: a pure state machine with events as input and commands as output. Begin with `machine.py`."""
