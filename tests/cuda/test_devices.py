"""Each rank uses its own GPU, and no other, also if a preloaded module has looked for GPUs or has started CUDA."""

from __future__ import annotations

import subprocess
import sys

import pytest

import raylaunch
from tests.cuda.simulated_gpus import gpu_in_use
from tests.helpers.command_lines import CommandLine, said

pytestmark = pytest.mark.nightly

#: Modules for `preload`. The second starts CUDA without torch, as CuPy and Numba do.
MODULES = {
    "looks_for_gpus": "import torch\nassert torch.cuda.is_available()\n",
    "calls_cuinit": "import ctypes\nassert ctypes.CDLL('libcuda.so.1').cuInit(0) == 0\n",
}

TRAINS = """
import torch, torch.distributed as dist
torch.cuda.set_device(int(os.environ["LOCAL_RANK"]))
dist.init_process_group("nccl")
weight = torch.tensor([1.0], device="cuda", requires_grad=True)
(weight * 2).backward(torch.tensor([1.0], device="cuda"))
dist.all_reduce(weight.grad)
torch.cuda.synchronize()
dist.barrier()
say(f"gpu-{RANK}", torch.cuda.get_device_properties(weight.device).pci_bus_id)
dist.destroy_process_group()
"""


@pytest.fixture(autouse=True)
def _modules(tmp_path, monkeypatch):
    for name, text in MODULES.items():
        (tmp_path / f"{name}.py").write_text(text)
    monkeypatch.syspath_prepend(tmp_path)
    monkeypatch.setenv("PYTHONPATH", str(tmp_path), prepend=":")


def survive_a_killed_rank():
    import os
    import signal

    import torch
    import torch.distributed as dist

    context = raylaunch.get_context()
    dist.barrier()
    if (context.generation, context.rank) == (1, 1):
        os.kill(os.getpid(), signal.SIGKILL)
    dist.barrier()  # here the survivor spins until it is killed
    contexts = [index for index in range(torch.cuda.device_count()) if torch._C._cuda_hasPrimaryContext(index)]
    assert contexts == [context.local_rank]
    return gpu_in_use()


@pytest.mark.parametrize("isolation", ["actor", "process"])
@pytest.mark.usefixtures("asynchronous_gpus")
def test_a_function_recovers_on_its_own_gpus(start, nodes, isolation):
    options = {"isolation": isolation, "preload": ("torch", "looks_for_gpus"), "max_restarts": 1}
    result = start(survive_a_killed_rank, on=["two"], num_workers=2, **options).result()
    assert tuple(result) == nodes["two"].gpus
    assert "rank 1 " in result.recoveries[0].cause


def test_a_script_is_refused_if_ray_hides_the_gpus_of_its_node(nodes, tmp_path):
    environ = {**nodes["two"].env, "RAY_OVERRIDE_RESOURCES": '{"GPU": 0}'}
    run = CommandLine(None, tmp_path, ["--standalone", "--no-python", "echo", "trains"], **environ)
    assert run.exit_code() != 0
    assert "--num-gpus" in run.stderr, run.stderr
    assert "trains" not in run.stdout


def test_the_uuids_of_gpus_are_found(nodes):
    code = (
        "from raylaunch._internal.core.system.cuda_driver import gpu_uuids\n"
        "assert gpu_uuids()['1'].startswith('GPU-aaaa00fe')"
    )
    subprocess.run([sys.executable, "-c", code], env=nodes["two"].env, check=True)


def test_a_script_imports_a_module_that_starts_cuda_itself(script, nodes):
    run = script("--nproc-per-node=2 --preload=torch,calls_cuinit", f"import calls_cuinit\n{TRAINS}", on=["two"])
    assert run.exit_code() == 0, run.stderr
    assert (said(run, "gpu-0"), said(run, "gpu-1")) == nodes["two"].gpus


def test_a_function_fails_once_if_preload_starts_cuda(start):
    """Otherwise the rank would use the machine's first GPU, which Ray may have given to another job."""
    error = start(gpu_in_use, on=["two"], preload=("torch", "calls_cuinit"), max_restarts=3).error()
    assert error.root_cause.generation == 1
    assert "Remove that module from preload" in error.message
