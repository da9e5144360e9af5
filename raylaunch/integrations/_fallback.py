"""The part of the fallback that both integrations share: when to save, and what to do if a checkpoint fails.

Each framework's own _fallback.py writes and finds the checkpoints, and calls a `FallbackSaver` between steps.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterable
from typing import Any, NamedTuple

from raylaunch._client import Client, CostMeter, wait_until
from raylaunch._context import get_context
from raylaunch._deadlines import Deadline
from raylaunch._internal.failures.errors import CheckpointError, PlannedExit
from raylaunch.integrations._common import refuse_mistake, warn_once
from raylaunch.state._framework import (
    GROUP_TIMEOUT,
    PEER_TIMEOUT,
    REPEAT_SECONDS,
    FallbackTimer,
    PeerGroup,
    SaveInterval,
    Schedule,
    Table,
    are_new_defaults,
    check_changes,
    describe_error,
    find_changes,
    find_other_settings,
    is_outage,
    mark_as_used,
    pack,
    refuses,
    require_room_for_program,
    unpack,
    update_rows,
    without_password,
)

#: The key of the settings in the framework's checkpoints.
SETTINGS_KEY = "raylaunch settings"
#: The item of the settings that has the packed rows of the model.
_MODEL_KEY = "model settings"


def check_fallback_settings(*, saved: dict[str, Any], program: dict[str, Any], policy: str, requested: Any) -> None:
    """Raise `StateError` if a fallback would resume another experiment, although no checkpoint was `requested`."""
    changes = find_changes(saved=saved, program=program)
    changes.pop("world_size", None)
    is_edited = refuses("rates") and not requested and not are_new_defaults(changes, saved=saved, program=program)
    advice = 'choose another directory, because the fallback can\'t apply hyperparameter_policy="program"'
    warning = check_changes(changes, policy=policy, is_edited=is_edited, advice=advice)
    if warning is not None:
        warn_once(warning, topic=warning)


def check_fallback_model(
    model: Any, rows: Table, *, saved: dict[str, Any], requested: Any, ignored: Collection[str]
) -> dict[str, str]:
    """Compare the result of `describe_model` with the `saved` settings, and return the item that updates them."""
    saved_rows = unpack(saved.get(_MODEL_KEY, ""))
    problem = find_other_settings(rows, saved=saved_rows)
    if problem is not None and refuses("settings", ignored=ignored):
        if not requested:  # The user may continue a checkpoint with any settings, as without raylaunch.
            refuse_mistake("settings", f"{problem}. Give each experiment its own directory", ignored=ignored)
        warn_once(f"{problem}. The requested checkpoint continues with the new settings", topic="settings")
    mark_as_used(model)
    return {_MODEL_KEY: pack(update_rows(saved_rows, rows))}


def refuse_outside_parameters(model: Any, optimizers: Iterable[Any], *, ignored: Collection[str]) -> None:
    """Refuse a trained parameter that the model's checkpoint omits. Don't pass an optimizer of shards or copies."""
    groups = [group for optimizer in optimizers for group in optimizer.param_groups]
    trained = {parameter for group in groups for parameter in group["params"] if parameter.requires_grad}
    if outside := trained - set(model.parameters()):
        refuse_mistake(
            "optimizer",
            f"the optimizer trains a parameter of shape {min(list(parameter.shape) for parameter in outside)} that"
            " isn't part of the model, so a resume would return it to its initial value. Make it, or its module, an"
            " attribute of the model. This is harmless if the program saves and restores that parameter itself",
            ignored=ignored,
        )


class _Problem(NamedTuple):
    text: str
    is_outage: bool


class FallbackSaver:
    """Decides when a fallback saves, and lets the ranks agree on the outcome. All ranks call each method together.

    Args:
        save_interval_seconds: The integration's argument of that name.
        write: Writes the framework's checkpoint to a URL.
        discard: Deletes the files of a failed attempt.
        commit: Records a checkpoint that all ranks have written, and deletes the checkpoints that it makes obsolete.

    Attributes:
        saves_at_once: Whether the next checkpoint is due without waiting for the interval.
    """

    def __init__(
        self,
        save_interval_seconds: SaveInterval,
        *,
        write: Callable[[str], None],
        discard: Callable[[str], None],
        commit: Callable[[str], None],
    ) -> None:
        self.saves_at_once = False
        self._timer = FallbackTimer(save_interval_seconds)
        self._write = write
        self._discard = discard
        self._commit = commit

    def open(self) -> None:
        """Connect the ranks, and begin the first interval."""
        self._timer.begin_interval()
        self.peers = PeerGroup()  # A poll on the training's process group would wait for the GPU in every step.
        self._schedule = Schedule(self.peers)

    def close(self) -> None:
        self._schedule.finish_poll()
        self.peers.close()

    def begin_interval(self) -> None:
        """Count the time to the next checkpoint from now. Call this when the framework has saved by itself."""
        self.saves_at_once = False
        self._timer.begin_interval()

    def between_steps(
        self, step: int, total: int | None, *, save: Callable[[], None], agree: Callable[[bool], bool] = bool
    ) -> None:
        """Call `save` if a checkpoint is due, and report the step.

        If the poll doesn't reach all ranks, `agree` must turn this rank's result into a result that all ranks share.

        Raises:
            PlannedExit: The rank must exit for a planned change or a stop, and has called `save`.
        """
        if agree(self._schedule.finish_poll().checkpoint_is_due):
            save()
        self._schedule.checkpoint_at = 0.0 if self.saves_at_once else self._timer.due_at()
        self._schedule.start_poll(step)
        if not self._schedule.between_steps(step, total, save=save):
            raise PlannedExit

    def save(self, url: str, *, is_final: bool = False) -> None:
        """Write a checkpoint to `url`, and commit it if all ranks have succeeded. Otherwise, warn.

        Like State, the method repeats the checkpoint during an outage if it `is_final`, or if the ranks have been asked
        to exit.

        Raises:
            CheckpointError: This rank has failed, and has left the other ranks in a collective of the framework.
        """
        with self._timer.saving():
            if self._try_checkpoint(url, is_final=is_final):
                self._commit(url)
        self.begin_interval()

    def _try_checkpoint(self, url: str, *, is_final: bool) -> bool:
        client = Client()
        deadline = Deadline(client.save_seconds)
        while problems := self._attempt_checkpoint(url):
            self._discard(url)
            failure = f"the checkpoint {without_password(url)} has failed: {problems[0].text}"
            may_wait = (is_final or client.is_asked_to_exit()) and not deadline.has_passed
            if not (any(problem.is_outage for problem in problems) and self.peers.is_true_on_any_rank(may_wait)):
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

    def _attempt_checkpoint(self, url: str) -> list[_Problem]:
        """Write a checkpoint once, and return the problems of all ranks."""
        with CostMeter().writing():
            problem = _find_problem(self._write, url)
        try:
            self.peers.exchange_step(0, timeout=PEER_TIMEOUT if problem else GROUP_TIMEOUT)
        except TimeoutError:
            raise CheckpointError(
                f"the ranks can't continue, because only some of them have finished writing {without_password(url)}"
                f" ({problem.text if problem else 'another rank hangs'}). Check the storage, or pass"
                " save_interval_seconds=None"
            ) from None

        if not self.peers.is_true_on_any_rank(problem is not None) and get_context().local_rank == 0:
            problem = _find_problem(require_room_for_program, url)
        return [problem for problem in self.peers.gather(problem) if problem is not None]


def _find_problem(action: Callable[[str], object], url: str) -> _Problem | None:
    from torch.distributed.checkpoint import CheckpointException  # DCP takes a second to import.

    try:
        action(url)
    except (Exception, CheckpointException) as error:  # DCP's exception derives from `BaseException`.
        text = f"on rank {get_context().rank}, {describe_error(error, url)}"
        return _Problem(text, is_outage=isinstance(error, Exception) and is_outage(error))
    return None
