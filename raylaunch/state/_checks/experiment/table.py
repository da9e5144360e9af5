"""The rule by which a new run tells a requeued job from another experiment.

State saves a *table* of what the program has built. A new run is refused if a row differs, and the error shows that
row's two values. Code isn't compared, and neither is a row that only one of the tables has, because that table may come
from another release.

    subject     rows                                                        accepted by
    rates       the constructors' values of optimizers and schedulers       `hyperparameter_policy`
    batch       the global batch, unless it follows the world size          `hyperparameter_policy`, or "data"
    seed        the seed of a complete training that no stage has followed  `hyperparameter_policy`
    settings    what the set-up declares about the model                    "settings" in `ignore_warnings`
    data        the length, the split, the sampler and a few samples        "data" in `ignore_warnings`

A job that Slurm has requeued repeats its own command, so other rates or another seed can only have been drawn or
measured again. The saved values then apply, as they do in a restart. Other data would still train on held-out samples.

Each subject is saved beside what it describes, and its rows have only the types of JSON, because `Trainer`'s own
checkpoints store them too.
"""

from __future__ import annotations

import os
from collections.abc import Collection, Mapping
from typing import Any, Literal

from raylaunch.state._entries.restore import short_repr
from raylaunch.state._run.run_link import is_new_run

Subject = Literal["rates", "batch", "seed", "settings", "data"]
#: The values of a subject's rows, by the rows' names.
Table = dict[str, Any]


def refuses(subject: Subject, *, policy: str = "error", ignored: Collection[str] = ()) -> bool:
    """Return whether a difference ends this run. The arguments are `hyperparameter_policy` and `ignore_warnings`."""
    accepted = {
        "rates": policy != "error" or is_requeued(),
        "seed": policy != "error" or is_requeued(),
        "batch": policy != "error" or "data" in ignored,
        "settings": "settings" in ignored,
        "data": "data" in ignored,
    }
    return is_new_run() and not accepted[subject]


def is_requeued() -> bool:
    return os.environ.get("SLURM_RESTART_COUNT", "0") not in ("", "0")


def describe_difference(name: str, *, saved: object, program: object) -> str:
    return f"{name} is {short_repr(program)} in the program, but was {short_repr(saved)}"


def find_differences(*, saved: Mapping[str, Any], program: Mapping[str, Any]) -> list[str]:
    """Describe each row that both tables have with different values."""
    names = [name for name, value in program.items() if saved.get(name, value) != value]
    return [describe_difference(name, saved=saved[name], program=program[name]) for name in names]
