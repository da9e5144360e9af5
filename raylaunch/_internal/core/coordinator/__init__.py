"""The coordinator, which decides which workers take part in a run, assigns their ranks, and reacts to failures.

The coordinator is a state machine inside a Ray actor. The driver sends it *events*, such as "worker 3 is ready", and
executes the *commands* that it returns, such as "promote workers 1 to 4".

These terms are used throughout the package:

- A *run* is one call of `raylaunch.run`. Each run has its own coordinator.
- A *generation* is the lifetime of one process group within a run. Every restart begins a new generation.
- A *bundle* is a bundle of a Ray placement group. It is the unit by which a run grows or shrinks, and it contains one
  *slot* for each rank that it can host. `RunSpec.bounds` calls bundles *units*, as in `min_units`.
- The *minimum group* is the placement group that contains the bundles for the run's minimum size. Every further bundle
  is a placement group of its own, called a *growth group*.
- A *worker* is a process in a slot. It starts as a *spare*, which imports torch and waits. *Promotion* turns the spare
  into a *rank*, which is a *member* of one generation. No worker is reused for a second generation.
- To *fence* a generation is to declare it over, so that its ranks can no longer commit checkpoints.
- The *program* is the user's training function or script. A *notice* asks the program to save a checkpoint between two
  steps, and perhaps to exit.
- A *snapshot* is the copy of the training state that `raylaunch.State` keeps in memory. A *checkpoint* is on storage.
- An `Ending` is the record of how a worker terminated.

Read the modules in this order. `machine.py`, `state.py` and the first two modules of `decisions/` are enough to
understand the design.

The state machine:
    machine.py            how an event is processed, and which phase may follow which
    state.py              the state, with its parts in cluster_state.py, run.py and generation.py
    decisions/            the functions that react to events: the rendezvous, failures and planned changes

Rules that need only their own part of the state, and that the functions in `decisions/` call:
    ranks.py              the assignment of ranks
    root_cause.py         finding the failure that caused the others
    restart_policy.py     what follows a failure: a restart and its delay, an exclusion, or the end
    repeated_errors.py    recognizing an error that a restart hasn't repaired
    state_history.py      the training runs that the program has opened, interrupted and completed

Around the state machine:
    hooks.py              the interface for plugins
    actor.py              the Ray actor
    liveness.py           heartbeats and network probes
    observer.py           the facts about a run, for its report
    journal.py            the file that records events, decisions and facts
"""
