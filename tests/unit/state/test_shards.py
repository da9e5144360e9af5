"""The loader of a shard, as rank 0 sees it. A list of ids takes the place of Ray Data."""

from __future__ import annotations

import math
import threading
from types import SimpleNamespace

import pytest
import torch

import raylaunch
from raylaunch import StateError
from raylaunch.state._format import DataOrder
from raylaunch.state._run.messages import Messages
from raylaunch.state._run.peers import PeerGroup

pytestmark = pytest.mark.frameworks


class ListShard:
    """A `ResumableShard` of these ids, which are divided evenly among the ranks."""

    name = "train"
    id_column = "id"

    def __init__(self, ids, *, world_size=1):
        self._ids = list(ids)
        self._world_size = world_size
        self._omitted_ids = set()
        self.iterator = self

    def iter_torch_batches(self, *, batch_size, drop_last=False):
        ids = torch.tensor([number for number in self._ids if number not in self._omitted_ids])
        own_ids = ids[: len(ids) // self._world_size]
        return ({"id": part} for part in own_ids.split(batch_size) if len(part) == batch_size or not drop_last)

    def id_problem(self):
        return ""

    def omit(self, ids):
        from pyroaring import BitMap64

        self._omitted_ids = set(BitMap64.deserialize(ids))
        return "key"

    def remainder(self, key):
        return self

    def omitted_count(self, key):
        return sum(number in self._omitted_ids for number in self._ids)


def new_source(shard, *, global_batch_size=10, batches_per_step=1, peers=None, ignored=(), **options):
    from raylaunch.state._data.shards import ShardSource

    order = DataOrder(length=0, global_batch_size=global_batch_size, shuffle=False, seed=0, id_column="id")
    messages = Messages(rank=0, client=None, ignored=ignored)
    return ShardSource(
        shard,
        order=order,
        batches_per_step=batches_per_step,
        options=options,
        peers=peers or PeerGroup(is_alone=True),
        messages=messages,
    )


@pytest.mark.parametrize("drop_last", [False, True])
@pytest.mark.parametrize("world_size", range(1, 9))
def test_an_epoch_has_no_more_steps_than_the_guide_says(world_size, drop_last):
    peers = SimpleNamespace(rank=0, size=world_size)
    for batch_size in range(world_size, 34):
        for row_count in (320, 331):
            shard = ListShard(range(row_count), world_size=world_size)
            source = new_source(shard, global_batch_size=batch_size, peers=peers, drop_last=drop_last)
            batches = [source.take_batch() for _ in source.batch_indices(0)]
            promised_steps = row_count // batch_size if drop_last else math.ceil(row_count / batch_size)
            assert len(batches) <= promised_steps
            assert len(batches[0]["id"]) * world_size < batch_size + world_size


def test_a_new_run_refuses_another_global_batch_size(tmp_path, monkeypatch):
    monkeypatch.setattr("raylaunch.state._state.ResumableShard", lambda shard, **_: shard)
    monkeypatch.setattr("raylaunch.state._state.check_shard_arguments", lambda *_, **__: None)

    def batch_sizes(size, *, epochs, **options):
        with raylaunch.State({}, path=tmp_path, **options) as state:
            loader = state.loader(ListShard(range(30)), size, id_column="id")
            return [len(batch["id"]) for _ in state.epochs(epochs) for _, batch in loader]

    assert batch_sizes(10, epochs=1) == [10, 10, 10]
    with pytest.raises(StateError, match="global_batch_size is 15 in the program, but was 10"):
        batch_sizes(15, epochs=2)
    assert batch_sizes(15, epochs=2, ignore_warnings=["data"]) == [15, 15]


def test_a_resume_after_the_last_batch_adds_no_step_for_the_dropped_rows():
    """Three ranks train 246 of 248 rows, in the 21 steps of the guide's formula. One rank then continues."""
    from pyroaring import BitMap64

    peers = SimpleNamespace(rank=0, size=3)
    source = new_source(ListShard(range(248), world_size=3), global_batch_size=12, peers=peers)
    assert len([source.take_batch() for _ in source.batch_indices(0)]) == 21
    position = source.finish_step()
    position.trained_rows.ids = BitMap64(range(246)).serialize()

    resumed_source = new_source(ListShard(range(248)), global_batch_size=12)
    resumed_source.restore(position)
    assert [resumed_source.take_batch() for _ in resumed_source.batch_indices(0)] == []
    assert len([resumed_source.take_batch() for _ in resumed_source.batch_indices(1)]) == 21


@pytest.mark.parametrize("is_endless", [False, True])
def test_a_resume_with_another_accumulation_continues_the_steps_and_the_rows(is_endless):
    source = new_source(ListShard(range(60)), global_batch_size=12, batches_per_step=2)
    batches = [source.take_endless_batch() for _ in range(4)]
    position = source.finish_step()
    source.store_ids()

    resumed_source = new_source(ListShard(range(60)), global_batch_size=12, batches_per_step=3)
    resumed_source.restore(position)
    if is_endless:
        batches += [resumed_source.take_endless_batch() for _ in range(9)]
    else:
        remainder = {index: resumed_source.take_batch() for index in resumed_source.batch_indices(0)}
        assert list(remainder) == list(range(6, 15))
        batches += remainder.values()
    assert [len(batch["id"]) for batch in batches] == [6] * 4 + [4] * 9
    assert torch.cat([batch["id"] for batch in batches]).tolist() == list(range(60))


@pytest.mark.parametrize("batches_in_a_step", [1, 2, 4])
@pytest.mark.parametrize("updates", [False, True])
def test_a_part_of_a_global_batch_is_refused_with_an_update_and_dropped_without(
    monkeypatch, batches_in_a_step, updates
):
    """An epoch has five batches, so some steps continue in the next epoch."""
    monkeypatch.setattr("raylaunch.state._state.ResumableShard", lambda shard, **_: shard)
    monkeypatch.setattr("raylaunch.state._state.check_shard_arguments", lambda *_, **__: None)
    weight = torch.nn.Parameter(torch.zeros(()))
    weight.grad = torch.ones(())
    optimizer = torch.optim.SGD([weight])

    def first_ids():
        with raylaunch.State({"weight": weight, "optimizer": optimizer}) as state:
            batches = state.loader(ListShard(range(30)), 12, micro_batch_size=6, id_column="id").endless()
            for _ in state.steps(4):
                yield [next(batches)["id"][0].item() for _ in range(batches_in_a_step)][0]  # noqa: RUF015
                if updates:
                    optimizer.step()

    if updates and batches_in_a_step == 1:
        with pytest.raises(StateError, match="batches_per_step"):
            list(first_ids())
    else:
        assert list(first_ids()) == ([0, 24, 18, 12] if batches_in_a_step == 4 else [0, 12, 24, 6])


class OvertakingShard(ListShard):
    """A shard whose short batch is collated sooner than two full batches, as with `prefetch_batches=3`."""

    def iter_torch_batches(self, **options):
        batches = list(super().iter_torch_batches(**options))
        batches.insert(-2, batches.pop())
        return iter(batches)


@pytest.mark.parametrize("saved_step", range(1, 7))
def test_a_resume_loses_no_row_if_the_short_batch_overtakes_others(saved_step):
    source = new_source(OvertakingShard(range(53)))
    batches = [source.take_endless_batch() for _ in range(saved_step)]
    position = source.finish_step()
    source.store_ids()

    resumed_source = new_source(OvertakingShard(range(53)))
    resumed_source.restore(position)
    batches += [resumed_source.take_batch() for _ in resumed_source.batch_indices(0)]
    assert sorted(torch.cat([batch["id"] for batch in batches]).tolist()) == list(range(53))


def resume_with(ids, **options):
    """Train the ids below 50 of 100, and return a source that continues this epoch with other ids."""
    source = new_source(ListShard(range(100)))
    for _ in range(5):
        source.take_endless_batch()
    position = source.finish_step()
    source.store_ids()

    resumed_source = new_source(ListShard(ids), **options)
    resumed_source.restore(position)
    return resumed_source


def finish_epoch(source):
    for _ in source.batch_indices(0):
        source.take_batch()
    source.close()


def reports_of_missing_rows(caplog):
    return [text for text in caplog.messages if "missing_rows" in text]


@pytest.mark.parametrize("changed_count", [50, 17, 1])
def test_a_resume_says_how_many_trained_rows_it_has_not_found(changed_count, caplog):
    finish_epoch(resume_with(number + 1000 if number < changed_count else number for number in range(100)))
    (report,) = reports_of_missing_rows(caplog)
    assert "'train'" in report
    assert f" {changed_count} " in report


@pytest.mark.parametrize("ids", [range(100), range(99, -1, -1), range(70), range(200)], ids=str)
def test_nothing_is_reported_if_all_trained_rows_are_found(ids, caplog):
    finish_epoch(resume_with(ids))
    assert not reports_of_missing_rows(caplog)


def test_a_dataset_that_chooses_its_rows_at_random_can_silence_the_report(caplog):
    finish_epoch(resume_with(range(0, 100, 2), ignored=["missing_rows"]))
    assert not reports_of_missing_rows(caplog)


@pytest.mark.parametrize(("ids", "report_count"), [(range(1000, 1100), 1), (range(49, 100), 0)], ids=str)
def test_an_unfinished_epoch_is_reported_only_if_no_trained_row_was_found(ids, report_count, caplog):
    """The other trained rows might have come later."""
    source = resume_with(ids)
    source.take_endless_batch()
    source.close()
    assert len(reports_of_missing_rows(caplog)) == report_count


def test_only_newly_discarded_rows_are_progress(monkeypatch, caplog):
    from raylaunch.state._data import discarding

    counts = iter([0, 20, 20, 20, 30, 30])
    has_polled = threading.Event()
    progress_calls = []

    def omitted_count(key):
        count = next(counts, None)
        if count is None:
            has_polled.set()
        return 30 if count is None else count

    def batches():
        assert has_polled.wait(timeout=60)
        yield "batch"

    monkeypatch.setattr(discarding, "POLL_SECONDS", 0.001)
    monkeypatch.setattr(discarding, "FIRST_MESSAGE_SECONDS", 0.0)
    monkeypatch.setattr(raylaunch.Context, "progress", lambda context: progress_calls.append(context))
    shard = SimpleNamespace(name="train", omitted_count=omitted_count)
    follower = discarding.Discarding(shard, key="key", trained_count=50, messages=Messages(rank=0, client=None))
    assert next(follower.follow(batches())) == "batch"
    assert len(progress_calls) == 2
    (message,) = caplog.messages
    assert " 20 " in message


def test_the_weights_of_a_shard_follow_its_rows(monkeypatch):
    monkeypatch.setattr("raylaunch.state._state.ResumableShard", lambda shard, **_: shard)
    monkeypatch.setattr("raylaunch.state._state.check_shard_arguments", lambda *_, **__: None)
    with raylaunch.State({}) as state:
        steps = state.loader(ListShard(range(13)), 8, micro_batch_size=4, id_column="id").steps()
        weights = [[weight for _, weight in batches] for _ in state.epochs(1) for _, batches in steps]
    assert weights == [[0.5, 0.5], [0.8, 0.2]]
