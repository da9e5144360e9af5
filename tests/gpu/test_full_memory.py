"""With `micro_batch_size="auto"`, a run outlives a full GPU, and trains the same model."""

from __future__ import annotations

import pytest

import raylaunch
from tests.gpu.programs import weights_of

STEPS = 6
GLOBAL_BATCH = 16
#: torch's allocator takes pieces of this size from small segments, which also fit into a simulated GPU.
PIECE_BYTES = 1 << 19


def train(*, path=None, micro_batch_size="auto", has_limit=True):
    """Six samples fill the GPU of rank 1 in the backward pass. Those of the last step need twice as much."""
    import torch

    total = torch.cuda.get_device_properties().total_memory
    limit = min(0.75 * torch.cuda.mem_get_info()[1], 1 << 29)  # A simulated GPU reports only a few megabytes here.
    has_limit &= raylaunch.get_context().rank == 1
    torch.cuda.set_per_process_memory_fraction(limit / total if has_limit else 1.0)
    torch.manual_seed(0)
    model = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(4, 1, dtype=torch.float64).cuda())
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1, momentum=0.9)
    data = torch.randn(STEPS * GLOBAL_BATCH, 4, dtype=torch.float64)

    def allocate(samples):
        [torch.empty(PIECE_BYTES, dtype=torch.uint8, device="cuda") for _ in range(int(samples * limit / 6) >> 19)]

    with raylaunch.State({"model": model, "optimizer": optimizer}, path=path, overhead="every_step") as state:
        first_step = state.step
        loader = state.loader(data, GLOBAL_BATCH, micro_batch_size=micro_batch_size, seed=0)
        for _ in state.epochs(1):
            for index, batches in loader.steps(no_sync=model):
                for batch, weight in batches:
                    outputs = model(batch.cuda())
                    samples = len(batch) * (2 if index == STEPS - 1 else 1)
                    if has_limit:
                        outputs.register_hook(lambda _, samples=samples: allocate(samples))
                    ((outputs - 1).square().mean() * weight).backward()
                optimizer.step()
                optimizer.zero_grad()
    return {"weights": weights_of(model), "first_step": first_step, "batches_per_step": loader.batches_per_step}


def train_and_compare():
    return train(), train(micro_batch_size=None, has_limit=False)


def test_one_full_gpu_halves_the_micro_batch_of_all_ranks_without_a_restart_to_spend(two_nodes, caplog):
    result = raylaunch.run(train_and_compare, num_workers=2, use_gpu=True, max_restarts=0)

    assert (result.generation, result.restart_count) == (3, 0)
    for halved, undisturbed in result:
        assert halved["first_step"] >= STEPS - 2
        assert (halved["batches_per_step"], undisturbed["batches_per_step"]) == (4, 1)
        assert halved["weights"] == pytest.approx(undisturbed["weights"], abs=1e-14)
    first, second = (message for message in caplog.messages if "GPU memory" in message)
    assert "of 8 samples; re-forming with at most 4" in first
    assert "of 4 samples; re-forming with at most 2" in second
