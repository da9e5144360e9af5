"""The training loop of a `State`, which counts steps, epochs and samples, and saves the state between steps.

The public classes `State` and `Loader` delegate to this package, in the thread that runs the user's training code.

State can save the program's objects, but not its call stack. A restarted program runs its setup code and then enters
the loop from the top. Saving is therefore correct only at a *boundary*: a point from which the program behaves the same
whether it arrived there from the previous iteration or from a restart. The loop's iterators regain control at exactly
these points. In `State.steps`, the start of each iteration is a boundary. `State.epochs` has two kinds::

    for epoch in state.epochs(90):      # a boundary before each epoch
        ...                             # the epoch's prologue
        for index, batch in loader:     # a boundary before each step except the first
            train_step(batch)
        scheduler.step()                # the epoch's epilogue

There is no boundary between an epoch's last step and its epilogue. A saved state that includes the last step also
includes the epilogue, so the epilogue takes effect exactly once. The prologue is different: after a resume in the
middle of an epoch, the program has to run it again to reach the inner loop. The loop replays the prologue with the same
random numbers as the first time, and then undoes its changes to the entries.

Steps are counted by iterations and batches, so all ranks reach the same boundaries without communicating. At each
boundary, the loop lets the `Saver` take a snapshot if one is due, and checks for a notice from the coordinator. If the
notice asks the ranks to exit, the loop saves the state and raises `PlannedExit`.

A loop that runs to its end writes a final checkpoint. If the program exits the loop early, the iterator can't raise an
error, so it only notes whether an exception was the cause (see `unwinding.py`). `close` or `save` then saves a break.

Each file uses only the files below it. The objects form no reference cycle, so an abandoned State is freed at once.

    iteration.py        creates the other objects, and yields the steps, the epochs and the first loader's batches
    ending.py           decides what `save`, `pause` and `close` do in each phase, such as after a `break`
    save_points.py      saves at a boundary, at the end, for a pause, and before a refusal
    micro_batches.py    halves the micro-batch, or gives advice, when a GPU's memory is full
    agreement.py        refuses a call that only some ranks make
    counter.py          counts a step that has finished or was interrupted
    checks.py           watches the program's steps, and calls the guards
    guards.py           lists the guards of each moment, for a program's loop and for a framework's
    loaders.py          keeps the loaders' positions, and hands out the batches that count no steps
    replay/             restores the random numbers, and replays an epoch's prologue
    training_stages.py  refuses another seed for a complete training, unless a later stage has followed it
    status.py           records where the loop is
    unwinding.py        tells a `break` from an exception
"""
