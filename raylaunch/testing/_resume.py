"""`check_resume`, which tests whether a training function or script resumes exactly after a failure.

The check runs in the test's process, and launches the program with and without a killed rank. In each rank, a
subclass of State's loop records a small summary of the entries between steps. The ranks return these records for
comparison.
"""

from __future__ import annotations

import functools
import itertools
import math
import os
import runpy
import signal
import sys
import tempfile
import time
from collections.abc import Callable, Collection, Mapping, Sequence
from typing import Any, Literal, NamedTuple

import torch

from raylaunch._api import run
from raylaunch._context import get_context
from raylaunch._internal.failures.errors import ConfigError
from raylaunch._internal.options.checks import check_integer, integer_from, or_auto
from raylaunch._public import set_public_module
from raylaunch._user_paths import local_path
from raylaunch.integrations import _calls
from raylaunch.state._checks.arguments import check_arguments
from raylaunch.state._entries import tree
from raylaunch.state._entries.capture import is_array
from raylaunch.state._entries.restore import is_comparable, is_same
from raylaunch.state._loop import iteration
from raylaunch.state._loop.ending import Ending
from raylaunch.state._loop.save_points import SavePoints
from raylaunch.state._state import State

#: Tensors with up to this many elements are recorded in full. A larger tensor is split into about this many blocks,
#: and is summarized by the blocks' norms and by a similar number of sampled elements.
SUMMARY_LENGTH = 32
#: The values in which the integrations keep their frameworks' bookkeeping. They contain times and temporary paths.
_FRAMEWORK_KEYS = ("progress._pickled", "lightning.progress", "lightning.extras")

_NOT_REPEATABLE = (
    "Two runs without a failure already differ, so the effect of a failure can't be checked. Seed the random generators"
    " before the model is built, and use deterministic algorithms or a larger tolerance."
)
_USUAL_CAUSES = """The usual causes are:
- A variable that one step hands to the next, such as a prefetched batch or a hidden state, isn't in the State.
- An object that changes during training, such as a scheduler or a gradient scaler, isn't in the State.
- The data doesn't come from state.loader, so it begins again after a resume.
- A DataLoader with persistent workers draws a seed at its first use. Give it generator=torch.Generator().
- The code above the loop over the loader derives a variable from an entry. That code runs again after a resume.
- DDP with three or more ranks rounds differently after a restart. This needs a larger tolerance."""
_IGNORE_ADVICE = "If this value is meant to differ, as an elapsed time is, add its name to ignore_entries=[...]."


class StepBoundary(NamedTuple):
    """A point between two steps. Boundaries sort in the order in which training reaches them."""

    #: A function may create several States. They are numbered from 0, in the order of their creation.
    state_index: int
    #: The number of finished steps.
    step: int
    #: Whether the State's loop has finished.
    is_complete: bool


#: `records[rank][boundary][key]` is the summary of one saved value, such as "model.weight".
Records = Sequence[Mapping[StepBoundary, Mapping[str, Any]]]


def check_resume(
    train_fn: Callable[..., Any] | str | os.PathLike[str] | Sequence[str | os.PathLike[str]],
    *,
    args: Sequence[Any] = (),
    kwargs: Mapping[str, Any] | None = None,
    num_workers: int = 2,
    kill_at: int | Literal["auto"] = "auto",
    ignore_entries: Collection[str] = (),
    rtol: float = 1e-5,
    atol: float = 1e-7,
    **options: Any,
) -> None:
    """Check that a failure doesn't change the result of a function or script that trains with `raylaunch.State`.

    The program runs once without a failure and once with a killed rank. The entries of its State are compared between
    the two runs, step by step. If they differ, a third run shows whether the program is deterministic at all. Use a
    small model and few steps.

    The check avoids the checkpoints of your real training runs. The State's `path` is neither read nor written. With
    the integrations, Transformers and Lightning write their checkpoints to a temporary directory. A call of
    `torch.save` does nothing if its path names a file that existed before the check. The program's other side effects
    occur in every run.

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
        ignore_entries: The names of the entries that may differ, such as an elapsed time. A name with dots, such as
            "progress.seconds", selects a part of an entry. These entries are still saved and restored.
        rtol: The relative tolerance for floating-point numbers.
        atol: The absolute tolerance for floating-point numbers.
        options: Further arguments for `raylaunch.run`, such as `use_gpu`. The check has its own defaults for some of
            them: `spares=0`, and for a script `backend=None` and `isolation="process"`.

    Raises:
        AssertionError: Nothing was resumed, or the runs differ. The message names the first step and entry that differ.
        ConfigError: An argument is invalid, the program doesn't loop over `State.steps` or `State.epochs`, it runs
            fewer than `kill_at` steps, or it lacks one of `ignore_entries`.
        RunFailedError: The program itself failed.

    Example:
        ::

            from raylaunch.testing import check_resume


            def test_training_resumes():
                check_resume(train, args=(small_config,), kill_at=7)
                check_resume("train.py", args=["--epochs", "2"], ignore_entries=["progress.seconds"])
    """
    if not callable(train_fn):
        args = _command_line(train_fn, args=args, kwargs=kwargs)
        train_fn = _run_script
        options = {"backend": None, "isolation": "process", **options}
    num_workers = check_integer("num_workers", num_workers, minimum=1)
    or_auto(integer_from(1))("kill_at", kill_at)
    is_list = isinstance(ignore_entries, Collection) and not isinstance(ignore_entries, str)
    if not is_list or not all(isinstance(name, str) for name in ignore_entries):
        raise ConfigError(f'ignore_entries={ignore_entries!r}: must be a list of names, such as ["progress.seconds"]')

    options.setdefault("spares", 0)
    started_at = time.time()

    def record(kill_at: int | None) -> Records:
        max_restarts = 0 if kill_at is None else 1
        with tempfile.TemporaryDirectory(prefix="raylaunch-check-") as scratch_directory:
            call = {
                "train_fn": train_fn,
                "args": args,
                "kwargs": kwargs or {},
                "kill_at": kill_at,
                "scratch_directory": scratch_directory,
                "started_at": started_at,
            }
            result = run(_train_and_record, num_workers=num_workers, **options, kwargs=call, max_restarts=max_restarts)
        return [records or {} for records in result.values]

    reference = record(kill_at=None)
    last_step = max((boundary.step for boundary in reference[0]), default=0)
    if not last_step:
        raise ConfigError(
            "the program has made no step in a loop over state.steps or state.epochs. Neither its own code for resuming"
            " nor the fallback of an integration can be checked"
        )
    _check_ignored_names(ignore_entries, reference)
    # Avoid the exact middle. It is often the end of an epoch, where fewer mistakes would show.
    after_middle = max(1, min(last_step // 2 + 1, last_step - 1))
    kill_at = after_middle if kill_at == "auto" else int(kill_at)
    if kill_at > last_step:
        raise ConfigError(f"kill_at={kill_at}: the program makes only {last_step} steps")

    resumed = record(kill_at)
    if not resumed[0] and kill_at < last_step:
        raise AssertionError(
            "The program has skipped its loop in the run with a failure. Check whether it reacts to a file that an"
            " earlier start has written."
        )
    killed_index = min(boundary.state_index for boundary in reference[0] if boundary.step >= kill_at)
    first_boundary = min(boundary for boundary in reference[0] if boundary.state_index == killed_index)
    if first_boundary.step < kill_at and first_boundary in resumed[0]:
        raise AssertionError(
            f"With a failure after {kill_at} steps, the training has run from its beginning, so nothing was resumed."
            " Look for a warning that says why the training isn't saved."
        )
    compare = functools.partial(_first_difference, reference, ignored=ignore_entries, rtol=rtol, atol=atol)
    difference = compare(resumed)
    if difference is None:
        return

    repeated_difference = compare(record(kill_at=None))
    if repeated_difference is not None:
        raise AssertionError(f"{_NOT_REPEATABLE} The first difference: {repeated_difference}")
    raise AssertionError(f"A failure after {kill_at} steps has changed the training: {difference} {_USUAL_CAUSES}")


def _check_ignored_names(names: Collection[str], records: Records) -> None:
    """Raise `ConfigError` if a name selects none of the recorded values."""
    summaries = [summary for rank_records in records for summary in rank_records.values()]
    keys = {key for summary in summaries for key in summary}
    for name in names:
        if any(tree.belongs_to(key, [name]) for key in keys):
            continue
        # A model has too many keys to list, so show only the parts of the entry that the name begins with.
        parts = name.split(".")
        known_names = {key.partition(".")[0] for key in keys}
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


def _run_script(*command_line: str) -> None:
    """Run a script or a module in this rank, as `python` would run the command line."""
    if command_line[0] == "-m":
        sys.argv = list(command_line[1:])
        sys.path.insert(0, os.getcwd())
        runpy.run_module(sys.argv[0], run_name="__main__", alter_sys=True)
    else:
        sys.argv = list(command_line)
        sys.path.insert(0, os.path.dirname(os.path.realpath(sys.argv[0])))
        runpy.run_path(sys.argv[0], run_name="__main__")


def _protect_saved_files(*, older_than: float) -> None:
    """Keep State and `torch.save` away from the files of a real training run, until this process exits (ADR 22).

    The methods of `State` are replaced rather than the class, because the program may have imported the class already.
    """
    initialize = State.__init__
    peek = State.peek
    save = torch.save

    def initialize_without_path(
        self: State, entries: Any, *, path: Any = None, overhead: Any = "every_step", **options: Any
    ) -> None:
        check_arguments(
            {},
            path=path,
            per_rank={},
            skip_frozen=(),
            save_interval_seconds=None,
            overhead=overhead,
            hyperparameter_policy="error",
            check_replicas=True,
        )
        initialize(self, entries, path=None, overhead="every_step", **options)

    @functools.wraps(save)
    def save_unless_older(obj: Any, f: Any, *args: Any, **kwargs: Any) -> None:
        is_existing_file = isinstance(f, (str, os.PathLike)) and os.path.isfile(f)
        if not is_existing_file or os.path.getmtime(f) >= older_than:
            save(obj, f, *args, **kwargs)

    setattr(State, "__init__", initialize_without_path)  # noqa: B010 - mypy forbids an assignment to a method
    setattr(State, "peek", staticmethod(lambda path=None: peek(None)))  # noqa: ARG005, B010
    torch.save = save_unless_older


def _train_and_record(
    train_fn: Callable[..., Any],
    *,
    args: Sequence[Any],
    kwargs: Mapping[str, Any],
    kill_at: int | None,
    scratch_directory: str,
    started_at: float,
) -> dict[StepBoundary, dict[str, Any]]:
    """Run the training function in a rank, and return the summaries of its State's entries at each boundary."""
    context = get_context()
    is_victim = context.restart_count == 0 and context.rank == context.world_size - 1
    state_indices = itertools.count()
    records: dict[StepBoundary, dict[str, Any]] = {}

    class UnpausedEnding(Ending):
        def pause(self, timeout: float) -> None:  # noqa: ARG002
            """Continue training, because the check compares whole runs."""
            self._status.require_open()

    class RecordingSavePoints(SavePoints):
        """Records the entries of each State in this rank at each boundary."""

        def __init__(self, *args: Any, **kwargs: Any) -> None:
            super().__init__(*args, **kwargs)
            self._state_index = next(state_indices)
            self._messages.closed_topics |= {"path", "save"}  # The check has removed the path on purpose.

        def handle_boundary(self) -> None:
            super().handle_boundary()
            self._record_or_die()

        def complete(self) -> None:
            super().complete()
            self._record_or_die()

        def _record_or_die(self) -> None:
            if is_victim and self._status.position.step == kill_at:
                # Let this step's snapshot finish, so that the run resumes from exactly this step.
                self._saver.wait_briefly()
                os.kill(os.getpid(), signal.SIGKILL)
            is_complete = self._status.position.completed_total is not None
            boundary = StepBoundary(
                state_index=self._state_index, step=self._status.position.step, is_complete=is_complete
            )
            records[boundary] = {
                key: _summarize(value)
                for key, value in self._contents.values().items()
                if not tree.belongs_to(key, _FRAMEWORK_KEYS)
            }

    vars(iteration).update(Ending=UnpausedEnding, SavePoints=RecordingSavePoints)
    _calls.scratch_directory = scratch_directory
    _protect_saved_files(older_than=started_at)
    try:
        train_fn(*args, **kwargs)
    except SystemExit as error:
        is_success = type(error) is SystemExit and error.code in (None, 0)  # Scripts often end with `sys.exit(main())`.
        if not is_success:
            raise
    return records


def _summarize(value: Any) -> Any:
    """Return a small stand-in for a value, or None if the value can't be compared."""
    if is_array(value):
        is_numeric = value.dtype.kind in "bifc"  # NumPy's codes for bool, int, float and complex.
        value = torch.tensor(value.copy()) if is_numeric else value.tolist()
    if not isinstance(value, torch.Tensor):
        return value if is_comparable(value) else None

    if value.is_complex():
        value = torch.view_as_real(value)
    numbers = value.flatten()
    if len(numbers) <= SUMMARY_LENGTH:
        return numbers.tolist()
    stride = len(numbers) // SUMMARY_LENGTH
    samples = numbers[::stride].tolist()
    block_norms = [block.double().norm().item() for block in numbers.chunk(SUMMARY_LENGTH)]
    return samples + block_norms


def _first_difference(
    expected: Records, actual: Records, *, ignored: Collection[str], rtol: float, atol: float
) -> str | None:
    """Describe the first difference between the records of two runs, or return None if the runs agree."""
    # The records of a run with a failure begin at the resumed step, so compare only the common boundaries.
    for boundary in sorted(expected[0].keys() & actual[0].keys()):
        for rank, (expected_records, actual_records) in enumerate(zip(expected, actual, strict=True)):
            expected_entries = expected_records.get(boundary, {})
            actual_entries = actual_records.get(boundary, {})
            for key in {**expected_entries, **actual_entries}:
                is_close = _is_close(expected_entries.get(key), actual_entries.get(key), rtol=rtol, atol=atol)
                if not is_close and not tree.belongs_to(key, ignored):
                    return f"{key} differs on rank {rank} after {boundary.step} steps. {_IGNORE_ADVICE}"

    expected_end = max(expected[0])
    actual_end = max(actual[0], default=expected_end)
    if actual_end != expected_end:
        return f"the loop ends after {actual_end.step} steps, not {expected_end.step}."
    return None


def _is_close(first: Any, second: Any, *, rtol: float, atol: float) -> bool:
    if isinstance(first, (list, tuple)) and isinstance(second, (list, tuple)):
        pairs = zip(first, second, strict=False)
        return len(first) == len(second) and all(_is_close(*pair, rtol=rtol, atol=atol) for pair in pairs)

    are_floats = isinstance(first, float) and isinstance(second, float)
    if are_floats and math.isclose(first, second, rel_tol=rtol, abs_tol=atol):
        return True
    return is_same(first, second)


set_public_module("raylaunch.testing", check_resume)
