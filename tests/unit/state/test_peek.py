"""`State.peek` shows the newest saved state, and `first_step` lets a State begin after the program's own checkpoint."""

from __future__ import annotations

import enum

import pytest
import torch
import torch.distributed as dist

from raylaunch import State, StateError


def count(path, total: int, *, stop_at: int | None = None, **options) -> list[int]:
    """Count steps in a State, and return the steps that were made. At `stop_at`, the program fails."""

    class Stage(enum.Enum):  # No other process can find this class by its name.
        FIRST = 1

    entries = {"weight": torch.zeros(2), "config": {"width": 7, "stage": Stage.FIRST}, "sum": 0}
    made = []
    with State(entries, path=path, overhead="every_step", **options) as state:
        for step in state.steps(total):
            if step == stop_at:
                state._loop._saver.wait_briefly()
                state._loop.ending.abort()
                return made
            state["sum"] += step
            made.append(step)
    return made


def test_peek_shows_the_step_and_the_plain_values(tmp_path):
    assert State.peek(tmp_path) is None
    count(tmp_path, 4)
    saved = State.peek(tmp_path)
    assert (saved.step, saved.world_size, saved.is_training_finished, saved.in_memory) == (4, 1, True, False)
    assert saved.values == {"config.width": 7, "sum": 6}


def test_peek_passes_over_a_damaged_checkpoint(tmp_path):
    count(tmp_path, 2)
    count(tmp_path, 4)
    (max(tmp_path.glob("step-*")) / ".metadata").write_bytes(b"damaged")
    assert State.peek(tmp_path).step == 2


def test_peek_refuses_an_invalid_path():
    with pytest.raises(StateError, match="path"):
        State.peek(7)


def test_the_first_step_counts_only_if_nothing_newer_is_saved(tmp_path):
    assert count(tmp_path, 5, first_step=3) == [3, 4]
    assert count(tmp_path, 7, first_step=3) == [5, 6]
    assert count(tmp_path, 11, first_step=9) == [9, 10]
    assert State.peek(tmp_path).values["sum"] == 19


def test_a_first_step_is_refused_in_a_loop_over_epochs():
    with State({}, first_step=3) as state:
        state.loader(range(8), global_batch_size=2)
        with pytest.raises(StateError, match="first_step"):
            state.epochs(2)


def peek_and_count(path):
    saved = State.peek(path)
    dist.barrier()
    return saved, count(path, 6)


@pytest.mark.parametrize("has_path", [True, False])
def test_peek_finds_a_snapshot_after_the_loss_of_a_node(cluster, tmp_path, has_path):
    path = tmp_path / "run" if has_path else None
    assert cluster.run("ab", count, path, 6, stop_at=3) == [[0, 1, 2]] * 2
    cluster.lose("a")
    for saved, made in cluster.run("bcc", peek_and_count, path):
        assert (saved.step, saved.world_size, saved.is_training_finished, saved.in_memory) == (3, 2, False, True)
        assert saved.values["sum"] == 3
        assert made == [3, 4, 5]
    assert len([message for message in cluster.messages if "continuing" in message]) == 1
