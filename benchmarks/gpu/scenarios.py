"""The scenarios. A large model starts slowly, so one experiment serves several rows of the table."""

from __future__ import annotations

import contextlib
from collections.abc import Callable
from dataclasses import dataclass

from benchmarks.experiment import Failed
from benchmarks.gpu.events import named
from benchmarks.gpu.figures import PLAIN_SHARE
from benchmarks.gpu.trial import Trial
from benchmarks.peers import OURS, RAY_TRAIN, TORCHRUN
from benchmarks.scenarios import SPARE_SECONDS, warm_spares

#: The time limit of the scenario `snapshots` grows by this much for each repetition of its blocks.
SECONDS_PER_BLOCKS = 20


@dataclass(frozen=True, kw_only=True)
class Scenario:
    """A comparison.

    Attributes:
        programs: The module of `benchmarks.programs.llama` that each launcher runs.
        control: Drives a launched program until it has noted all events that the figures need.
        peer: The module of `benchmarks.peers` that calls the launcher.
    """

    programs: dict[str, str]
    control: Callable[[Trial], None]
    peer: str = "on_one_host"
    is_compiled: bool = False


def launch(trial: Trial) -> None:
    trial.train(seconds=0)


def recover(trial: Trial) -> None:
    """Kill the rank as soon as the launcher is ready for a failure, and the whole state has been saved."""
    trial.train(seconds=0)
    if trial.order.launcher == OURS:
        # A snapshot begins when its predecessor is complete. After two increases of the count, both buffers exist.
        trial.wait_until("two snapshots", lambda: len({step["saves"] for step in trial.steps()}) > 2)
        with contextlib.suppress(Failed):  # A late spare only makes raylaunch's recovery slower.
            trial.experiment.wait_for("the spare", lambda: warm_spares(trial.order), SPARE_SECONDS)
    else:
        trial.experiment.say("save")
        trial.wait_for_event("saved")
    trial.recover()


def train_and_recover(trial: Trial) -> None:
    minute = trial.settings.minute_seconds
    if trial.order.launcher == OURS:
        trial.train(seconds=minute)
        recover(trial)
        trial.train(seconds=minute)
    else:
        trial.train(seconds=minute * PLAIN_SHARE)
        recover(trial)


def compare_copies(trial: Trial) -> None:
    more_seconds = trial.settings.blocks * SECONDS_PER_BLOCKS
    trial.wait_until("the last block", lambda: named(trial.events(), "done"), more_seconds=more_seconds)
    if problems := named(trial.events(), "problem"):
        raise Failed("; ".join(problem["text"] for problem in problems))


SCENARIOS = {
    "script": Scenario(programs={OURS: "plain", TORCHRUN: "plain"}, control=launch),
    "recovery": Scenario(programs={OURS: "with_state", TORCHRUN: "plain"}, control=train_and_recover),
    "snapshots": Scenario(programs={OURS: "snapshots"}, control=compare_copies),
    "function": Scenario(programs={OURS: "plain", RAY_TRAIN: "plain"}, control=launch, peer="with_ray_train"),
    "compiled": Scenario(programs={OURS: "with_state", TORCHRUN: "plain"}, control=recover, is_compiled=True),
}
