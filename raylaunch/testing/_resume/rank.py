"""Runs the program in a rank of `check_resume`. Subclasses of State's loop record each boundary, and disturb one."""

from __future__ import annotations

import collections
import enum
import itertools
import math
import os
import runpy
import signal
import sys
import threading
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from typing import Any

import torch
from torch.optim.optimizer import register_optimizer_step_post_hook

from raylaunch._context import get_context
from raylaunch._internal.failures.errors import PlannedExit
from raylaunch.integrations import _calls
from raylaunch.state._checks.arguments import check_arguments
from raylaunch.state._data import batches
from raylaunch.state._entries import objects, tree
from raylaunch.state._entries.generators import reseed_generators, seed_cpu_generators
from raylaunch.state._entries.tensors import is_sharded
from raylaunch.state._loop import iteration
from raylaunch.state._loop.ending import Ending
from raylaunch.state._loop.save_points import SavePoints
from raylaunch.state._state import State
from raylaunch.testing._resume.files import watch_files
from raylaunch.testing._resume.recording import (
    SAMPLES_KEY,
    TOTAL_KEY,
    Recording,
    StepBoundary,
    summarize,
    summarize_parts,
    summarize_unsaved_objects,
)

#: The values in which the integrations keep their frameworks' bookkeeping. They contain times and temporary paths.
_FRAMEWORK_KEYS = ("progress._pickled", "lightning.progress", "lightning.extras")


class Disturbance(enum.Enum):
    """The event at the boundary of a `Plan`."""

    NONE = enum.auto()
    #: The highest rank is killed, and the run restarts from a snapshot.
    KILL = enum.auto()
    #: The run writes a checkpoint into the scratch directory, and ends.
    STOP = enum.auto()
    #: The run continues from the checkpoint of `STOP`, possibly at another size.
    CONTINUE = enum.auto()
    #: The run draws other random numbers, as it would after a resize, but keeps its size.
    RESEED = enum.auto()


@dataclass(frozen=True, kw_only=True)
class Plan:
    """The instructions for the ranks of one run."""

    train_fn: Callable[..., Any]
    args: Sequence[Any]
    kwargs: Mapping[str, Any]
    #: The Unix time at which the check began.
    started_at: float
    #: The sizes that the runs of the check have, in ascending order.
    world_sizes: Sequence[int]
    scratch_directory: str = ""
    disturbance: Disturbance = Disturbance.NONE
    boundary: StepBoundary | None = None


def run_script(*command_line: str) -> None:
    """Run a script or a module in this rank, as `python` would run the command line."""
    if command_line[0] == "-m":
        sys.argv = list(command_line[1:])
        sys.path.insert(0, os.getcwd())
        runpy.run_module(sys.argv[0], run_name="__main__", alter_sys=True)
    else:
        sys.argv = list(command_line)
        sys.path.insert(0, os.path.dirname(os.path.realpath(sys.argv[0])))
        runpy.run_path(sys.argv[0], run_name="__main__")


def train_and_record(plan: Plan) -> Recording:
    """Run the training function in a rank, and return the recording."""
    context = get_context()
    # State and the integrations refuse some programs only if the size can change.
    vars(context).update(_world_sizes=plan.world_sizes)
    has_checkpoints = plan.disturbance in (Disturbance.STOP, Disturbance.CONTINUE)
    if has_checkpoints:
        # State treats a new run and a restart differently. So both runs get one id, and the second run restarts once.
        vars(context).update(run_id=os.path.basename(plan.scratch_directory))
        if plan.disturbance is Disturbance.CONTINUE and context.restart_count == 0:
            _kill_highest_rank()
            threading.Event().wait()  # The launcher kills the other ranks.
    if plan.disturbance is Disturbance.RESEED:  # State's loader seeds the augmentation itself.
        vars(batches).update(seed_cpu_generators=lambda seed: seed_cpu_generators(seed ^ 1))

    recorder = _Recorder(plan)
    _calls.scratch_directory = plan.scratch_directory
    _replace_paths(recorder, directory=plan.scratch_directory if has_checkpoints else None)
    _replace_loop(recorder)
    watch_files(protects_before=plan.started_at, on_export=recorder.record_export)
    if recorder.is_resizing:  # The hook runs after the update, because Lightning computes the gradient inside it.
        register_optimizer_step_post_hook(recorder.record_update)
    try:
        recorder.recording.results["return"] = summarize_parts("return", plan.train_fn(*plan.args, **plan.kwargs))
    except SystemExit as error:
        is_success = type(error) is SystemExit and error.code in (None, 0)  # Scripts often end with `sys.exit(main())`.
        is_stopped = isinstance(error, PlannedExit) and plan.disturbance is Disturbance.STOP
        if not (is_success or is_stopped):
            raise
    return recorder.recording


class _Recorder:
    """Fills in the `Recording` of this rank."""

    def __init__(self, plan: Plan) -> None:
        self.plan = plan
        self.recording = Recording()
        self.is_resizing = len(plan.world_sizes) > 1
        self._step_norms: list[float] = []
        self._step_exports: collections.Counter[str] = collections.Counter()

    def record_update(self, optimizer: torch.optim.Optimizer, *_arguments: object) -> None:
        gradients = [parameter.grad for parameter in objects.parameters_of(optimizer) if parameter.grad is not None]
        self._step_norms.append(math.hypot(*(_whole(gradient).to_dense().norm().item() for gradient in gradients)))

    def record_export(self, file_name: str, value: object) -> None:
        # A directory often has a time in its name, so the order tells files of one name apart.
        self._step_exports[file_name] += 1
        count = self._step_exports[file_name]
        name = f"export.{file_name}" if count == 1 else f"export.{file_name}#{count}"
        self.recording.results[name] = summarize_parts(name, value, only_tensors=True)

    def record_given(self, entries: object, *, state_index: int) -> None:
        if self.is_resizing and isinstance(entries, Mapping):
            self.recording.given[state_index] = {
                key: summary
                for name, entry in entries.items()
                if not objects.is_stateful(entry)
                for key, summary in summarize_parts(name, entry).items()
            }

    def record_boundary(self, boundary: StepBoundary, values: Mapping[str, object]) -> None:
        self.recording.entries[boundary] = {
            key: summarize(value) for key, value in values.items() if not tree.belongs_to(key, _FRAMEWORK_KEYS)
        }
        self.recording.gradient_norms[boundary] = self._step_norms
        self._step_norms = []
        self._step_exports.clear()


def _whole(tensor: torch.Tensor) -> torch.Tensor:
    """Return all shards of a tensor together, because a single shard depends on the world size."""
    return tensor.full_tensor() if is_sharded(tensor) else tensor


def _kill_highest_rank() -> None:
    if get_context().rank == get_context().world_size - 1:
        os.kill(os.getpid(), signal.SIGKILL)


def _replace_paths(recorder: _Recorder, *, directory: str | None) -> None:
    """Give each State no path, or its own path in a directory, until this process exits (ADR 22).

    The methods of `State` are replaced rather than the class, because the program may have imported the class already.
    """
    initialize = State.__init__
    peek = State.peek

    def next_path() -> str | None:
        return None if directory is None else os.path.join(directory, f"state-{State._count}")  # noqa: SLF001

    def initialize_with_other_path(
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
        recorder.record_given(entries, state_index=State._count)  # noqa: SLF001
        initialize(self, entries, path=next_path(), overhead="every_step", **options)
        if path is not None:  # The check has removed the path, so `save` is no mistake.
            messages = self._loop.messages
            messages.ignored = {*messages.ignored, "save"}

    setattr(State, "__init__", initialize_with_other_path)  # noqa: B010 - mypy forbids an assignment to a method
    setattr(State, "peek", staticmethod(lambda path=None: peek(next_path())))  # noqa: ARG005, B010


def _replace_loop(recorder: _Recorder) -> None:
    """Let each State of this process record its boundaries, and carry out the plan's disturbance (ADR 22)."""
    plan = recorder.plan
    state_indices = itertools.count()

    class UnpausedEnding(Ending):
        def pause(self, timeout: float) -> None:  # noqa: ARG002
            """Continue training, because the check compares whole runs."""
            self._status.require_open()

    class RecordingSavePoints(SavePoints):
        def __init__(self, *args: Any, **kwargs: Any) -> None:
            super().__init__(*args, **kwargs)
            self._state_index = next(state_indices)
            self._messages.closed_topics.add("path")  # The check has removed the path on purpose.

        def handle_boundary(self) -> None:
            super().handle_boundary()
            self._record_and_disturb()

        def complete(self) -> None:
            super().complete()
            self._record_and_disturb()
            # The variables of the training function are still alive here.
            saved = self._contents.traverse_afresh().stateful.values()
            recorder.recording.results.update(summarize_unsaved_objects(saved=saved))

        def _record_and_disturb(self) -> None:
            position = self._status.position
            is_complete = position.completed_total is not None
            boundary = StepBoundary(state_index=self._state_index, step=position.step, is_complete=is_complete)
            samples = [(loader.epoch, loader.items) for loader in position.loaders]
            total = None if "total" in self._messages.ignored else self._status.total  # A budget has another total.
            values = {TOTAL_KEY: total, SAMPLES_KEY: samples, **self._contents.values()}
            if recorder.is_resizing:
                tensors = self._contents.traverse_afresh().tensors
                values |= {key: _whole(tensors[key]) for key in sorted(tensors.keys() & values.keys())}
            recorder.record_boundary(boundary, values)
            if boundary == plan.boundary:
                self._disturb()

        def _disturb(self) -> None:
            if plan.disturbance is Disturbance.KILL and self._context.restart_count == 0:
                self._saver.wait_briefly()  # Let this step's snapshot finish, so that the run resumes from this step.
                _kill_highest_rank()
            elif plan.disturbance is Disturbance.RESEED:
                reseed_generators(salt=0)
            elif plan.disturbance is Disturbance.STOP:
                self._save_between_steps()
                self._status.has_planned_exit = True
                raise PlannedExit

    vars(iteration).update(Ending=UnpausedEnding, SavePoints=RecordingSavePoints)
