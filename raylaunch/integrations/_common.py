"""Rules and messages that the Transformers and Lightning integrations share.

In both frameworks, each rank accumulates the gradients of one or more batches before an optimizer step. A step thus
consumes `batches_per_step = world_size * accumulation` batches. When the world size changes, the integrations adjust
the accumulation to keep this product constant: 4 ranks with 2 batches each become 2 ranks with 4 batches each. Every
step then uses the same samples as before, so the learning rate, the schedule and the position in the data remain valid.
"""

from __future__ import annotations

import operator
import time
from collections.abc import Callable, Collection, Sequence
from typing import Any, NamedTuple

from raylaunch._client import Client, CostMeter, wait_until, world_sizes
from raylaunch._context import get_context
from raylaunch._internal.failures.errors import CheckpointError, StateError
from raylaunch.integrations._calls import follows_other_call
from raylaunch.state import SavedState
from raylaunch.state._arguments import check_arguments, check_ignore_warnings, integer, is_auto
from raylaunch.state._checkpoints.room import require_room_for_program
from raylaunch.state._checkpoints.root import is_outage
from raylaunch.state._checkpoints.urls import describe_error, without_password
from raylaunch.state._data.samples import SAME_DATA_ADVICE, find_other_part
from raylaunch.state._entries.settings import check_changes, find_changes
from raylaunch.state._loop import PEER_TIMEOUT
from raylaunch.state._messages import Messages
from raylaunch.state._peers import GROUP_TIMEOUT, PeerGroup
from raylaunch.state._run_link import is_restart
from raylaunch.state._saver import REPEAT_SECONDS

#: A message lists at most this many world sizes.
_MAX_LISTED_SIZES = 12
#: The key of the settings in the framework's checkpoints.
SETTINGS_KEY = "raylaunch settings"


def check_state_options(
    path: Any, *, skip_frozen: Any, save_interval_seconds: Any, keep: Any, ignore_warnings: Any, **others: Any
) -> dict[str, Any]:
    """Validate an integration's arguments for State before training begins, and return all of them except `path`."""
    if skip_frozen is None:
        raise StateError("skip_frozen=None: pass [] to save all parameters, or 'auto' to skip a PEFT model's base")
    check_ignore_warnings(ignore_warnings)
    check_arguments(
        {"model": None},
        path=path,
        per_rank={},
        skip_frozen=[] if is_auto(skip_frozen) else skip_frozen,
        save_interval_seconds=None if is_auto(save_interval_seconds) else save_interval_seconds,
        **others,
    )
    return {
        "skip_frozen": skip_frozen if is_auto(skip_frozen) else list(skip_frozen),
        "save_interval_seconds": save_interval_seconds,
        "keep": integer("keep", keep, minimum=1),
        "ignore_warnings": ignore_warnings,
        **others,
    }


def accumulation_steps(batches_per_step: int, *, option: str) -> int:
    """Return the number of batches that each rank must accumulate at the current world size.

    Args:
        batches_per_step: The number of batches in one step, summed over all ranks.
        option: The name of the framework's accumulation setting, such as "accumulate_grad_batches", for the message.

    Raises:
        StateError: The world size doesn't divide `batches_per_step`. This error isn't retried.
    """
    context = get_context()
    steps, remainder = divmod(batches_per_step, context.world_size)
    if remainder:
        raise StateError(
            f"training can't continue on {context.world_size} ranks: {_describe_step(batches_per_step, option)},"
            f" and another global batch would change the samples and the schedule. Start the run again with"
            f" {_world_sizes_option(_divisors(batches_per_step))}, or with one of these sizes. The new run will load"
            " the last checkpoint"
        )
    return steps


def check_world_sizes(batches_per_step: int, *, option: str, ignored: Collection[str]) -> None:
    """Refuse a run that can shrink to a world size that doesn't divide `batches_per_step`.

    A size above all valid sizes costs only time, because the coordinator takes back a growth that fails.
    """
    sizes = world_sizes()
    valid_sizes = [size for size in _divisors(batches_per_step) if size in sizes]
    if len(valid_sizes) == len(sizes):
        return

    invalid_size = next(size for size in sizes if batches_per_step % size)
    reason = (
        f"{_describe_step(batches_per_step, option)}, and the world size must divide that number. Pass"
        f" {_world_sizes_option(valid_sizes)}. For more valid sizes, begin the training with a larger {option}"
    )
    if invalid_size < max(valid_sizes, default=0):
        refuse_mistake("resize", f"the run would fail if it shrank to {invalid_size} ranks: {reason}", ignored=ignored)
    else:
        warn_once(f"the run can't grow to {invalid_size} ranks: {reason}", topic="world sizes")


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


def check_same_data(
    saved_digest: dict[str, str],
    digest: dict[str, str],
    *,
    path: object,
    is_finished: bool,
    is_temporary: bool = False,
    accepts_change: bool = False,
) -> None:
    """Refuse, or else warn, if two results of `data_digest` show that the saved training run had other data.

    Pass rank 0's digests on all ranks, `without_caches`. The ranks may have different data, but must decide alike.

    Raises:
        StateError: The program was restarted, and the saved training run is finished or follows another call. Or
            the training run is finished and `is_temporary`, which means that `--resume-trainer` has saved it. Or the
            run is new, and `accepts_change` is false.
    """
    part = find_other_part(digest, saved=saved_digest)
    if part is None:
        return
    if is_restart() and (is_finished or follows_other_call(path)):
        raise StateError(
            f"the training run in {path} was saved with other data than this call has after the restart ({part!r}"
            " differs), so its weights may belong to another training run. Calls that share a path are identified by"
            " their order. If the program skips finished training runs, such as folds, give each training run its own"
            f" path or output_dir. {SAME_DATA_ADVICE}"
        )
    if is_finished and is_temporary:
        raise StateError(
            f"an earlier run has finished a training run with other data ({part!r} differs), and --resume-trainer has"
            f" kept it in {path}, because that run didn't succeed. To train with the current data, delete that"
            " directory, and the numbered directories beside it that belong to later calls"
            f" of train. {SAME_DATA_ADVICE}"
        )
    if not (is_restart() or accepts_change):
        raise StateError(
            f"the training run in {path} was saved with other data ({part!r} differs). Give each experiment its own"
            f" directory. {SAME_DATA_ADVICE}. To continue the saved run with this data, pass"
            ' hyperparameter_policy="saved" or "program"'
        )
    warn_once(
        f"the training data has changed since the training run in {path} was saved ({part!r} differs), but that"
        f" training run is resumed. Give each experiment its own directory. {SAME_DATA_ADVICE}",
        topic=f"data {path}",
    )


def check_fallback_settings(*, saved: dict[str, Any], program: dict[str, Any], policy: str, requested: Any) -> None:
    """Raise `StateError` if a fallback would resume another experiment, although no checkpoint was `requested`."""
    changes = find_changes(saved=saved, program=program)
    changes.pop("world_size", None)
    is_edited = not (requested or is_restart())
    advice = 'choose another directory, because the fallback can\'t apply hyperparameter_policy="program"'
    warning = check_changes(changes, policy=policy, is_edited=is_edited, advice=advice)
    if warning is not None:
        warn_once(warning, topic=warning)


def warn_if_policy_is_ignored(hyperparameter_policy: str) -> None:
    """Warn if the user has chosen a policy, although the framework loads its own checkpoint."""
    if hyperparameter_policy != "error":
        warn_once(
            f"{hyperparameter_policy=} applies only to a saved State. From its own checkpoint, the framework restores"
            " the optimizer and the scheduler as it does without raylaunch",
            topic="hyperparameters",
        )


class _Problem(NamedTuple):
    text: str
    is_outage: bool


def try_checkpoint(
    write: Callable[[], None], *, discard: Callable[[], None], url: str, peers: PeerGroup, is_final: bool = False
) -> bool:
    """Let a fallback write a checkpoint to `url`, and return whether all ranks have succeeded. Otherwise, warn.

    All ranks must call this function. `discard` deletes the files of a failed attempt. Like State, the function repeats
    the checkpoint during an outage if it `is_final`, or if the ranks have been asked to exit.

    Raises:
        CheckpointError: This rank has failed, and has left the other ranks in a collective of the framework.
    """
    client = Client()
    deadline = time.monotonic() + client.save_seconds
    while problems := _attempt_checkpoint(write, url=url, peers=peers):
        discard()
        failure = f"the checkpoint {without_password(url)} has failed: {problems[0].text}"
        may_wait = (is_final or client.is_asked_to_exit()) and time.monotonic() < deadline
        if not (any(problem.is_outage for problem in problems) and peers.is_true_on_any_rank(may_wait)):
            warn_once(
                f"{failure}. A restart or a new run would repeat all steps since the last complete checkpoint",
                topic=f"failed {without_password(url)}",
            )
            return False
        text = f"{failure}. It is tried again for up to {client.save_seconds:g} s"
        warn_once(text, topic=f"outage {without_password(url)}")
        with CostMeter().writing():
            wait_until(lambda: False, REPEAT_SECONDS)
    return True


def _attempt_checkpoint(write: Callable[[], None], *, url: str, peers: PeerGroup) -> list[_Problem]:
    """Write a checkpoint once, and return the problems of all ranks."""
    with CostMeter().writing():
        problem = _find_problem(write, url=url)
    try:
        peers.exchange_step(0, timeout=PEER_TIMEOUT if problem else GROUP_TIMEOUT)
    except TimeoutError:
        raise CheckpointError(
            f"the ranks can't continue, because only some of them have finished writing {without_password(url)}"
            f" ({problem.text if problem else 'another rank hangs'}). Check the storage, or pass"
            " save_interval_seconds=None"
        ) from None

    if not peers.is_true_on_any_rank(problem is not None) and get_context().local_rank == 0:
        problem = _find_problem(lambda: require_room_for_program(url), url=url)
    return [problem for problem in peers.gather(problem) if problem is not None]


def _find_problem(action: Callable[[], None], *, url: str) -> _Problem | None:
    from torch.distributed.checkpoint import CheckpointException  # DCP takes a second to import.

    try:
        action()
    except (Exception, CheckpointException) as error:  # DCP's exception derives from `BaseException`.
        text = f"on rank {get_context().rank}, {describe_error(error, url)}"
        return _Problem(text, is_outage=isinstance(error, Exception) and is_outage(error))
    return None


def missing_attributes(owner: object, *names: str) -> list[str]:
    """Return the names of the attributes that an object lacks. A name may have dots, as in "fit_loop.done"."""
    missing = []
    for name in names:
        try:
            operator.attrgetter(name)(owner)
        except AttributeError:
            missing.append(name)
    return missing


def refuse_mistake(name: str, text: str, *, ignored: Collection[str]) -> None:
    """Raise `StateError` unless the program accepts the mistake. A restart only warns, so that its run isn't lost."""
    if name in ignored:
        return
    if not is_restart():
        raise StateError(f'{text}. To accept this behavior, pass ignore_warnings=["{name}"] to Snapshots or train')
    warn_once(text, topic=name)


def warn_once(text: str, *, topic: str) -> None:
    """Print rank 0's warning on the run's console, once per topic. Outside a run, log the warning instead."""
    Messages(rank=get_context().rank, client=Client()).warn_once_per_run(text, topic=topic)


def _divisors(number: int) -> list[int]:
    return [divisor for divisor in range(1, number + 1) if number % divisor == 0]


def _describe_step(batches_per_step: int, option: str) -> str:
    return f"a step has {batches_per_step} batches (the first world size times {option})"


def _world_sizes_option(sizes: Sequence[int]) -> str:
    """Return the argument and the command-line flag that restrict a run to the given world sizes."""
    listed_sizes = tuple(sizes[-_MAX_LISTED_SIZES:])
    return f"world_sizes={listed_sizes} or --world-sizes {','.join(map(str, listed_sizes))}"
