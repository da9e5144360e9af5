"""`check_resume`: the experiment that shows whether a training function resumes exactly."""

from __future__ import annotations

import itertools
import math
import os
import signal
from collections.abc import Callable, Mapping, Sequence
from typing import Any, NamedTuple

import torch

from raylaunch.api import Launcher
from raylaunch.context import get_context
from raylaunch.errors import ConfigError
from raylaunch.state import state as state_module
from raylaunch.state.arguments import integer
from raylaunch.state.capture import is_array
from raylaunch.state.contents import Contents
from raylaunch.state.loop import Position
from raylaunch.state.restore import is_comparable, is_same
from raylaunch.state.saver import Saver

#: A larger tensor is recorded as this many of its elements, and the norms of this many blocks.
SUMMARY_LENGTH = 32

_NOT_REPEATABLE = (
    "Two runs without a failure already differ, so the effect of a failure can't be checked. Seed the random generators"
    " before the model is built, keep times out of the State, and use deterministic algorithms or a larger tolerance."
)
_USUAL_CAUSES = """The usual causes are:
- A variable that one step hands to the next, such as a prefetched batch or a hidden state, isn't in the State.
- An object that changes during training, such as a scheduler or a gradient scaler, isn't in the State.
- The data doesn't come from state.loader, so it begins again after a resume.
- A DataLoader with persistent workers draws a seed at its first use. Give it generator=torch.Generator().
- The code above the loop over the loader changes an entry. That code runs again after a resume.
- DDP with three or more ranks rounds differently after a restart. This needs a larger tolerance."""


class Boundary(NamedTuple):
    """A point between two steps. `state` numbers the States of the function."""

    state: int
    step: int
    is_complete: bool


#: For each rank, the summaries of its entries at each boundary, by key.
Records = Sequence[Mapping[Boundary, Mapping[str, Any]]]


def check_resume(
    train_fn: Callable[..., Any],
    *,
    args: Sequence[Any] = (),
    kwargs: Mapping[str, Any] | None = None,
    num_workers: int = 2,
    kill_at: int | None = None,
    rtol: float = 1e-5,
    atol: float = 1e-7,
    **options: Any,
) -> None:
    """Check that a failure doesn't change the result of a function that trains with `raylaunch.State`.

        def test_training_resumes():
            raylaunch.testing.check_resume(train, args=(small_config,), kill_at=7)

    The function is run once without a failure and once with a killed rank. After each step, the entries of its State
    are compared between the two runs. If they differ, a third run shows whether the function is repeatable at all. The
    State's `path` is neither read nor written, but other effects of the function happen in each run. Use a small model
    and few steps. Sets, random generators and stateful loaders are compared only through their effect on other entries.

    Args:
        train_fn: The training function, as for `raylaunch.run`.
        args: Its positional arguments.
        kwargs: Its keyword arguments.
        num_workers: The number of ranks.
        kill_at: The number of finished steps after which the last rank is killed. The default is just after the middle.
        rtol: The relative tolerance for floating-point numbers.
        atol: The absolute tolerance for floating-point numbers.
        options: Further arguments of `raylaunch.Launcher`, such as `use_gpu` or `isolation`.

    Raises:
        AssertionError: The runs differ. The message names the first step and the first entry that differ.
        ConfigError: An argument is invalid, or the function has no loop of a State that reaches `kill_at`.
        RunFailedError: The function has failed.
    """
    if not callable(train_fn):
        raise ConfigError(f"train_fn={train_fn!r}: must be a function. For a script, pass its main function")
    num_workers = integer("num_workers", num_workers, 1)
    kill_at = None if kill_at is None else integer("kill_at", kill_at, 1)

    with Launcher(num_workers=num_workers, **{"spares": 0, **options}) as launcher:

        def record(kill_at: int | None) -> Records:
            call = {"train_fn": train_fn, "args": args, "kwargs": kwargs or {}, "kill_at": kill_at}
            return launcher.run(_train_and_record, kwargs=call, max_restarts=int(kill_at is not None)).values

        undisturbed = record(None)
        last_step = max((boundary.step for boundary in undisturbed[0] or ()), default=0)
        if not last_step:
            raise ConfigError("train_fn has made no step in a loop over state.steps or state.epochs")
        if kill_at is None:  # The exact middle is often the end of an epoch, where fewer things can go wrong.
            kill_at = max(1, min(last_step // 2 + 1, last_step - 1))
        if kill_at > last_step:
            raise ConfigError(f"kill_at={kill_at}: train_fn makes only {last_step} steps")
        difference = _first_difference(undisturbed, record(kill_at), rtol=rtol, atol=atol)
        if not difference:
            return
        if repeated_difference := _first_difference(undisturbed, record(None), rtol=rtol, atol=atol):
            raise AssertionError(f"{_NOT_REPEATABLE} The first difference: {repeated_difference}.")
    raise AssertionError(f"A failure after {kill_at} steps has changed the training: {difference}. {_USUAL_CAUSES}")


def _train_and_record(
    train_fn: Callable[..., Any], args: Sequence[Any], kwargs: Mapping[str, Any], kill_at: int | None
) -> dict[Boundary, dict[str, Any]]:
    """Run the function in a rank, and return the summaries of its entries."""
    context = get_context()
    is_victim = context.restart_count == 0 and context.rank == context.world_size - 1
    state_numbers = itertools.count()
    records = {}

    def observe(contents: Contents, saver: Saver) -> Callable[[Position], None]:
        number = next(state_numbers)

        def at_boundary(position: Position) -> None:
            if is_victim and position.step == kill_at:
                saver.wait_briefly()  # The snapshot of this step is then complete.
                os.kill(os.getpid(), signal.SIGKILL)
            boundary = Boundary(state=number, step=position.step, is_complete=position.completed_total is not None)
            records[boundary] = {key: _summary(value) for key, value in contents.values().items()}

        return at_boundary

    state_module.observer = observe
    train_fn(*args, **kwargs)
    return records


def _summary(value: Any) -> Any:
    if is_array(value):
        value = torch.tensor(value.copy()) if value.dtype.kind in "bifc" else value.tolist()
    if not isinstance(value, torch.Tensor):
        return value if is_comparable(value) else None
    numbers = (torch.view_as_real(value) if value.is_complex() else value).flatten()
    if len(numbers) <= SUMMARY_LENGTH:
        return numbers.tolist()
    samples = numbers[:: len(numbers) // SUMMARY_LENGTH].tolist()
    return samples + [block.double().norm().item() for block in numbers.chunk(SUMMARY_LENGTH)]


def _first_difference(expected: Records, actual: Records, *, rtol: float, atol: float) -> str:
    """Describe the first difference, or return "". After a failure, `actual` begins at the resumed step."""
    for boundary in sorted(expected[0].keys() & actual[0].keys()):
        for rank, (expected_records, actual_records) in enumerate(zip(expected, actual, strict=True)):
            first = expected_records.get(boundary, {})
            second = actual_records.get(boundary, {})
            for key in {**first, **second}:
                if not _is_close(first.get(key), second.get(key), rtol=rtol, atol=atol):
                    return f"{key} differs on rank {rank} after {boundary.step} steps"
    expected_end = max(expected[0])
    actual_end = max(actual[0], default=expected_end)
    return "" if actual_end == expected_end else f"the loop ends after {actual_end.step} steps, not {expected_end.step}"


def _is_close(first: Any, second: Any, *, rtol: float, atol: float) -> bool:
    if isinstance(first, (list, tuple)) and isinstance(second, (list, tuple)):
        pairs = zip(first, second, strict=False)
        return len(first) == len(second) and all(_is_close(*pair, rtol=rtol, atol=atol) for pair in pairs)
    are_floats = isinstance(first, float) and isinstance(second, float)
    return (are_floats and math.isclose(first, second, rel_tol=rtol, abs_tol=atol)) or is_same(first, second)
