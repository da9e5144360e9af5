"""Under `raylaunch.train`, Ray Train's helpers give each rank its own GPUs. Ray alone would choose the CPU."""

from __future__ import annotations

import pytest

from tests.cuda.simulated_gpus import gpu_in_use

pytestmark = [pytest.mark.nightly, pytest.mark.filterwarnings("ignore::DeprecationWarning")]


def describe_devices():
    """Train for a step with Ray's helpers. Return each rank's node, local rank and GPUs."""
    import ray.train.torch
    import torch

    devices = ray.train.torch.get_devices()
    model = ray.train.torch.prepare_model(torch.nn.Linear(2, 1))
    loader = ray.train.torch.prepare_data_loader(torch.utils.data.DataLoader(torch.ones(8, 2)), auto_transfer=False)
    batch = next(iter(loader))
    model(batch).sum().backward()
    assert batch.device == next(model.parameters()).device == devices[0]
    assert torch.cuda.get_device_properties(devices[0]).pci_bus_id == gpu_in_use()

    context = ray.train.get_context()
    gpus = [torch.cuda.get_device_properties(device).pci_bus_id for device in devices]
    all_ranks = [None] * context.get_world_size()
    torch.distributed.all_gather_object(all_ranks, (context.get_node_rank(), context.get_local_rank(), gpus))
    return all_ranks


@pytest.mark.parametrize(
    ("num_workers", "gpus", "options"),
    [
        pytest.param(4, 1, {"workers_per_node": 2}, id="several GPUs in a bundle"),
        pytest.param(3, 2, {}, id="two GPUs for each worker"),
        pytest.param(1, 0.5, {}, id="half a GPU"),
    ],
)
def test_each_rank_has_its_own_gpus(nodes, tmp_path, num_workers, gpus, options):
    from ray.train import RunConfig, ScalingConfig

    from raylaunch.train import TorchTrainer

    scaling = ScalingConfig(
        num_workers=num_workers,
        use_gpu=True,
        resources_per_worker={"GPU": gpus},
        label_selector={"name": "in(four,two)"},
    )
    trainer = TorchTrainer(describe_devices, scaling_config=scaling, run_config=RunConfig(storage_path=str(tmp_path)))
    ranks = trainer.fit(**options).return_value

    used_gpus = [gpu for _, _, own_gpus in ranks for gpu in own_gpus]
    assert len(set(used_gpus)) == len(used_gpus) == num_workers * max(1, gpus)
    assert set(used_gpus) <= {*nodes["four"].gpus, *nodes["two"].gpus}
    assert len({(node, local_rank) for node, local_rank, _ in ranks}) == num_workers
    assert len({node for node, _, _ in ranks}) == min(2, num_workers)


def count_waits_of_steps():
    """Return how often an ordinary step of State's loader waits for the GPU, with and without a `collate_fn`."""
    import ray.train
    import simulated_kernels
    import torch

    import raylaunch

    waits = []
    for collate in (None, lambda rows: {"id": torch.tensor(rows["id"])}):
        with raylaunch.State({"value": 0}, overhead="no_regular_snapshots") as state:
            shard = ray.train.get_dataset_shard("train")
            batches = state.loader(shard, global_batch_size=4, id_column="id", collate_fn=collate).endless()
            counts = []
            for _ in state.steps(8):
                assert next(batches)["id"].is_cuda
                counts.append(simulated_kernels.waits.total())
        waits.append(counts[-1] - counts[2])
    assert simulated_kernels.waits.total() > 0, "the counter doesn't work, because a save must fetch the ids"
    return waits


def test_the_ids_of_a_shard_cause_no_wait_for_the_gpu(nodes, tmp_path):
    import ray.data
    from ray.train import RunConfig, ScalingConfig

    from raylaunch.train import TorchTrainer

    trainer = TorchTrainer(
        count_waits_of_steps,
        datasets={"train": ray.data.range(64, override_num_blocks=1)},
        scaling_config=ScalingConfig(use_gpu=True, label_selector={"name": "two"}),
        run_config=RunConfig(storage_path=str(tmp_path)),
    )
    assert trainer.fit(spares=0).return_value == [0, 0]
