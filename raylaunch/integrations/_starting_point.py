"""The rules by which both integrations choose where training resumes, and refuse to resume another experiment."""

from __future__ import annotations

from collections.abc import Collection

from raylaunch._context import get_context
from raylaunch._internal.failures.errors import StateError
from raylaunch.integrations._calls import follows_other_call
from raylaunch.integrations._common import refuse_mistake, warn_once
from raylaunch.state import SavedState
from raylaunch.state._framework import (
    LOADER_PREFIX,
    SAME_DATA_ADVICE,
    Table,
    describe_skip,
    find_other_data,
    is_new_run,
    is_restart,
    refuses,
)


def is_restart_of(run_id: str | None) -> bool:
    # Comparing run IDs isn't enough, because torchrun may give all runs the same ID.
    return is_restart() and run_id == get_context().run_id


def prefers_state(saved: SavedState | None, checkpoint_step: int) -> bool:
    """Return whether to resume from the saved State rather than from the framework checkpoint that the user passed.

    The source with the higher step is chosen, except that a snapshot is always preferred. A snapshot proves that this
    run has already trained, so any newer framework checkpoint was written by the run itself. Unlike that checkpoint,
    the snapshot allows an exact resume. A State with a divided optimizer is always preferred too, because the
    framework saves only the part of rank 0.
    """
    return saved is not None and (saved.in_memory or bool(saved.divided_optimizers) or saved.step >= checkpoint_step)


def is_new_choice(request: str | None, *, saved_request: str | None, run_id: str | None) -> bool:
    """Return whether the user has named another checkpoint than the run that has saved a training run.

    A restart or a requeued job repeats the command that began at that checkpoint, and must keep its progress.
    """
    return request is not None and request != saved_request and not is_restart_of(run_id)


def warn_if_request_is_superseded(checkpoint: object, *, step: int, path: object) -> None:
    """Tell a new run why it doesn't begin at the checkpoint that it has named, and how it can do so."""
    if not is_restart():
        warn_once(
            f"training continues at step {step}, because {path} has a later step of the training that has passed"
            f" {checkpoint}. To go back to that checkpoint, delete {path}",
            topic=f"superseded {path}",
        )


def announce_abandoned_copy(checkpoint: object, *, path: object, consequence: str) -> None:
    warn_once(
        f"training begins at {checkpoint}, as the program has requested, and abandons the training saved in {path}."
        f" The checkpoints that raylaunch has written there {consequence}",
        topic=f"abandoned {path}",
    )


def announce_skip(path: object, *, step: int, saved_at: float | None, advice: str, anew: str = "another path") -> None:
    message = describe_skip(path, progress=f"{step} steps", saved_at=saved_at, advice=advice, anew=anew)
    warn_once(message, topic=f"skipped {path}")


def check_same_data(
    saved: Table, table: Table, *, path: object, is_finished: bool, ignored: Collection[str], is_temporary: bool = False
) -> None:
    """Refuse, or else warn, if two results of `describe_data` show that the saved training run had other data.

    Pass rank 0's tables on all ranks. The ranks may have different data, but must decide alike.

    Raises:
        StateError: The program was restarted, and the saved training run is finished or follows another call. Or
            the training run is finished and `is_temporary`, which means that `--resume-trainer` has saved it. Or the
            run is new, and "data" isn't `ignored`.
    """
    if not is_new_run():  # The program may have restored a change of its sampler that no save has noticed.
        table = {name: value for name, value in table.items() if not name.startswith(LOADER_PREFIX)}
    difference = find_other_data(table, saved=saved, is_finished=is_finished)
    if difference is None:
        return
    problem = f"the training run in {path} was saved with other data"
    if not is_new_run() and (is_finished or follows_other_call(path)):
        raise StateError(
            f"{problem} than this call has after the restart ({difference}), so its weights may belong to another"
            " training run. Calls that share a path are identified by their order. If the program skips finished"
            f" training runs, such as folds, give each training run its own path or output_dir. {SAME_DATA_ADVICE}"
        )
    if is_finished and is_temporary:
        raise StateError(
            f"an earlier run has finished a training run with other data ({difference}), and --resume-trainer has"
            f" kept it in {path}, because that run didn't succeed. To train with the current data, delete that"
            f" directory, and the numbered directories beside it that belong to later calls of train."
            f" {SAME_DATA_ADVICE}"
        )
    if refuses("data", ignored=ignored):
        text = f"{problem}: {difference}. Give each experiment its own directory. {SAME_DATA_ADVICE}"
        refuse_mistake("data", text, ignored=ignored)
    warn_once(
        f"the training data has changed since the training run in {path} was saved ({difference}), but that training"
        f" run is resumed. Give each experiment its own directory. {SAME_DATA_ADVICE}",
        topic=f"data {path}",
    )


def refuse_lowered_limit(limit: int | None, *, count: int, unit: str, path: object, ignored: Collection[str]) -> None:
    """Raise `StateError` if the program would get the weights of a longer training than it has asked for."""
    if limit is not None and 0 < limit < count and is_new_run():
        refuse_mistake(
            "total",
            f"the training run in {path} has begun {count} {unit}, but the program's limit is {limit}. For a"
            " shorter training, choose another directory",
            ignored=ignored,
        )


def warn_if_policy_is_ignored(hyperparameter_policy: str) -> None:
    """Warn if the user has chosen a policy, although the framework loads its own checkpoint."""
    if hyperparameter_policy != "error":
        warn_once(
            f"{hyperparameter_policy=} applies only to a saved State. From its own checkpoint, the framework restores"
            " the optimizer and the scheduler as it does without raylaunch",
            topic="hyperparameters",
        )
