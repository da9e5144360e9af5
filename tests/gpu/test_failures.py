"""One rank fails or hangs while the other rank waits in NCCL. The run names the cause, and loses no weight."""

from __future__ import annotations

import hashlib
import os
import threading

import pytest

import raylaunch
from raylaunch import Timeouts
from raylaunch._deadlines import Deadline
from tests.gpu import programs
from tests.gpu.programs import DEADLY_STEP, STEPS, assert_resumed_exactly, is_deadly
from tests.helpers.harness import runs

HANG_TIMEOUT = Timeouts(hang=5)


def run_out_of_memory():
    import torch

    torch.empty(1 << 50, dtype=torch.uint8, device="cuda")


def use_a_wrong_label():
    import torch

    # CUDA reports the kernel's assertion later, at some other line of the step.
    torch.nn.functional.cross_entropy(torch.zeros(1, 2, device="cuda"), torch.tensor([2], device="cuda"))


def sleep_forever():
    threading.Event().wait()


def reduce_another_size():
    """The other rank's next collective is the all-reduce of its few gradients."""
    import torch

    tensor = torch.ones(1 << 22, device="cuda")
    torch.distributed.all_reduce(tensor)
    tensor.sum().item()


NEEDS_KERNELS = pytest.mark.real_gpu("assertions in kernels")


@pytest.mark.parametrize(
    ("fault", "isolation", "named"),
    [
        (run_out_of_memory, "actor", "out of memory"),
        pytest.param(use_a_wrong_label, "actor", "device-side assert", marks=NEEDS_KERNELS),
        pytest.param(use_a_wrong_label, "process", "device-side assert", marks=NEEDS_KERNELS),
        pytest.param(sleep_forever, "actor", "sleep_forever", marks=pytest.mark.nightly),
    ],
)
def test_the_failed_rank_is_the_root_cause(two_nodes, fault, isolation, named):
    options = {"isolation": isolation, "timeouts": HANG_TIMEOUT}
    result = raylaunch.run(programs.train_with_state, kwargs={"fault": fault}, num_workers=2, use_gpu=True, **options)

    (recovery,) = result.recoveries
    assert recovery.cause.startswith("rank 1 ")
    assert named in recovery.cause
    assert_resumed_exactly(result)


@pytest.mark.real_gpu("NCCL's protocols")
def test_collectives_of_different_sizes_end_in_a_restart_with_the_right_weights(two_nodes):
    arguments = {"fault": reduce_another_size}
    result = raylaunch.run(
        programs.train_with_state, kwargs=arguments, num_workers=2, use_gpu=True, timeouts=HANG_TIMEOUT
    )

    assert result.restart_count == 1
    assert_resumed_exactly(result)


def hang_beside_unrecorded_collectives(*, uses_graph):
    import torch

    total = torch.ones(1, device="cuda")

    def reduce():
        torch.distributed.all_reduce(total)

    reduce()
    if uses_graph:
        graph = torch.cuda.CUDAGraph()
        with torch.cuda.graph(graph, capture_error_mode="thread_local"):
            reduce()
        reduce = graph.replay

    for step in range(STEPS):
        if is_deadly(step):
            sleep_forever()
        reduce()
        total.item()
    return total.item()


@pytest.mark.parametrize("uses_graph", [pytest.param(True, marks=pytest.mark.real_gpu("CUDA graphs")), False])
def test_a_hang_is_found_in_a_collective_that_torch_does_not_record(two_nodes, uses_graph):
    options = {"timeouts": HANG_TIMEOUT, "env": {} if uses_graph else {"TORCH_FR_BUFFER_SIZE": "0"}}
    result = raylaunch.run(
        hang_beside_unrecorded_collectives, kwargs={"uses_graph": uses_graph}, num_workers=2, use_gpu=True, **options
    )

    (recovery,) = result.recoveries
    assert recovery.cause.startswith("rank 1 ")
    assert "rank 0 waiting in its GPU's work" in recovery.cause
    assert list(result) == [2 ** (STEPS + 1)] * 2


def keep_the_gpu_busy(*, seconds):
    """Stay on one line for each inspection: first beside a busy GPU, and then while a CUDA graph is captured."""
    import torch

    matrix = torch.ones(8192, 8192, device="cuda")
    deadline = Deadline(seconds)
    while not deadline.has_passed:
        (matrix @ matrix).sum().item()

    graph = torch.cuda.CUDAGraph()
    with torch.cuda.graph(graph):
        matrix += 1
        deadline = Deadline(seconds)
        while not deadline.has_passed:
            hashlib.pbkdf2_hmac("sha256", b"", b"", iterations=100_000)
    graph.replay()
    return matrix[0, 0].item()


@pytest.mark.real_gpu("CUDA graphs")
def test_a_busy_gpu_and_a_long_capture_are_left_alone(two_nodes):
    options = {"use_gpu": True, "max_restarts": 0, "timeouts": HANG_TIMEOUT}
    assert raylaunch.run(keep_the_gpu_busy, kwargs={"seconds": 2.5 * HANG_TIMEOUT.hang}, **options)[0] == 2


class StuckRows:
    """In the first generation, the loader's workers never return from the rows after the deadly step."""

    def __init__(self, folder):
        self._folder = folder
        self._is_stuck = raylaunch.get_context().generation == 1

    def __len__(self):
        return 2 * STEPS

    def __getitem__(self, index):
        if self._is_stuck and index > DEADLY_STEP:
            (self._folder / f"stuck-{os.getpid()}").touch()
            sleep_forever()
        return index


def train_with_most_of_the_memory(folder):
    import torch

    from tests.helpers.harness import eventually

    _, total_bytes = torch.cuda.mem_get_info()
    ballast = torch.zeros(total_bytes * 6 // 10, dtype=torch.uint8, device="cuda")
    total = torch.zeros((), device="cuda")
    with raylaunch.State({"total": total}, overhead="every_step") as state:
        batches = state.loader(StuckRows(folder), 1, shuffle=False, num_workers=2, pin_memory=True).endless()
        for step in state.steps(STEPS):
            total += next(batches).cuda().sum() + ballast[-1]
            if is_deadly(step):
                eventually(lambda: len(list(folder.glob("stuck-*"))) >= 2, "both workers are stuck")
                programs.kill()
    return total.item()


@pytest.mark.alone
@pytest.mark.parametrize("isolation", ["actor", pytest.param("process", marks=pytest.mark.nightly)])
def test_the_successor_gets_the_memory_that_a_killed_rank_and_its_stuck_loader_hold(take_cluster, tmp_path, isolation):
    take_cluster(nodes=1)
    result = raylaunch.run(train_with_most_of_the_memory, args=(tmp_path,), use_gpu=True, isolation=isolation)

    assert result.restart_count == 1
    assert result[0] == sum(range(STEPS))
    workers = [int(path.name.removeprefix("stuck-")) for path in tmp_path.glob("stuck-*")]
    assert workers
    assert not any(map(runs, workers))
