"""The public function `check_resume`, which checks its arguments and launches the runs that verdicts.py compares."""

from __future__ import annotations

import os
import tempfile
import time
from collections.abc import Callable, Collection, Mapping, Sequence
from dataclasses import replace
from typing import Any, Literal

from raylaunch._api import run
from raylaunch._internal.failures.errors import ConfigError, RunFailedError
from raylaunch._internal.options.checks import check_integer, integer_from, or_auto
from raylaunch._public import set_public_module
from raylaunch._user_paths import local_path
from raylaunch.state._entries import tree
from raylaunch.testing._resume.comparison import Comparison, Run
from raylaunch.testing._resume.rank import Disturbance, Plan, run_script, train_and_record
from raylaunch.testing._resume.recording import Recording, StepBoundary
from raylaunch.testing._resume.verdicts import judge_constants, judge_failure, judge_resize, judge_restoration


def check_resume(
    train_fn: Callable[..., Any] | str | os.PathLike[str] | Sequence[str | os.PathLike[str]],
    *,
    args: Sequence[Any] = (),
    kwargs: Mapping[str, Any] | None = None,
    num_workers: int = 2,
    kill_at: int | Literal["auto"] = "auto",
    resume_with: int | None = None,
    exact: bool = True,
    ignore_entries: Collection[str] = (),
    rtol: float = 1e-5,
    atol: float = 1e-7,
    **options: Any,
) -> None:
    """Check that a training with `raylaunch.State` has the same result with and without a failure.

    The program runs once without a failure and once with a killed rank. The check compares the State's entries after
    each step, the return value, the tensors that `torch.save` and safetensors export, and the live objects that have a
    `state_dict` and are in no entry. After a difference, a third run finds the values that vary even without a
    failure, such as a duration. The check accepts such values outside the entries. Use a small model and few steps.

    The check avoids the files of your real training runs. The State's `path` is neither read nor written. With the
    integrations, Transformers and Lightning write their checkpoints to a temporary directory. `torch.save`,
    safetensors, `open` and a rename don't replace a file that existed before the check. The program's other side
    effects, such as appending to a file or deleting one, occur in every run.

    Sets, random generators and stateful loaders aren't compared directly, so a difference in them is detected only if
    it affects another entry.

    Args:
        train_fn: The training function, as for `raylaunch.run`, or the path of a Python script, or a list such as
            `["train.py", "--epochs=2"]` or `["-m", "package.train"]`. A script creates its own process group, as under
            torchrun, and must exist on all nodes.
        args: The positional arguments for the function, or further command-line arguments for the script.
        kwargs: The keyword arguments for the function.
        num_workers: The number of ranks.
        kill_at: The number of finished steps after which the highest rank is killed. "auto" kills the rank
            just after the middle of training.
        resume_with: Another number of ranks, with which a further run continues after `kill_at` steps. Its total,
            rates, samples, scale of the gradient and entries must be those of the undisturbed run. An entry may differ
            if other random numbers change it too. All nodes must share the temporary directory of this process.
        exact: With False, check only that a restart begins with the saved entries and position. This suits a program
            that can't repeat its steps. All nodes must share the temporary directory of this process.
        ignore_entries: The names of the entries that may differ, such as an elapsed time. A name with dots, such as
            "progress.seconds", selects a part of an entry. These entries are still saved and restored. Names such as
            "return.losses", "export.model.pt" and "object.Meter" select a result, a file and a class.
        rtol: The relative tolerance for floating-point numbers.
        atol: The absolute tolerance for floating-point numbers. After a resize, the weights get 100 times both.
        options: Further arguments for `raylaunch.run`, such as `use_gpu`. The check has its own defaults for some of
            them: `spares=0`, and for a script `backend=None` and `isolation="process"`.

    Raises:
        AssertionError: Nothing was resumed, or the runs differ. The message names what differs.
        ConfigError: An argument is invalid, the program doesn't loop over `State.steps` or `State.epochs`, it runs
            fewer than `kill_at` steps, or it lacks one of `ignore_entries`.
        RunFailedError: The program itself failed.

    Example:
        ::

            from raylaunch.testing import check_resume


            def test_training_resumes():
                check_resume(train, args=(small_config,), kill_at=7)
                check_resume(train, args=(small_config,), num_workers=2, resume_with=1)
                check_resume("train.py", args=["--epochs", "2"], ignore_entries=["progress.seconds"])
    """
    if not callable(train_fn):
        args = _command_line(train_fn, args=args, kwargs=kwargs)
        train_fn = run_script
        options = {"backend": None, "isolation": "process", **options}
    num_workers = check_integer("num_workers", num_workers, minimum=1)
    or_auto(integer_from(1))("kill_at", kill_at)
    final_size = num_workers if resume_with is None else check_integer("resume_with", resume_with, minimum=1)
    if not isinstance(exact, bool):
        raise ConfigError(f"exact={exact!r}: must be True or False")
    is_list = isinstance(ignore_entries, Collection) and not isinstance(ignore_entries, str)
    if not is_list or not all(isinstance(name, str) for name in ignore_entries):
        raise ConfigError(f'ignore_entries={ignore_entries!r}: must be a list of names, such as ["progress.seconds"]')

    options.setdefault("spares", 0)
    world_sizes = sorted({num_workers, final_size})
    plan = Plan(train_fn=train_fn, args=args, kwargs=kwargs or {}, started_at=time.time(), world_sizes=world_sizes)

    def launch(disturbance: Disturbance, *, directory: str | None = None, size: int = num_workers) -> Run:
        max_restarts = int(disturbance in (Disturbance.KILL, Disturbance.CONTINUE))
        with tempfile.TemporaryDirectory(prefix="raylaunch-check-") as own_directory:
            own_plan = replace(plan, disturbance=disturbance, scratch_directory=directory or own_directory)
            result = run(train_and_record, num_workers=size, **options, args=(own_plan,), max_restarts=max_restarts)
        return [recording or Recording() for recording in result.values]

    reference = launch(Disturbance.NONE)
    boundary = _choose_boundary(kill_at, reference)
    _check_ignored_names(ignore_entries, reference)
    plan = replace(plan, boundary=boundary)
    comparison = Comparison(reference=reference, ignored=ignore_entries, rtol=rtol, atol=atol)
    if exact:
        resumed = launch(Disturbance.KILL)
        _require_resume(reference, resumed, boundary=boundary)
        judge_failure(comparison, resumed, step=boundary.step, repeat=lambda: launch(Disturbance.NONE))
    is_resized = final_size != num_workers
    if exact and not is_resized:
        return

    cause = f"A resize from {num_workers} to {final_size} ranks" if is_resized else "A restart"
    event = f"{cause} after {boundary.step} steps"
    with tempfile.TemporaryDirectory(prefix="raylaunch-check-") as directory:
        stopped = launch(Disturbance.STOP, directory=directory)
        if boundary not in stopped[0].entries:
            raise ConfigError(f"kill_at={kill_at!r}: one run has ended before step {boundary.step}. Pass a lower step")
        try:
            continued = launch(Disturbance.CONTINUE, directory=directory, size=final_size)
        except RunFailedError as error:
            raise AssertionError(f"{event} has made the program fail: {error}") from error
    _require_resume(reference, continued, boundary=boundary)
    # At another size, all ranks get the buffers and the plain values of rank 0.
    judge_restoration(replace(comparison, reference=stopped[:1] if is_resized else stopped), continued, event=event)
    judge_constants(comparison, stopped=stopped, resized=continued, event=event)
    if exact:
        judge_resize(comparison, continued, boundary=boundary, event=event, reseed=lambda: launch(Disturbance.RESEED))


def _choose_boundary(kill_at: int | Literal["auto"], reference: Run) -> StepBoundary:
    """Return the boundary at which the runs are disturbed."""
    boundaries = reference[0].entries
    last_step = max((boundary.step for boundary in boundaries), default=0)
    if not last_step:
        raise ConfigError(
            "the program has made no step in a loop over state.steps or state.epochs. Neither its own code for resuming"
            " nor the fallback of an integration can be checked"
        )
    # Avoid the exact middle. It is often the end of an epoch, where fewer mistakes would show.
    after_middle = max(1, min(last_step // 2 + 1, last_step - 1))
    step = after_middle if kill_at == "auto" else int(kill_at)
    if step > last_step:
        raise ConfigError(f"kill_at={kill_at}: the program makes only {last_step} steps")
    first = min(boundary for boundary in boundaries if boundary.step >= step)
    # After the last step, wait for the end of the loop, so that the restart has to skip that loop.
    end = first._replace(is_complete=True)
    return end if end in boundaries else first


def _require_resume(reference: Run, resumed: Run, *, boundary: StepBoundary) -> None:
    """Raise `AssertionError` if the restart hasn't continued the loop, so that a comparison would prove nothing."""
    if not resumed[0].entries and not boundary.is_complete:
        raise AssertionError(
            "The program has skipped its loop in the run with a failure. Check whether it reacts to a file that an"
            " earlier start has written."
        )
    first_boundary = min(point for point in reference[0].entries if point.state_index == boundary.state_index)
    if first_boundary.step < boundary.step and first_boundary in resumed[0].entries:
        raise AssertionError(
            f"With a failure after {boundary.step} steps, the training has run from its beginning, so nothing was"
            " resumed. Look for a warning that says why the training isn't saved."
        )


def _check_ignored_names(names: Collection[str], reference: Run) -> None:
    """Raise `ConfigError` if a name selects none of the recorded values."""
    summaries = [summary for rank in reference for summary in (*rank.entries.values(), *rank.results.values())]
    keys = {key for summary in summaries for key in summary}
    for name in names:
        if any(tree.belongs_to(key, [name]) for key in keys):
            continue
        # A model has too many keys to list, so show only the parts of the entry that the name begins with.
        parts = name.split(".")
        known_names = {key.partition(".")[0] for key in keys} - {"raylaunch"}
        known_names |= {".".join(key.split(".")[: len(parts)]) for key in keys if tree.belongs_to(key, parts[:1])}
        raise ConfigError(
            f"ignore_entries: {name!r} isn't among the entries that are compared. Choose from"
            f" {', '.join(sorted(known_names))}"
        )


def _command_line(script: Any, *, args: Sequence[Any], kwargs: Mapping[str, Any] | None) -> list[str]:
    if kwargs or isinstance(args, str):
        raise ConfigError('pass the arguments of a script as a list, such as args=["--epochs", "2"]')
    words = script if isinstance(script, (list, tuple)) else [script]
    match [str(word) for word in (*words, *args)]:
        case ["-m", module, *arguments]:
            return ["-m", module, *arguments]
        case [path, *arguments] if os.path.isfile(local_path(path)):
            return [os.path.abspath(local_path(path)), *arguments]
    raise ConfigError(
        f'train_fn={script!r}: must be a function, the path of an existing script, or a list such as ["train.py",'
        ' "--epochs=2"]'
    )


set_public_module("raylaunch.testing", check_resume)
