"""A health check that multiplies matrices on each GPU, or on the CPU, and sums the products with an all-reduce.

    raylaunch.run(train, num_workers=16, use_gpu=True, health_check=computes_correctly)

raylaunch runs the check before a node's first rank, and again after a rank has failed there. The check runs in a
separate process that sees only the GPUs that were reserved for the rank.
"""

from __future__ import annotations

import datetime as dt
import multiprocessing
import tempfile

import torch
import torch.distributed as dist

#: This timeout is shorter than raylaunch's timeout for the whole check, so that the error names a stuck all-reduce.
ALL_REDUCE_TIMEOUT = dt.timedelta(seconds=30)


def computes_correctly() -> bool:
    """Return whether every GPU computes correctly. Without GPUs, two processes check the CPU."""
    num_gpus = torch.cuda.device_count()
    context = multiprocessing.get_context("fork")
    with tempfile.TemporaryDirectory() as directory:
        world_size = num_gpus or 2
        processes = [
            context.Process(target=check_device, args=(rank, world_size, num_gpus, directory))
            for rank in range(world_size)
        ]
        for process in processes:
            process.start()
        for process in processes:
            process.join()
    return not any(process.exitcode for process in processes)


def check_device(rank: int, world_size: int, num_gpus: int, directory: str) -> None:
    """Multiply matrices on one device, and add up the products of all devices. Small integers give exact results."""
    device = torch.device("cuda", rank) if num_gpus else torch.device("cpu")
    generator = torch.Generator().manual_seed(0)
    matrix_a, matrix_b = torch.randint(-8, 8, (2, 1024, 1024), generator=generator).double()
    expected = (matrix_a @ matrix_b).float()

    matrix_a = matrix_a.float().to(device)
    matrix_b = matrix_b.float().to(device)
    for _ in range(10):
        product = matrix_a @ matrix_b
        assert torch.equal(product.cpu(), expected), f"matrix multiplication gave a wrong result on {device}"

    backend = "nccl" if num_gpus else "gloo"
    dist.init_process_group(
        backend, f"file://{directory}/store", rank=rank, world_size=world_size, timeout=ALL_REDUCE_TIMEOUT
    )
    dist.all_reduce(product)
    assert torch.equal(product.cpu(), expected * world_size), f"all-reduce gave a wrong result on {device}"
    dist.destroy_process_group()


if __name__ == "__main__":
    print("healthy" if computes_correctly() else "this machine computes wrong results")
