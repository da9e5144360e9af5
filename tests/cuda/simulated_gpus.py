"""Builds the libraries in `libraries/`, and adds nodes that use them to a cluster. `simulation.h` explains them.

Only the nodes' processes load the libraries. So the test's own process is a driver without a GPU.
"""

from __future__ import annotations

import os
import shutil
import subprocess
import sysconfig
from dataclasses import dataclass
from pathlib import Path

from raylaunch._internal.core.system.env import FAKE_GPUS
from raylaunch._internal.core.system.procfs import open_files
from raylaunch._internal.core.system.temporary_env import environment
from raylaunch.testing import LocalCluster

SOURCES = Path(__file__).with_name("libraries")
#: The headers of CUDA and NCCL, from the packages that torch's CUDA build installs.
HEADERS = [Path(sysconfig.get_path("purelib"), "nvidia", name, "include") for name in ("cu13", "nccl")]
#: Each library's sources, and the libraries that it links to.
LIBRARIES = {
    "libnvidia-ml.so.1": (["nvml.c"], []),
    "libcuda.so.1": (["driver.c"], ["-ldl"]),
    "libpreload.so": (["runtime.c", "copies.c", "nccl.c"], ["-l:libcuda.so.1"]),
}


def missing_tool() -> str:
    """Return what the build needs and this machine lacks, with a remedy, or ""."""
    if shutil.which("gcc") is None:
        return "the simulated GPUs are compiled with gcc, which isn't on PATH: `apt-get install gcc libc6-dev`"
    if not (HEADERS[0] / "crt").is_dir():
        return "the simulated GPUs need a CUDA 13 build of torch, and its headers: use `make test-cuda`"
    return ""


def build(folder: Path) -> None:
    """Compile the libraries into this folder, and add the kernels as a device extension of torch."""
    for name, (sources, links) in LIBRARIES.items():
        line = ["gcc", "-shared", "-fPIC", "-O1", "-g", "-Wall", *(f"-isystem{path}" for path in HEADERS)]
        line += [*(SOURCES / source for source in sources), "-o", folder / name, f"-Wl,-soname,{name}"]
        subprocess.run([*line, f"-L{folder}", f"-Wl,-rpath,{folder}", *links], check=True)
    shutil.copy(SOURCES / "simulated_kernels.py", folder)
    metadata = folder / "simulated_kernels-0.dist-info"
    metadata.mkdir(exist_ok=True)
    (metadata / "METADATA").write_text("Metadata-Version: 2.1\nName: simulated_kernels\nVersion: 0\n")
    (metadata / "entry_points.txt").write_text("[torch.backends]\nsimulated = simulated_kernels:load\n")


@dataclass(frozen=True)
class GpuNode:
    """A Ray node with simulated GPUs."""

    id: str
    #: The machine's indices of its GPUs.
    gpus: tuple[int, ...]
    #: The variables with which its processes see these GPUs.
    env: dict[str, str]

    def inject(self, call: str, error: int) -> None:
        """Let a call that checks `injected_error`, such as `cuInit`, report this error, until the test ends."""
        Path(self.env["SIMULATED_GPU_FAULTS"], call).write_text(str(error))

    def repair(self) -> None:
        """Remove the injected errors."""
        for path in Path(self.env["SIMULATED_GPU_FAULTS"]).iterdir():
            path.unlink()


def gpu_environment(libraries: Path, name: str, gpus: tuple[int, ...]) -> dict[str, str]:
    """Return the variables with which any command sees these GPUs. Faults are injected separately for each name."""
    faults = libraries / f"faults-{name}"
    faults.mkdir(exist_ok=True)
    communicators = libraries / "communicators"
    communicators.mkdir(exist_ok=True)
    return {
        "PYTHONPATH": os.pathsep.join(filter(None, [str(libraries), os.environ.get("PYTHONPATH")])),
        "LD_LIBRARY_PATH": os.pathsep.join(filter(None, [str(libraries), os.environ.get("LD_LIBRARY_PATH")])),
        "LD_PRELOAD": str(libraries / "libpreload.so"),
        "CUDA_VISIBLE_DEVICES": ",".join(map(str, gpus)),
        "SIMULATED_GPU_FAULTS": str(faults),
        "SIMULATED_GPU_COMMUNICATORS": str(communicators),
        "TORCH_NCCL_WAIT_TIMEOUT_DUMP_MILSEC": "100",  # by default, the watchdog waits a minute before it aborts
        FAKE_GPUS: "",  # with LocalCluster's fake GPUs, ranks would skip the CUDA code
    }


def workstation_environment(libraries: Path, gpu_count: int) -> dict[str, str]:
    """Return the variables of a machine that has this many GPUs, and no mask."""
    variables = gpu_environment(libraries, "workstation", gpus=())
    del variables["CUDA_VISIBLE_DEVICES"], variables[FAKE_GPUS]
    return {**variables, "SIMULATED_GPU_COUNT": str(gpu_count)}


def add_gpu_node(cluster: LocalCluster, libraries: Path, name: str, gpus: tuple[int, ...]) -> GpuNode:
    """Add a node with these GPUs, and the label `name`."""
    env = gpu_environment(libraries, name, gpus)
    with environment({"LD_PRELOAD": env["LD_PRELOAD"]}):  # otherwise Ray 2.60 replaces it by its jemalloc
        node = cluster.add_node(cpus=8, gpus=len(gpus), labels={"name": name}, env_vars=env)
    return GpuNode(node.node_id, gpus, env)


def gpu_in_use() -> int:
    """In a rank: return the machine's index of torch's current device."""
    import torch

    return torch.cuda.get_device_properties(torch.cuda.current_device()).pci_bus_id


def has_started_cuda(pid: int) -> bool:
    """Return whether a process has initialized the driver, without which the process can't have a CUDA context."""
    return any("simulated-nvidiactl" in path for path in open_files(pid))
