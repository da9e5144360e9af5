"""What must hold of raylaunch.distutils at every world size, under every launcher: a table of checks.

Every rank calls `run_checks` with the rank and the world size from its launcher, so all ranks make the same calls in
the same order. The first check that fails on a rank ends the table there: the later ones would wait for that rank.
"""

from __future__ import annotations

import pickle
import re
import threading
import warnings
from collections.abc import Callable
from dataclasses import dataclass
from datetime import timedelta
from types import SimpleNamespace

import numpy as np
import torch
import torch.distributed as dist

from raylaunch import distutils
from raylaunch._internal.failures.errors import ConfigError

FLOATS = (torch.float16, torch.bfloat16, torch.float32, torch.float64)
INTEGERS = (torch.int8, torch.uint8, torch.int16, torch.uint16, torch.int32, torch.uint32, torch.int64)
COMPLEX = (torch.complex64, torch.complex128)
DTYPES = (*FLOATS, *INTEGERS, *COMPLEX, torch.bool)
SHAPES = ((), (0,), (1,), (0, 3), (2, 3))


@dataclass(frozen=True)
class Me:
    """One rank, as its launcher started it."""

    rank: int
    size: int

    @property
    def total(self) -> int:
        """Return the sum of rank + 1 over all ranks."""
        return self.size * (self.size + 1) // 2


def same(one: torch.Tensor, other: object) -> bool:
    """Return whether they are equal in dtype, shape and values."""
    return isinstance(other, torch.Tensor) and one.dtype == other.dtype and torch.equal(one, other)


def raised(kind: type[BaseException], call: Callable[[], object]) -> str:
    try:
        result = call()
    except kind as error:
        return str(error)
    raise AssertionError(f"no {kind.__name__}, but {result!r}")


# -- who takes part --------------------------------------------------------------------------------------------------


def rank_and_size(me: Me) -> None:
    assert distutils.initialized() == dist.is_initialized()
    assert (distutils.get_rank(), distutils.get_world_size()) == (me.rank, me.size)
    assert distutils.is_master() == (me.rank == 0)


def synchronize_waits_for_all(me: Me) -> None:
    seen = distutils.all_gather(me.rank)
    assert distutils.synchronize() is None
    assert len(seen) == me.size


def device_is_known(me: Me) -> None:
    assert distutils.get_device_for_local_rank() == "cpu"


def setup_takes_the_group_that_is_there(me: Me) -> None:
    if not distutils.initialized():
        return
    before = dist.distributed_c10d._get_default_group()
    wanted = SimpleNamespace(submit=False, world_size=me.size, cpu=True, distributed_backend="gloo")
    distutils.setup(wanted)
    assert dist.distributed_c10d._get_default_group() is before
    wanted.world_size = me.size + 1
    assert f"group of {me.size}" in raised(ConfigError, lambda: distutils.setup(wanted))
    wanted.world_size, wanted.distributed_backend = None, "mpi"
    assert "backend 'gloo'" in raised(ConfigError, lambda: distutils.setup(wanted))


# -- all_reduce ------------------------------------------------------------------------------------------------------


def sums_are_in_place_for_every_dtype(me: Me) -> None:
    for dtype in (*FLOATS, *INTEGERS, *COMPLEX):
        data = torch.tensor([me.rank + 1, 2]).to(dtype)
        assert distutils.all_reduce(data) is data, dtype
        assert same(data, torch.tensor([me.total, 2 * me.size]).to(dtype)), (dtype, data)


def bools_are_added_up_to_any(me: Me) -> None:
    data = torch.tensor([True, me.rank == me.size - 1, False])
    assert distutils.all_reduce(data) is data
    assert data.view(torch.uint8).tolist() == [1, 1, 0]  # and not the number of ranks
    assert distutils.all_reduce(me.rank == 0) is True
    share = distutils.all_reduce(torch.tensor([me.rank == 0]), average=True)
    assert same(share, torch.tensor([1 / me.size]))


def averages_of_floats_are_in_place(me: Me) -> None:
    for dtype in (*FLOATS, *COMPLEX):
        data = torch.tensor([me.rank, 3]).to(dtype)
        assert distutils.all_reduce(data, average=True) is data, dtype
        assert same(data, torch.tensor([(me.size - 1) / 2, 3]).to(dtype)), (dtype, data)


def averages_of_integers_are_floats_at_every_size(me: Me) -> None:
    for dtype in INTEGERS:
        data = torch.tensor([me.rank, 100]).to(dtype)  # 4 times 100 is more than an int8 holds
        result = distutils.all_reduce(data, average=True)
        assert same(result, torch.tensor([(me.size - 1) / 2, 100.0])), (dtype, result)
        assert same(data, torch.tensor([me.rank, 100]).to(dtype)), dtype  # it can't hold the average
    result = distutils.all_reduce(me.rank, average=True)
    assert (type(result), result) == (float, (me.size - 1) / 2)
    assert distutils.all_reduce(2**24 + 1, average=True) == 2**24 + 1  # a float32 would have lost the 1


def numbers_give_numbers(me: Me) -> None:
    for data, total in (
        (me.rank + 1, me.total),
        (0.1, 0.1 * me.size),
        (1j, 1j * me.size),
        (np.float32(2), 2.0 * me.size),
    ):
        result = distutils.all_reduce(data)
        assert (type(result), abs(result - total) < 1e-12) == (type(total), True), (data, result)


def arrays_give_arrays_of_the_same_shape(me: Me) -> None:
    for data in ([1.0], [], [[1, 2], [3, 4]], (2, 5), np.ones((2, 0), np.float32), np.array([3], np.int16), [True]):
        before = np.array(data)
        result = distutils.all_reduce(data)
        assert isinstance(result, np.ndarray), data
        assert result.dtype == before.dtype, data
        assert np.array_equal(result, before * (1 if before.dtype == bool else me.size)), (data, result)
        assert np.array_equal(np.array(data), before), data
        averaged = distutils.all_reduce(data, average=True)
        assert averaged.dtype.kind == "f", data
        assert np.array_equal(averaged, before), data
    for data in (np.arange(3)[::-1], np.arange(3).astype(">i4"), np.asfortranarray([[1, 2], [3, 4]])):
        assert np.array_equal(distutils.all_reduce(data), data * me.size), data
        assert all(np.array_equal(one, data) for one in distutils.all_gather(data)), data


def every_shape_is_summed(me: Me) -> None:
    for shape in SHAPES:
        assert same(distutils.all_reduce(torch.ones(shape)), torch.full(shape, float(me.size))), shape


def what_is_not_contiguous_is_summed_in_place(me: Me) -> None:
    base = torch.arange(6.0).reshape(2, 3)
    view = base.t()
    assert distutils.all_reduce(view) is view
    assert same(base, me.size * torch.arange(6.0).reshape(2, 3))
    base = torch.arange(6.0)
    assert distutils.all_reduce(base[::2], average=True).tolist() == [0, 2, 4]
    distutils.all_reduce(base[::2])
    assert base.tolist() == [0, 1, 2 * me.size, 3, 4 * me.size, 5]  # the others are left alone


def lazy_conjugates_are_resolved_before_sending(me: Me) -> None:
    for lazy in (lambda data: data.conj(), lambda data: data.conj().imag, lambda data: data[1:].conj().imag):
        data = torch.tensor([1j * me.rank, 1 + 1j])
        seen = lazy(torch.tensor([1j * me.rank, 1 + 1j])).clone()
        gathered = distutils.all_gather(lazy(data))
        assert torch.equal(gathered[me.rank], seen)
        view = lazy(data)
        assert distutils.all_reduce(view) is view
        assert torch.equal(view, sum(gathered))
        distutils.broadcast(view, 0)
        assert torch.equal(lazy(data), sum(gathered))


def autograd_does_not_see_it(me: Me) -> None:
    weight = torch.ones(2, requires_grad=True)
    assert distutils.all_reduce(weight, average=True) is weight
    loss = (weight * me.rank).sum()
    loss.backward()
    distutils.all_reduce(loss, average=True)
    assert (loss.item(), weight.grad.tolist()) == (me.size - 1, [me.rank, me.rank])
    assert not any(one.requires_grad for one in distutils.all_gather(weight))
    distutils.broadcast(weight, 0)
    assert weight.requires_grad


def a_device_can_be_given(me: Me) -> None:
    data = torch.ones(2)
    assert distutils.all_reduce(data, device="cpu") is data
    assert distutils.all_reduce([1.0], device=torch.device("cpu")).tolist() == [me.size]
    assert [one.device.type for one in distutils.all_gather(data, device="cpu")] == ["cpu"] * me.size
    objects = ["mine"]
    distutils.broadcast_object_list(objects, 0, device="cpu")


def other_types_are_refused(me: Me) -> None:
    for call in (distutils.all_reduce, distutils.all_gather):
        for data in ("text", None, {}, [None], object()):
            assert "supported types" in raised(TypeError, lambda: call(data)), data  # noqa: B023
        raised(ValueError, lambda: call([[1], [1, 2]]))  # noqa: B023


# -- all_gather and broadcast ----------------------------------------------------------------------------------------


def all_gather_gives_a_list_of_copies(me: Me) -> None:
    for dtype in DTYPES:
        data = torch.tensor([me.rank, 2]).to(dtype)
        result = distutils.all_gather(data)
        assert isinstance(result, list)
        assert len(result) == me.size
        for rank, one in enumerate(result):
            assert same(one, torch.tensor([rank, 2]).to(dtype)), (dtype, result)
        result[me.rank].zero_()
        assert same(data, torch.tensor([me.rank, 2]).to(dtype)), dtype


def every_shape_is_gathered(me: Me) -> None:
    for shape in SHAPES:
        result = distutils.all_gather(torch.full(shape, float(me.rank)))
        for rank, one in enumerate(result):
            assert same(one, torch.full(shape, float(rank))), shape
    base = torch.arange(6.0).reshape(2, 3) + me.rank
    for rank, one in enumerate(distutils.all_gather(base.t())):
        assert same(one, base.t() - me.rank + rank)
    for rank, one in enumerate(distutils.all_gather(base[:, ::2])):
        assert same(one, base[:, ::2] - me.rank + rank)


def numbers_are_gathered_as_arrays(me: Me) -> None:
    for data, dtype in ((me.rank, np.int64), (me.rank / 2, np.float64), ([me.rank] * 3, np.int64), ([], np.float64)):
        result = distutils.all_gather(data)
        assert isinstance(result, list)
        assert [(type(one), one.dtype, one.shape) for one in result] == [(np.ndarray, dtype, np.shape(data))] * me.size
    assert [int(one) for one in distutils.all_gather(me.rank)] == list(range(me.size))


def broadcast_replaces_every_dtype_and_shape(me: Me) -> None:
    for src in range(me.size):
        for dtype in DTYPES:
            data = torch.tensor([me.rank, 1]).to(dtype)
            assert distutils.broadcast(data, src) is None
            assert same(data, torch.tensor([src, 1]).to(dtype)), dtype
        for shape in SHAPES:
            data = torch.full(shape, float(me.rank))
            distutils.broadcast(data, src)
            assert same(data, torch.full(shape, float(src))), shape
        base = torch.arange(6.0).reshape(2, 3) + me.rank
        distutils.broadcast(base.t()[::2], src)
        assert base.tolist() == [[src, 1 + me.rank, 2 + src], [3 + src, 4 + me.rank, 5 + src]]
        single = base.t()[::2][:1, :1]  # contiguous, with a stride
        distutils.broadcast(single, me.size - 1 - src)
        assert base[0, 0] == src


def async_op_gives_a_handle(me: Me) -> None:
    for dtype in (torch.float32, torch.int16, torch.bool):
        data = torch.tensor([me.rank, 1]).to(dtype)
        handle = distutils.broadcast(data, me.size - 1, async_op=True)
        assert isinstance(handle, dist.Work)
        assert handle.wait()
        assert handle.is_completed()
        handle.get_future().wait()
        assert same(data, torch.tensor([me.size - 1, 1]).to(dtype))
    apart = torch.ones(4)[::2]
    assert "contiguous" in raised(ValueError, lambda: distutils.broadcast(apart, 0, async_op=True))


# -- objects ---------------------------------------------------------------------------------------------------------


class Own:
    """Neither a tensor nor of the standard library."""

    def __init__(self, rank: int) -> None:
        self.rank = rank


def objects_are_broadcast(me: Me) -> None:
    for src in range(me.size):
        mine = [Own(me.rank), {"rank": me.rank, "tensor": torch.ones(me.rank + 1)}, None]
        objects = list(mine)
        assert distutils.broadcast_object_list(objects, src) is None
        assert (objects[0].rank, objects[1]["rank"], len(objects[1]["tensor"]), objects[2]) == (src, src, src + 1, None)
        assert (objects[0] is mine[0]) == (me.rank == src)
    empty: list[object] = []
    distutils.broadcast_object_list(empty, 0)
    assert not empty
    longer = [me.rank] * (me.rank + 1)
    distutils.broadcast_object_list(longer, me.size - 1)
    assert longer == [me.size - 1] * me.size


def objects_are_gathered(me: Me) -> None:
    mine = [Own(me.rank), "text", {"a": [1]}, None][me.rank]  # of another type on each rank
    gathered = distutils.gather_objects(mine)
    if me.rank:
        assert gathered is None
    else:
        assert [type(one) for one in gathered] == [Own, str, dict, type(None)][: me.size]
    gathered = distutils.all_gather_objects(mine)
    assert [type(one) for one in gathered] == [Own, str, dict, type(None)][: me.size]
    assert gathered[0].rank == 0
    large = distutils.all_gather_objects(bytes(100_000 * me.rank))
    assert [len(one) for one in large] == [100_000 * rank for rank in range(me.size)]


class Hostile:
    def __reduce__(self) -> str:
        raise ZeroDivisionError("while pickling")


def objects_that_do_not_pickle_fail_on_all_ranks(me: Me) -> None:
    last = me.size - 1
    for bad, why in ((threading.Lock(), "TypeError"), (lambda: None, "lambda"), (Hostile(), "while pickling")):
        mine = bad if me.rank == last else "fine"
        if me.size == 1:  # nothing has to be sent
            assert distutils.gather_objects(mine) == distutils.all_gather_objects(mine) == [mine]
            distutils.broadcast_object_list([mine], 0)
            continue
        for told in (
            raised(pickle.PicklingError, lambda: distutils.all_gather_objects(mine)),  # noqa: B023
            raised(pickle.PicklingError, lambda: distutils.broadcast_object_list([mine, 1], last)),  # noqa: B023
        ):
            assert re.search(f"rank {last}.*pickled", told)
            assert why in told
        if me.rank in (0, last):
            told = raised(pickle.PicklingError, lambda: distutils.gather_objects(mine))  # noqa: B023
            assert re.search(f"rank {last}.*pickled", told)
        else:
            assert distutils.gather_objects(mine) is None
        objects = [mine]
        raised(pickle.PicklingError, lambda: distutils.broadcast_object_list(objects, last))  # noqa: B023
        assert objects == [mine]
    assert distutils.all_reduce(1) == me.size  # the group still works


# -- groups ----------------------------------------------------------------------------------------------------------


def subgroups_are_sized_by_the_group(me: Me) -> None:
    if not distutils.initialized():
        return
    for ranks in ([me.size - 1], list(range(0, me.size, 2)), list(range(1, me.size, 2)), list(range(me.size))):
        if not ranks:
            continue
        group, other = (
            dist.new_group(ranks, timeout=timedelta(seconds=30)),
            [rank for rank in range(me.size) if rank not in ranks],
        )
        if me.rank in other:
            for call in (
                lambda: distutils.all_reduce(torch.ones(1), group=group),  # noqa: B023
                lambda: distutils.all_gather(1, group=group),  # noqa: B023
                lambda: distutils.broadcast(torch.ones(1), ranks[0], group=group),  # noqa: B023
                lambda: distutils.broadcast_object_list([1], ranks[0], group=group),  # noqa: B023
                lambda: distutils.gather_objects(1, group=group),  # noqa: B023
                lambda: distutils.all_gather_objects(1, group=group),  # noqa: B023
            ):
                assert re.search(f"rank {me.rank}.*members", raised(ValueError, call))
            continue
        assert distutils.all_reduce(me.rank, group=group) == sum(ranks)
        assert distutils.all_reduce(torch.tensor(me.rank), group, True).item() == sum(ranks) / len(ranks)
        assert [int(one) for one in distutils.all_gather(me.rank, group)] == ranks
        data = torch.tensor(me.rank)
        distutils.broadcast(data, ranks[-1], group)
        assert data.item() == ranks[-1]
        objects = [me.rank]
        distutils.broadcast_object_list(objects, ranks[-1], group)
        assert objects == [ranks[-1]]
        assert distutils.gather_objects(me.rank, group) == (ranks if me.rank == ranks[0] else None)
        assert distutils.all_gather_objects(me.rank, group) == ranks
        if len(ranks) > 1:
            mine = threading.Lock() if me.rank == ranks[-1] else 1
            told = raised(pickle.PicklingError, lambda: distutils.all_gather_objects(mine, group))  # noqa: B023
            assert f"rank {ranks[-1]} " in told


def the_whole_group_can_be_named(me: Me) -> None:
    world = dist.group.WORLD  # None without a group
    assert distutils.all_reduce(1, group=world) == me.size
    assert len(distutils.all_gather(1, group=world)) == me.size
    assert distutils.broadcast(torch.ones(1), 0, world) is None
    assert len(distutils.all_gather_objects(1, world)) == me.size


CHECKS: dict[str, Callable[[Me], None]] = {
    check.__name__: check
    for check in (
        rank_and_size,
        synchronize_waits_for_all,
        device_is_known,
        setup_takes_the_group_that_is_there,
        sums_are_in_place_for_every_dtype,
        bools_are_added_up_to_any,
        averages_of_floats_are_in_place,
        averages_of_integers_are_floats_at_every_size,
        numbers_give_numbers,
        arrays_give_arrays_of_the_same_shape,
        every_shape_is_summed,
        what_is_not_contiguous_is_summed_in_place,
        lazy_conjugates_are_resolved_before_sending,
        autograd_does_not_see_it,
        a_device_can_be_given,
        other_types_are_refused,
        all_gather_gives_a_list_of_copies,
        every_shape_is_gathered,
        numbers_are_gathered_as_arrays,
        broadcast_replaces_every_dtype_and_shape,
        async_op_gives_a_handle,
        objects_are_broadcast,
        objects_are_gathered,
        objects_that_do_not_pickle_fail_on_all_ranks,
        subgroups_are_sized_by_the_group,
        the_whole_group_can_be_named,
    )
}


def run_checks(rank: int, size: int) -> None:
    with warnings.catch_warnings():
        warnings.simplefilter("error")
        for check in CHECKS.values():
            check(Me(rank, size))
