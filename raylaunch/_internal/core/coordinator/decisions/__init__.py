"""The functions that change the coordinator's state and emit its commands.

`machine.py` calls a handler for each event, and then the transition function of the current phase. These two kinds of
function call the other modules of this package. Nearly every function takes the `CoordinatorState` as its first
argument, and all functions are pure in the sense that `machine.py` describes.

The entry points:
    handlers.py           one function per event
    transitions.py        one function per phase

Starting a generation:
    formation.py          the rendezvous, which waits until enough workers are ready
    spares.py             preparing the workers of the next generation in advance
    latest_checkpoint.py  choosing the path that replaces `{latest:GLOB}` in a script's arguments

Failures:
    failures.py           ending a generation or a run
    outages.py            waiting for nodes that don't answer
    startup_failures.py   workers that fail before their promotion
    exclusion.py          avoiding nodes that fail repeatedly
    gpu_memory.py         halving the micro-batch of a step that doesn't fit
    recovery.py           log messages about the progress of a recovery

Planned changes and stops:
    scaling.py            growing, and moving off nodes that are being drained
    sharing.py            releasing resources for other jobs
    graceful_exit.py      asking the ranks to save and exit
    stopping.py           beginning and ending a stop
"""
