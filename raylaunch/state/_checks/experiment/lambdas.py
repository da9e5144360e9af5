"""Finds a `LambdaLR` whose function has changed. No state dict contains the function, or the length that it uses.

The function is called for the saved step, and the result is compared with the scheduler's saved rate. That proves
something only if the result depends on the step alone, so any other function is left out.
"""

from __future__ import annotations

import dis
import functools
import inspect
import math
import random
from collections.abc import Collection, Iterator
from typing import Any

import torch
from torch.optim.lr_scheduler import LambdaLR

from raylaunch.state._entries import objects
from raylaunch.state._entries.generators import get_generator_states, preserve_cpu_generators

_WRITES = ("STORE_DEREF", "STORE_GLOBAL", "STORE_ATTR", "STORE_SUBSCR")


def contradictions(scheduler: object, *, initial_rates: list[Any], entries: Collection[Any]) -> Iterator[str]:
    """Describe each saved rate of a restored scheduler, or of a scheduler inside it, that its function contradicts."""
    for inner in getattr(scheduler, "_schedulers", ()):
        yield from contradictions(inner, initial_rates=initial_rates, entries=entries)
    # In a `SequentialLR`, a scheduler that hasn't begun is at step -1.
    if type(scheduler) is not LambdaLR or scheduler.last_epoch < 1:
        return
    rows = zip(scheduler.lr_lambdas, scheduler.base_lrs, initial_rates, scheduler.get_last_lr(), strict=False)
    for function, base, initial, saved in rows:
        # The program may have changed `base_lrs` since the scheduler's last step.
        factor = _factor(function, scheduler.last_epoch, entries=entries) if float(base) == initial else None
        if factor is not None and not math.isclose(initial * factor, saved, rel_tol=1e-5, abs_tol=1e-9 * initial):
            yield f"the rate {initial * factor:.6g} for its step {scheduler.last_epoch}, but gave {float(saved):.6g}"


def _factor(function: object, step: int, *, entries: Collection[Any]) -> float | None:
    """Return the function's result, or None if the result may depend on more than the step."""
    # The scheduler itself restores the attributes of a callable object.
    if not (inspect.isroutine(function) or isinstance(function, functools.partial)):
        return None
    try:
        with preserve_cpu_generators():
            if _has_state(function, entries=entries, seen=set()):
                return None
            states = repr(get_generator_states(cuda=False))
            factor, first, second, repeated = (float(function(number)) for number in (step, 0, 1, step))
            is_random = states != repr(get_generator_states(cuda=False))
    except Exception:  # The user's function may raise anything, for example if it reads a variable of the loop.
        return None
    ignores_step = factor == first == second
    return None if is_random or ignores_step or factor != repeated else factor


def _has_state(value: object, *, entries: Collection[Any], seen: set[int]) -> bool:
    """Return whether a value changes during the training, or is a function that writes or uses such a value."""
    if id(value) in seen or isinstance(value, (int, float, str, type, type(None))):
        return False
    seen.add(id(value))
    if isinstance(value, functools.partial):
        parts = [value.func, *value.args, *value.keywords.values()]
    elif inspect.ismethod(value):
        parts = [value.__func__, value.__self__]
    elif inspect.isfunction(value):
        if any(instruction.opname in _WRITES for instruction in dis.get_instructions(value)):
            return True
        variables = inspect.getclosurevars(value)
        parts = [*variables.nonlocals.values(), *variables.globals.values(), *(value.__defaults__ or ())]
    else:
        return (
            any(value is entry for entry in entries)
            or isinstance(value, (Iterator, random.Random, torch.Generator))
            or objects.is_stateful(value)
            or objects.is_instance(value, "numpy.random", "Generator")
            or objects.is_instance(value, "raylaunch.state._state", "State")
        )
    return any(_has_state(part, entries=entries, seen=seen) for part in parts)
