"""Rank 0 prepares data behind a barrier, for longer than the other ranks may wait."""

from __future__ import annotations

import time

import pytest

from raylaunch import Timeouts
from raylaunch._internal.private_apis import torch_private
from tests.helpers.harness import light_forks


def prepare_data_forever(*, is_connected):
    import torch.distributed as dist

    if is_connected:
        dist.barrier()
    if dist.get_rank() == 0:
        time.sleep(1000)
    dist.barrier()


@pytest.mark.nightly
def test_nccl_waits_for_30_minutes_by_default(start):
    (timeouts,) = start(torch_private.group_timeouts, **light_forks()).result()
    assert {seconds for _, seconds in timeouts} == {1800}


@pytest.mark.parametrize(
    ("backend", "is_connected"),
    [
        pytest.param("gloo", True, id="gloo", marks=pytest.mark.nightly),
        pytest.param("nccl", True, id="watchdog"),
        # In its first collective, NCCL waits in torch's store.
        pytest.param("nccl", False, id="store", marks=pytest.mark.nightly),
    ],
)
@pytest.mark.usefixtures("asynchronous_gpus")
def test_a_timeout_names_its_option(start, backend, is_connected):
    run = start(
        prepare_data_forever,
        kwargs={"is_connected": is_connected},
        num_workers=2,
        backend=backend,
        timeouts=Timeouts(collective=5),
        max_restarts=0,
    )
    assert "Timeouts(collective=" in run.error().message
