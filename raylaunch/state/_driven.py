"""An internal subclass of `State` for frameworks, such as Lightning, that decide themselves when training ends."""

from __future__ import annotations

import functools
from collections.abc import Callable, Collection, Iterator, Mapping
from typing import Any, NoReturn

from raylaunch._client import Client
from raylaunch._context import get_context
from raylaunch.state._checks.experiment.table import Table
from raylaunch.state._loop.guards import FRAMEWORK_GUARDS
from raylaunch.state._run.messages import Messages
from raylaunch.state._run.peers import PeerGroup
from raylaunch.state._saving.contents import StateContents
from raylaunch.state._saving.pacing import SAVE_INTERVAL_SECONDS, SaveInterval
from raylaunch.state._state import State


class _FailedComputation:
    """Raises the error of `compute_state_dict` when a save pickles this object."""

    def __init__(self, error: Exception) -> None:
        self._error = error

    def __reduce__(self) -> NoReturn:
        raise self._error


def compute_state_dict(compute: Callable[[], dict[str, Any]]) -> dict[str, Any]:
    """Return the state dict of an integration's own entry. An error is postponed until a save, which then warns.

    State also reads its entries while it is being set up, where an error would end the training.
    """
    try:
        return compute()
    except Exception as error:  # The program's hooks and a pickler may raise anything.
        return {"error": _FailedComputation(error)}


class DrivenState(State):
    """A `State` that is driven by the hooks of a framework.

    The program hasn't asked for the saves. So a checkpoint that can't be written, a NaN or an infinity, and a value
    that can't be captured cause only a warning.

    Args:
        entries: See `State`.
        restored_properties: The names of the properties that the integration restores itself, such as "requires_grad".
            State doesn't warn when they change.
        program_settings: The result of `read_settings` for the newly constructed objects. The framework's checkpoint or
            the user's hooks may have changed these objects since then, which mustn't count as an edit of the program.
        model_rows: The result of `describe_model`. By default, State describes the entries itself.
        before_capture: A function that all ranks call before the entries are read for a save. Unlike a `state_dict`
            method, this function may run collectives, on the group that it receives.
        save_interval_seconds: See `State`. "auto" selects the default of `State`.
        options: The other arguments of `State`.
    """

    _is_driven = True
    _guards = FRAMEWORK_GUARDS

    def __init__(
        self,
        entries: Mapping[str, Any],
        *,
        restored_properties: Collection[str],
        program_settings: Mapping[str, Any],
        model_rows: Table | None = None,
        before_capture: Callable[[PeerGroup], None] | None = None,
        save_interval_seconds: SaveInterval = "auto",
        **options: Any,
    ) -> None:
        self._create_contents = functools.partial(
            StateContents, is_driven=True, program_settings=program_settings, model_rows=model_rows
        )
        interval = SAVE_INTERVAL_SECONDS if save_interval_seconds == "auto" else save_interval_seconds
        super().__init__(entries, save_interval_seconds=interval, **options)
        self._contents.parameter_changes.restored_properties = restored_properties
        self._contents.before_capture = [] if before_capture is None else [before_capture]
        self._loop.checks.unused_state.cancel()  # The program has no loop to change.

    @classmethod
    def discard_checkpoints(cls, path: str | None) -> None:
        """Delete the checkpoints of a training run that the user has abandoned. All ranks must call this method."""
        context = get_context()
        messages = Messages(rank=context.rank, client=Client())
        store = cls._open_checkpoint_store(path, context, messages, keep=1)
        if store is not None:
            store.discard_all()
            store.peers.close()

    @property
    def has_new_hyperparameters(self) -> bool:
        """Whether `hyperparameter_policy="program"` has changed the loaded optimizers or schedulers."""
        return self._contents.hyperparameters.has_applied_program

    def steps_until_closed(self, *, expected_total: int | None) -> Iterator[int]:
        """Yield step numbers, like `steps`, until `close` is called.

        Unlike `steps`, this method continues a saved loop that was marked as complete. `expected_total` is used only to
        report progress.
        """
        return self._loop.start_open_ended(expected_total)

    def save_before_update(self) -> None:
        """Write a checkpoint in a step that the framework has abandoned before the optimizer's update."""
        self._loop.save_points.request("requested")
        self._loop.save_points.save_outside_loop(must_succeed=True)

    def expect_continuation(self) -> None:
        """Let the checkpoint of `close` expire. A chain of stopped jobs would otherwise keep one for each job."""
        self._loop.save_points.expect_continuation()

    def free_snapshots(self) -> None:
        """Free the snapshots of a training run that the framework has stopped, if its last step has a checkpoint."""
        self._loop.save_points.free_snapshots()

    def abort(self) -> None:
        """Release the State's resources without saving."""
        self._loop.ending.abort()
