"""Finds the "checkpoint-N" directories that `Trainer` writes, and reads their metadata.

_resume.py and _fallback.py use this module to choose a starting point. A failure can interrupt Trainer while it writes
a checkpoint, so incomplete checkpoints must be recognized and skipped.
"""

from __future__ import annotations

import contextlib
import fnmatch
import io
import json
import os
import shutil
import zipfile
import zlib
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import asdict, dataclass, replace
from pathlib import Path
from typing import Any, TypeVar, cast

from accelerate.utils import broadcast_object_list

from raylaunch._context import get_context
from raylaunch._internal.failures.errors import StateError
from raylaunch.integrations._common import warn_once
from raylaunch.integrations._counts import Counts
from raylaunch.integrations._fallback import SETTINGS_KEY
from raylaunch.integrations._starting_point import is_restart_of
from raylaunch.integrations.transformers._data import StepLayout
from raylaunch.integrations.transformers._support import (
    CONTROL_KEY,
    OPTIMIZER_FILES,
    RANK_FILES,
    SCHEDULER_FILE,
    STATE_FILE,
)
from raylaunch.state._framework import StorageRoot

T = TypeVar("T")

#: The key of the initial `StepLayout` in `TrainerState.stateful_callbacks`, a dict that Trainer saves in its
#: checkpoints.
_LAYOUT_KEY = "raylaunch"
#: The key of the `Counts` in the same dict.
COUNTS_KEY = "raylaunch counts"
#: The subdirectory of `output_dir` for the fallback's checkpoints. There, they don't count towards `save_total_limit`.
#: The leading underscore keeps `push_to_hub` from uploading them.
FALLBACK_DIRECTORY = "_raylaunch-fallback"
_STOP_FILE = "stop.json"
_BRANCH_FILE = "branch.json"
#: The key of `Branch.name` and of the data's digest in `TrainerState.stateful_callbacks`.
BRANCH_KEY = "raylaunch branch"


@dataclass(frozen=True, kw_only=True)
class Branch:
    """Identifies the fallback's training, because `output_dir` may also have the checkpoints of other runs."""

    #: The name that the training's checkpoints record, or None if all checkpoints in `output_dir` count.
    name: str | None = None
    #: The result of `identify_request` in the latest run, and the ID of that run.
    request: str | None = None
    run_id: str | None = None
    #: See `calls.cleanup_directories`.
    cleanup_directories: Sequence[str] = ()

    @staticmethod
    def read(directory: str) -> Branch:
        """Read the record in the fallback's directory. All ranks must call this function."""
        fields = {}
        if get_context().rank == 0:
            with contextlib.suppress(FileNotFoundError, NotADirectoryError):
                fields = json.loads(Path(directory, _BRANCH_FILE).read_bytes())
        return Branch(**from_rank_0(fields))

    def write(self, directory: str, *, new_start: TrainerCheckpoint | None) -> None:
        """Write the record. If the user has chosen a `new_start`, first delete the fallback's other checkpoints."""
        context = get_context()
        if context.local_rank != 0 or not context.is_current():
            return
        if new_start is not None:
            Path(directory, _STOP_FILE).unlink(missing_ok=True)
            for path in _list(Path(directory), "checkpoint-*"):
                if path.resolve() != Path(new_start.path).resolve():
                    shutil.rmtree(path, ignore_errors=True)
        failure = f"{directory} can't be written, so a restart may repeat steps"
        _write_record(directory, _BRANCH_FILE, asdict(self), failure=failure)


@dataclass(frozen=True, kw_only=True)
class TrainerCheckpoint:
    """The metadata of a complete Trainer checkpoint."""

    path: str
    step: int
    #: A checksum that doesn't change when the checkpoint is copied.
    digest: int
    #: The number of ranks that wrote the checkpoint, or None if the number is unknown.
    world_size: int | None
    #: The layout with which the training began, or None if a plain `trainer.train()` has written the checkpoint.
    layout: StepLayout | None
    #: The counts that applied, such as `max_steps`, if they are recorded.
    counts: Counts | None
    #: The hyperparameters with which the training began. Only the fallback records them.
    settings: dict[str, Any]
    #: The `Branch.name` of the training that has written the checkpoint. Only the fallback records it.
    branch: str | None
    #: The rows of the training data. Only the fallback records them.
    data_digest: dict[str, Any]
    #: The arguments `seed` and `data_seed` of each start, oldest first. Only the fallback records them.
    seeds: tuple[tuple[int, int | None], ...]
    #: The training's limit on steps. Trainer may make one more step after a resume.
    max_steps: int
    #: Whether `EarlyStoppingCallback` has ended the training.
    is_stopped_early: bool
    #: False if the checkpoint has only the weights, as with `save_only_model`.
    has_optimizer: bool

    def warn_if_weights_only(self) -> None:
        """Warn if the optimizer is missing, which Trainer accepts silently when it resumes."""
        if not self.has_optimizer:
            warn_once(f"{self.path} has no optimizer, so the optimizer and the schedule begin anew", topic="optimizer")

    def initial_layout(self, current: StepLayout) -> StepLayout:
        """Return the layout with which training began.

        A checkpoint from a plain `trainer.train()` reveals only its world size. In that case, the batch size and the
        accumulation are assumed to be unchanged.
        """
        if self.layout is not None:
            return self.layout
        if self.world_size is None or self.world_size == current.world_size:
            return current

        layout = replace(current, world_size=self.world_size)
        warn_once(
            f"{self.path} was written at a world size of {self.world_size}, and doesn't record its global batch. A step"
            f" is taken to have had {layout.global_batch_size} samples. That is right only if"
            " per_device_train_batch_size and gradient_accumulation_steps are unchanged, so don't adapt them yourself",
            topic="plain checkpoint",
        )
        return layout


def read_checkpoint(directory: Path) -> TrainerCheckpoint | None:
    """Return the metadata of a checkpoint, or None if the checkpoint is missing or incomplete."""
    try:
        state_bytes = (directory / STATE_FILE).read_bytes()
        state = json.loads(state_bytes)
    except (FileNotFoundError, NotADirectoryError, ValueError):
        return None

    # Rank 0 writes trainer_state.json last, but doesn't wait for the other ranks. Their files are zip archives, so a
    # truncated file can be detected.
    for pattern in (RANK_FILES, "*.pt"):
        if not all(_is_whole_archive(file) for file in _list(directory, pattern)):
            return None

    # Without logs, two runs may have equal states. The checksums of the optimizer's tensors distinguish them.
    digest = zlib.crc32(state_bytes)
    for file in sorted(_list(directory, "*.pt")):
        with zipfile.ZipFile(file) as archive:
            digest = zlib.crc32(repr([member.CRC for member in archive.infolist()]).encode(), digest)

    callbacks = state.get("stateful_callbacks") or {}
    control_flags = callbacks.get(CONTROL_KEY, {}).get("args", {})
    is_stopped = control_flags.get("should_training_stop", False)
    step = state["global_step"]
    rank_files = _list(directory, RANK_FILES)
    has_optimizer_files = any(_list(directory, pattern) for pattern in OPTIMIZER_FILES)
    # ZeRO-3 may write its directory despite `save_only_model`, but then neither generators nor a scheduler are saved.
    has_training_files = bool(rank_files or _list(directory, SCHEDULER_FILE))
    # The fallback always saves the optimizer, even if a subclass of Trainer gives the files other names.
    is_from_fallback = directory.parent.name.startswith(FALLBACK_DIRECTORY)
    return TrainerCheckpoint(
        path=str(directory),
        step=step,
        digest=digest,
        world_size=len(rank_files) if rank_files else None,
        layout=StepLayout(**callbacks[_LAYOUT_KEY]) if _LAYOUT_KEY in callbacks else None,
        counts=callbacks.get(COUNTS_KEY),
        settings=callbacks.get(SETTINGS_KEY, {}),
        branch=callbacks.get(BRANCH_KEY, {}).get("name"),
        data_digest=callbacks.get(BRANCH_KEY, {}).get("data_digest", {}),
        seeds=tuple(map(tuple, callbacks.get(BRANCH_KEY, {}).get("seeds", ()))),
        max_steps=state.get("max_steps", 0),
        is_stopped_early=is_stopped and is_out_of_patience(callbacks) and step < state["max_steps"],
        has_optimizer=is_from_fallback or (has_optimizer_files and has_training_files),
    )


def is_out_of_patience(callback_states: Mapping[str, Any]) -> bool:
    """Return whether the exported states of the callbacks include an `EarlyStoppingCallback` that demands a stop."""
    for states in callback_states.values():
        for state in states if isinstance(states, list) else [states]:
            patience = state.get("args", {}).get("early_stopping_patience")
            bad_evaluations = state.get("attributes", {}).get("early_stopping_patience_counter", -1)
            if patience is not None and bad_evaluations >= patience:
                return True
    return False


def _list(directory: Path, pattern: str) -> list[Path]:
    """Return the matching entries of a directory. Unlike `Path.glob`, this function propagates I/O errors."""
    try:
        names = os.listdir(directory)
    except (FileNotFoundError, NotADirectoryError):
        return []
    return [directory / name for name in fnmatch.filter(names, pattern)]


def _is_whole_archive(file: Path) -> bool:
    """Return whether a file is a complete zip archive. Unlike `is_zipfile`, this function propagates I/O errors."""
    with file.open("rb") as stream:
        if zipfile.is_zipfile(stream):
            return True
        # `is_zipfile` has read the end of the file, and has hidden any error. Repeat that read to see the error.
        stream.seek(max(0, file.stat().st_size - io.DEFAULT_BUFFER_SIZE))
        stream.read()
        return zipfile.is_zipfile(stream)


def find_checkpoint(requested: Any, output_dir: str, *, branch: str | None = None) -> TrainerCheckpoint | None:
    """Return the checkpoint that the user's `resume_from_checkpoint` selects, or None.

    All ranks must call this function. Rank 0 reads the storage and broadcasts the result. With a `branch`, True selects
    only among the checkpoints of that branch.
    """
    if not requested:
        return None

    checkpoint = None
    if get_context().rank == 0:
        if requested is True:
            checkpoint = _newest_checkpoint(output_dir, branch=branch)
        else:
            checkpoint = read_checkpoint(Path(requested))
            if checkpoint is None and _is_checkpoint_in_output_dir(requested, output_dir):
                checkpoint = _newest_checkpoint(output_dir)

    return from_rank_0(checkpoint)


def identify_request(requested: Any, output_dir: str) -> tuple[Any, str | None]:
    """Interpret the user's `resume_from_checkpoint`. All ranks must call this function.

    Returns:
        The argument, or True if it is the path of the last checkpoint in `output_dir`, as from `get_last_checkpoint`.
        And a text that identifies the named checkpoint, or None if there is no such checkpoint. The last checkpoint has
        a text too, because a requeued job may name it again when it is no longer the last. The text doesn't depend on
        the path, because a program may copy its checkpoint to a new directory at each start.
    """
    if not requested or requested is True:
        return requested, None
    request = None
    is_last = False
    if get_context().rank == 0 and (checkpoint := read_checkpoint(Path(requested))) is not None:
        request = f"step {checkpoint.step} with the digest {checkpoint.digest}"
        last = next(_complete_checkpoints(output_dir), None)
        is_last = last is not None and os.path.samefile(last.path, requested)
    is_last, request = from_rank_0((is_last, request))
    return is_last or requested, request


def reject_missing_checkpoint(requested: Any, output_dir: str) -> None:
    """Raise `StateError` if the user asked for a specific checkpoint. Call this if there is nothing to resume."""
    is_explicit_path = requested and requested is not True
    if is_explicit_path and not _is_checkpoint_in_output_dir(requested, output_dir):
        raise StateError(
            f"resume_from_checkpoint={requested!r} is missing, or isn't a complete checkpoint of Trainer."
            " Pass a directory with a trainer_state.json, or True for the newest checkpoint in output_dir"
        )


def earlier_training_error(path: object) -> StateError:
    """Return the error for `resume_from_checkpoint=False` in a directory that an earlier run has used."""
    return StateError(
        f"resume_from_checkpoint=False asks for a new training run, but an earlier run has saved a training run in"
        f" {path}. To continue that training run, omit resume_from_checkpoint. For a new training run, choose another"
        " output_dir, and another path if you pass one to train()"
    )


def record_stop(directory: str, *, step: int, is_final: bool) -> None:
    """Record a callback's stop for the fallback. The step's checkpoint may have been written before the decision."""
    stop = {"step": step, "is_final": is_final, "run_id": get_context().run_id}
    failure = f"the stop at step {step} can't be recorded, so a restart may train on"
    _write_record(directory, _STOP_FILE, stop, failure=failure)


def _write_record(directory: str, name: str, record: Mapping[str, Any], *, failure: str) -> None:
    """Let rank 0 write a JSON file, unless a restart has replaced that rank. `failure` is the warning for an error."""
    if get_context().rank == 0 and get_context().is_current():
        try:
            os.makedirs(directory, exist_ok=True)
            StorageRoot(directory).write_atomically(name, json.dumps(record).encode())
        except OSError as error:
            warn_once(f"{failure}: {error}", topic=name)


def from_rank_0(value: T) -> T:
    """Return the value that rank 0 has passed. All ranks must call this function."""
    return cast("T", broadcast_object_list([value])[0])


def is_stopped_at(directory: str, *, step: int) -> bool:
    """Return whether a recorded stop at a step still applies. All ranks must call this function."""
    is_stopped = False
    if get_context().rank == 0:
        with contextlib.suppress(FileNotFoundError, NotADirectoryError, ValueError):
            stop = json.loads(Path(directory, _STOP_FILE).read_bytes())
            is_stopped = stop["step"] == step and (stop["is_final"] or is_restart_of(stop["run_id"]))
    return from_rank_0(is_stopped)


def has_fallback_progress(output_dir: str, *, suffix: str) -> bool:
    """Return whether the fallback has begun a training run that it can resume. All ranks must call this function."""
    directory = os.path.join(output_dir, FALLBACK_DIRECTORY + suffix)
    branch = Branch.read(directory)
    users_checkpoint = find_checkpoint(branch.run_id is not None and not suffix, output_dir, branch=branch.name)
    checkpoints = [users_checkpoint, find_checkpoint(requested=True, output_dir=directory)]
    return any(checkpoint is not None and checkpoint.has_optimizer for checkpoint in checkpoints)


def has_later_calls(output_dir: str) -> bool:
    """Return whether a second call of `train` has used a directory. All ranks must call this function."""
    directories = _list(Path(output_dir), "_raylaunch*-2*") if get_context().rank == 0 else []
    return from_rank_0(bool(directories))


def _is_checkpoint_in_output_dir(requested: Any, output_dir: str) -> bool:
    """Return whether a path is an existing "checkpoint-*" directory in `output_dir`.

    Many scripts pass the result of `get_last_checkpoint`, which may be incomplete after a failure. Such a checkpoint is
    skipped instead of being reported as the user's mistake.
    """
    directory = Path(requested).resolve()
    return (
        directory.is_dir()
        and directory.parent == Path(output_dir).resolve()
        and directory.name.startswith("checkpoint-")
    )


def _newest_checkpoint(output_dir: str, *, branch: str | None = None) -> TrainerCheckpoint | None:
    """Return the newest complete checkpoint, or None. Any checkpoint with an optimizer beats those without."""
    newest_weights = None
    for checkpoint in _complete_checkpoints(output_dir):
        if branch not in (None, checkpoint.branch):
            continue
        if checkpoint.has_optimizer:
            return checkpoint
        newest_weights = newest_weights or checkpoint
    return newest_weights


def _complete_checkpoints(output_dir: str) -> Iterator[TrainerCheckpoint]:
    """Yield the complete checkpoints in a directory, beginning with the highest step."""
    steps_by_directory = {}
    for directory in _list(Path(output_dir), "checkpoint-*"):
        suffix = directory.name.removeprefix("checkpoint-")
        if suffix.isdecimal():
            steps_by_directory[directory] = int(suffix)

    directories = sorted(steps_by_directory, key=lambda path: steps_by_directory[path], reverse=True)
    yield from filter(None, map(read_checkpoint, directories))


def prune_checkpoints(directory: str, *, keep: int) -> None:
    """Delete all but the newest `keep` complete checkpoints in a directory. All ranks must call this function."""
    context = get_context()
    kept_names = []
    if context.rank == 0 and context.is_current():
        kept_names = [Path(checkpoint.path).name for checkpoint in _complete_checkpoints(directory)][:keep]
    kept_names = from_rank_0(kept_names)

    # With `save_on_each_node`, each node has a directory of its own.
    if kept_names and context.local_rank == 0:
        for path in _list(Path(directory), "checkpoint-*"):
            if path.name not in kept_names:
                shutil.rmtree(path, ignore_errors=True)


def layout_records(layout: StepLayout, *, counts: Counts) -> dict[str, Any]:
    """Return the items of `TrainerState.stateful_callbacks` with which Trainer's checkpoints record the layout."""
    return {_LAYOUT_KEY: asdict(layout), COUNTS_KEY: counts}
