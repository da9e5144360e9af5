"""`pytest.mark.ranks(use_gpu=True)` on a machine with two GPUs."""

from __future__ import annotations

import pytest

from tests.cuda.simulated_gpus import gpu_environment

SUITE = """
import pytest
import torch
import torch.distributed as dist

def test_without_the_marker():
    assert torch.ones(1, device="cuda").item() == 1

@pytest.mark.ranks(2, 3, use_gpu=True)
def test_all_reduce():
    total = torch.ones(1, device="cuda")
    dist.all_reduce(total)
    assert (dist.get_backend(), total.device.index, total.item()) == ("nccl", dist.get_rank(), 2)

@pytest.mark.ranks(2)
def test_on_cpus():
    model = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(1, 1))
    model(torch.ones(1)).backward()
    torch.optim.Adam(model.parameters()).step()
    dist.barrier()
"""


@pytest.fixture
def two_gpus(libraries):
    return gpu_environment(libraries, "marker", (0, 1))


def test_each_rank_has_a_gpu_although_an_earlier_test_has_used_cuda(start_pytest, two_gpus):
    session = start_pytest(SUITE, **two_gpus)
    assert list(session.outcomes().values()) == ["PASSED", "PASSED", "SKIPPED", "PASSED"], session.said()


@pytest.mark.nightly
def test_a_module_that_initializes_cuda_gets_advice_that_works(start_pytest, two_gpus):
    suite = SUITE + "torch.cuda.is_available()"
    session = start_pytest(suite, **two_gpus)
    assert list(session.outcomes().values()) == ["PASSED", "ERROR", "SKIPPED", "FAILED"], session.said()
    for section in session.said().split("= FAILURES ="):
        assert "PYTORCH_NVML_BASED_CUDA_CHECK=1" in section

    session = start_pytest(suite, PYTORCH_NVML_BASED_CUDA_CHECK="1", **two_gpus)
    assert list(session.outcomes().values()) == ["PASSED", "PASSED", "SKIPPED", "PASSED"], session.said()
