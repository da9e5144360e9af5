"""Check whether raylaunch works on this machine's GPUs, one or several: `make gpu-check`, under 10 minutes.

    python -m benchmarks.gpu_check [--fake GPUS]

It needs a Python with torch and ray, and uses raylaunch from this checkout. It starts its own Ray cluster, runs
`CHECKS` and prints a table. The exit code is 0 if all checks pass, 1 if one fails, and 2 if torch can't use a GPU.

`--fake 2` runs the same steps on CPUs, with gloo. That tests only this program, not the GPUs.
"""

from __future__ import annotations

import argparse
import json
import os
import platform
import re
import shutil
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from pathlib import Path
from typing import TYPE_CHECKING, Any, NoReturn

import raylaunch
from raylaunch.core.coordinator.root_cause import LONGEST_WINDOW
from raylaunch.core.system.env import FAKE_GPUS

if TYPE_CHECKING:
    from raylaunch.testing import BackgroundRun, LocalCluster

ROOT = str(Path(__file__).resolve().parents[1])
#: The limit for all waits together, in seconds.
LIMIT_SECONDS = 570.0
#: The limit for a run that ends by itself, so that a deadlock leaves time for the other checks.
CALL_SECONDS = 120.0
#: The share of its GPU's free memory that a rank allocates. NCCL needs some of the rest.
SHARE = 0.7
#: Less GPU memory than any CUDA context uses, in bytes.
CONTEXT_BYTES = 64 << 20
#: The length of a kernel that runs for about a minute. It ends by itself, in case the driver can't end it.
HUNG_CYCLES = 10**11
#: With these variables, NCCL connects the ranks of one machine as if they were on separate machines.
ONLY_SOCKETS = {"NCCL_P2P_DISABLE": "1", "NCCL_SHM_DISABLE": "1", "NCCL_IB_DISABLE": "1"}
#: A module that looks for GPUs when it is imported, as many do. Every worker preloads it, before it has a GPU.
ASKS = "import torch\nfound = torch.cuda.is_available()\n"
#: A script for `raylaunch run`. Its argument is the backend.
SCRIPT = """
import os, sys, torch, torch.distributed as dist
from benchmarks.gpu_check import train_step
device = f"cuda:{os.environ['LOCAL_RANK']}" if sys.argv[1] == "nccl" else "cpu"
if device != "cpu":
    torch.cuda.set_device(device)
dist.init_process_group(sys.argv[1])
train_step(device != "cpu")
dist.destroy_process_group()
"""


# -- the ranks -------------------------------------------------------------------------------------------------------


def work(folder: str, real: bool) -> dict[str, Any]:
    """Allocate memory, do an all-reduce, record both, and follow the orders in the file `orders`."""
    import torch
    import torch.distributed as dist

    context = raylaunch.get_context()
    device = torch.device(context.device if real else "cpu")
    visible = os.environ["CUDA_VISIBLE_DEVICES"].split(",")
    noted: dict[str, Any] = {
        "gpu": visible[context.local_rank],
        "name": "fake GPU",
        "seen": len(visible),
        "free": 1 << 20,
    }
    if real:
        gpu, free = torch.cuda.get_device_properties(device), torch.cuda.mem_get_info(device)[0]
        noted = {"gpu": str(gpu.uuid), "name": gpu.name, "seen": torch.cuda.device_count(), "free": free}

    # Allocate as much as the first generation. This only works if that generation's memory has been freed.
    first = Path(folder, f"memory-{noted['gpu']}")
    if context.generation == 1:
        first.write_text(str(int(SHARE * noted["free"])))
    memory = torch.zeros(int(first.read_text()), dtype=torch.uint8, device=device)
    ranks = torch.tensor([context.rank], device=device)
    dist.all_reduce(ranks)
    note(folder, f"{context.generation}-joined-{context.rank}", {**noted, "sum": ranks.item(), "at": time.monotonic()})

    obeyed = 0
    while True:
        lines = [line.split() for line in Path(folder, "orders").read_text().splitlines()]
        orders = [word for generation, word in lines if int(generation) == context.generation]
        known = torch.tensor([len(orders)], device=device)
        dist.all_reduce(known, op=dist.ReduceOp.MIN)  # the orders that all ranks have read
        for order in orders[obeyed : int(known.item())]:
            if order == "stop":
                return {**noted, "bytes": len(memory)}
            if order == "hang" and context.rank == context.world_size - 1:
                if real:
                    torch.cuda._sleep(HUNG_CYCLES)  # noqa: SLF001 - torch's own tests use it
                    assert not torch.cuda.current_stream().query(), "the kernel has ended already"
                note(folder, "hangs", True)
                if real:
                    torch.cuda.synchronize(device)
                else:
                    time.sleep(1000)
            if order == "sleep" and context.rank == context.world_size - 1:
                time.sleep(1000)
            if order.startswith("free"):
                now = torch.cuda.mem_get_info(device)[0] if real else 0
                note(folder, f"{context.generation}-{order}-{context.rank}", now)
        obeyed = int(known.item())
        time.sleep(0.02)


def train_step(real: bool) -> Any:
    """Do a forward and a backward pass with DDP. Returns the gradient, on the rank's device."""
    import torch
    import torch.distributed as dist

    device = "cuda" if real else "cpu"
    model = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(1, 1, bias=False, device=device))
    model(torch.tensor([2.0 * dist.get_rank()], device=device)).sum().backward()
    gradient = model.module.weight.grad
    assert abs(gradient.item() - (dist.get_world_size() - 1)) < 0.01, f"a wrong mean of the gradients: {gradient}"
    return gradient


def barrier_first(real: bool) -> None:
    """Call a barrier, for which torch has no tensor to choose a device by, and then an all-reduce."""
    import torch
    import torch.distributed as dist

    dist.barrier()
    one = torch.ones(1, device="cuda" if real else "cpu")
    dist.all_reduce(one)
    one.item()


def train_with_state(real: bool) -> dict[str, Any]:
    """Recover from a kill with `State`, and time its snapshots."""
    from benchmarks.gpu_check_state import recover, time_copies

    device = "cuda" if real else "cpu"
    resumed, different = recover(device)
    return {"resumed": resumed, "different": different, **time_copies(device, 256 << 20 if real else 16 << 20)}


def note(folder: str, name: str, what: Any) -> None:
    """Write a file for the driver, atomically."""
    Path(folder, f"{name}.new").write_text(json.dumps(what))
    Path(folder, f"{name}.new").rename(Path(folder, name))


# -- the driver ------------------------------------------------------------------------------------------------------


class SkippedError(Exception):
    """This machine has too few GPUs for a check."""


@dataclass
class Stage:
    """The data that the checks share, and the current run."""

    cluster: LocalCluster
    gpus: int
    real: bool
    folder: str
    until: float
    run: BackgroundRun | None = None
    notes: str = ""
    generation: int = 0
    large_state_table: str = ""

    @property
    def backend(self) -> str:
        return "nccl" if self.real else "gloo"

    def call(self, function: Callable[[bool], Any], ranks: int, **options: Any) -> tuple[float, list[Any]]:
        """Run a function to its end. Returns the time in seconds, and the ranks' results."""
        began = time.monotonic()
        options = {"spares": 0, "max_restarts": 0, "isolation": "process", "log_dir": self.folder, **options}
        run = self.cluster.start_run(
            function, args=(self.real,), num_workers=ranks, use_gpu=True, backend=self.backend, **options
        )
        values = list(run.result(min(CALL_SECONDS, self.left())))
        return time.monotonic() - began, values

    def add_node(self, gpus: slice, **options: Any) -> Any:
        """Add a node with some of the machine's GPUs. The first node has them too."""
        from raylaunch.testing.cluster import environment

        visible = os.environ.get("CUDA_VISIBLE_DEVICES") or ",".join(map(str, range(self.gpus)))
        chosen = visible.split(",")[gpus]
        with environment({"CUDA_VISIBLE_DEVICES": ",".join(chosen)}):
            return self.cluster.add_node(cpus=2 * len(chosen), gpus=len(chosen), **options)

    def start(self, ranks: int | tuple[int, int], *, env: dict[str, str] | None = None, **options: Any) -> float:
        """Start a run. Returns the time until all ranks had done an all-reduce, in seconds."""
        self.notes, self.generation = tempfile.mkdtemp(dir=self.folder), 0
        Path(self.notes, "orders").touch()
        began = time.monotonic()
        self.run = self.cluster.start_run(
            work,
            args=(self.notes, self.real),
            num_workers=ranks,
            use_gpu=True,
            backend=self.backend,
            preload=("torch", "asks_for_gpus"),
            env={"PYTHONPATH": os.pathsep.join((ROOT, self.folder)), **(env or {})},
            log_dir=self.folder,
            **options,
        )
        return self.next_group(ranks if isinstance(ranks, int) else ranks[1]) - began

    def next_group(self, ranks: int) -> float:
        """Wait until the next generation has done an all-reduce. Returns the time of its last rank."""
        self.generation += 1
        joined = self.heard("joined", ranks)
        assert {one["sum"] for one in joined} == {sum(range(ranks))}, f"a wrong sum: {joined}"
        return float(max(one["at"] for one in joined))

    def heard(self, what: str, ranks: int) -> list[Any]:
        """Return what all ranks of this generation have recorded under this name, by rank."""
        return [self.wait_for(f"{self.generation}-{what}-{rank}") for rank in range(ranks)]

    def wait_for(self, name: str) -> Any:
        """Wait for a rank's file, and return its content."""
        assert self.run is not None
        path = Path(self.notes, name)
        self.run.wait_until(path.exists, f"note {name}", seconds=self.left())
        return json.loads(path.read_text())

    def wait_for_spares(self, number: int) -> None:
        """Wait until this number of spares is warm."""
        assert self.run is not None
        self.run.running(self.generation, spares=number, seconds=self.left())

    def order(self, word: str) -> None:
        """Send an order to all ranks of this generation."""
        with open(os.path.join(self.notes, "orders"), "a", encoding="ascii") as file:
            file.write(f"{self.generation} {word}\n")

    def kill_last(self) -> float:
        """Kill the last rank. Returns the time until the next generation had done an all-reduce, in seconds."""
        assert self.run is not None
        at = time.monotonic()
        self.cluster.kill_worker(self.run, self.gpus - 1)
        return self.next_group(self.gpus) - at

    def end(self, *causes: str) -> list[dict[str, Any]]:
        """End the run, and return the ranks' results.

        The run must have had one failure for each of `causes`. Each is a pattern for the failure's recorded cause.
        """
        assert self.run is not None
        if causes:
            time.sleep(LONGEST_WINDOW)  # until the last failure's cause is final
        self.order("stop")
        result = self.run.result(self.left())
        told = [recovery.cause for recovery in result.recoveries]
        assert result.restarts == len(told) == len(causes), (
            f"{len(causes)} failures, but {result.restarts} restarts: {told}"
        )
        assert all(map(re.search, causes, told)), f"wrong causes: {told}"
        return list(result)

    def left(self) -> float:
        """Return the time that is left for a wait, in seconds."""
        return max(1.0, self.until - time.monotonic())


#: The result of a successful check: a time in seconds, and what was timed.
Found = tuple[float, str]


def group(stage: Stage) -> Found:
    """Start a rank on each GPU."""
    seconds = stage.start(stage.gpus, spares=stage.gpus)
    joined = stage.heard("joined", stage.gpus)
    assert len({one["gpu"] for one in joined}) == stage.gpus, f"ranks share GPUs: {joined}"
    assert {one["seen"] for one in joined} == {stage.gpus}, f"not every rank sees every GPU: {joined}"
    return seconds, f"launch of {stage.gpus} x {joined[0]['name']}, to the first all-reduce"


def spares(stage: Stage) -> Found:
    """Check that spares have no CUDA context, although a module that they have imported looks for GPUs."""
    began = time.monotonic()
    stage.order("free-before")
    before = stage.heard("free-before", stage.gpus)
    stage.wait_for_spares(stage.gpus)
    seconds = time.monotonic() - began
    stage.order("free-after")
    taken = [was - now for was, now in zip(before, stage.heard("free-after", stage.gpus), strict=True)]
    assert max(taken) < CONTEXT_BYTES, f"GPU memory in bytes that was used while the spares started: {taken}"
    return seconds, f"until {stage.gpus} spares were warm; they take no GPU memory"


def killed(stage: Stage) -> Found:
    """Check that the next generation can allocate as much memory as the killed one."""
    return stage.kill_last(), "SIGKILL to the next all-reduce; the GPUs' memory was free by then"


def hung(stage: Stage) -> Found:
    """Kill a rank whose kernel doesn't end."""
    stage.wait_for_spares(stage.gpus)
    stage.order("hang")
    stage.wait_for("hangs")
    seconds = stage.kill_last()
    stage.end(*[f"rank {stage.gpus - 1} "] * 2)
    return seconds, "the same for a rank whose kernel doesn't end"


def masks(stage: Stage) -> Found:
    """Check that each rank sees only its own GPU, although a module has looked for GPUs before."""
    seconds = stage.start(stage.gpus, spares=0, virtual_local_rank=True)
    ended = stage.end()
    assert {one["seen"] for one in ended} == {1}, f"ranks see GPUs of others: {ended}"
    assert len({one["gpu"] for one in ended}) == stage.gpus, f"ranks share GPUs: {ended}"
    return seconds, "launch with one visible GPU for each rank"


def forks(stage: Stage) -> Found:
    """Check that ranks can use CUDA when they are forked from a process that has imported torch and looked for GPUs."""
    launched = stage.start(stage.gpus, spares=0, isolation="process")
    seconds = stage.kill_last()
    stage.end(f"rank {stage.gpus - 1} ")
    return seconds, f"SIGKILL to the next all-reduce without spares; launched in {launched:.1f} s"


def backward(stage: Stage) -> Found:
    """Check DDP's gradient, and that it arrives on the driver's CPU."""
    seconds, gradients = stage.call(train_step, stage.gpus)
    assert {one.device.type for one in gradients} == {"cpu"}, f"not on the CPU: {gradients}"
    return seconds, "a run with one step of DDP; its tensors arrive on the CPU"


def state(stage: Stage) -> Found:
    """Check that DDP and FSDP2 continue from snapshots in memory after a kill, and end with the same weights."""
    _, ranks = stage.call(train_with_state, stage.gpus, max_restarts=1)
    assert all(one["resumed"] for one in ranks), f"no snapshot was loaded: {ranks}"
    assert not any(one["different"] for one in ranks), f"other weights than without the kill: {ranks}"
    slowest = max(ranks, key=lambda one: one["snapshot"])
    what = f"a snapshot of {slowest['bytes'] >> 20} MiB per rank, {slowest['snapshot'] / slowest['plain']:.2f} times"
    return slowest["snapshot"], f"{what} a plain `copy_`; DDP and FSDP2 end with the same weights after a kill"


def script(stage: Stage) -> Found:
    """Run the same step in a script."""
    path = Path(stage.folder, "train.py")
    path.write_text(SCRIPT)
    options = ["--use-gpu", f"--nproc-per-node={stage.gpus}", "--spares=0", f"--log-dir={stage.folder}"]
    line = [sys.executable, "-m", "raylaunch", "run", *options, str(path), stage.backend]
    began = time.monotonic()
    done = subprocess.run(line, capture_output=True, text=True, timeout=min(CALL_SECONDS, stage.left()), check=False)
    assert done.returncode == 0, done.stderr[-1000:]
    return time.monotonic() - began, "`raylaunch run` with one step of DDP"


def barrier(stage: Stage) -> Found:
    """Begin with a barrier: if there are enough GPUs, on nodes with 3 and 2, where torch guesses wrong devices."""
    if stage.gpus < 5:
        return stage.call(barrier_first, stage.gpus)[0], "a run that begins with a barrier, on one node"
    labels = {"check": "barrier"}
    nodes = [stage.add_node(gpus, labels=labels) for gpus in (slice(0, 3), slice(3, 5))]
    try:
        seconds, _ = stage.call(barrier_first, 5, label_selector=labels)
    finally:
        stage.cluster.kill_nodes(nodes)
    return seconds, "a run that begins with a barrier, on nodes with 3 and 2 GPUs"


def sleeping_rank(stage: Stage) -> Found:
    """Check that a rank that sleeps is named as hung, while the others wait for their GPUs."""
    stage.start(stage.gpus, spares=0, isolation="process", timeouts=raylaunch.Timeouts(hang=5))
    at = time.monotonic()
    stage.order("sleep")
    seconds = stage.next_group(stage.gpus) - at
    stage.end(rf"^rank {stage.gpus - 1} \(.*?\) hung")
    return seconds, "a rank's sleep to the next all-reduce, with `Timeouts(hang=5)`"


def lost_node(stage: Stage) -> Found:
    """Kill a node whose ranks use sockets. torch's watchdog then ends the survivor, which must not count as a cause."""
    if stage.gpus < 2:
        raise SkippedError("needs 2 GPUs")
    node = stage.add_node(slice(-1, None))
    stage.start((1, 2), workers_per_node=1, spares=1, grow=False, env=ONLY_SOCKETS)
    stage.wait_for_spares(2)
    at = time.monotonic()
    stage.cluster.kill_node(node)
    seconds = stage.next_group(1) - at
    stage.end(f"node {node.node_id[:8]} was lost")
    return seconds, "a node's death to the survivor's next all-reduce"


def large_state(stage: Stage) -> Found:
    """Run `benchmarks.large_state` on two nodes with one GPU each. This check leaves a node behind, so it is last."""
    if stage.gpus < 2:
        raise SkippedError("needs 2 GPUs")
    from benchmarks.large_state import SNAPSHOT_STALL, Workload, measure, report  # This module needs torch.

    workload = Workload(device="cuda") if stage.real else Workload(gb=0.01, tensors=40, step_seconds=0.1)
    figures = measure(
        stage.cluster,
        workload,
        add_node=lambda: stage.add_node(slice(-1, None)),
        seconds=stage.left(),
        use_gpu=True,
        backend=stage.backend,
        env=ONLY_SOCKETS,
        log_dir=stage.folder,
    )
    stage.large_state_table = report(workload, figures)
    return figures[SNAPSHOT_STALL], f"a snapshot of {workload.gb:g} GB on two GPUs; the next table has all figures"


#: The checks by name. Checks in one dict share a run.
CHECKS: tuple[dict[str, Callable[[Stage], Found]], ...] = (
    {"group on all GPUs": group, "spares without CUDA context": spares, "killed rank": killed, "hung kernel": hung},
    {"device masks": masks},
    {"fork safety": forks},
    {"backward": backward},
    {"State": state},
    {"script": script},
    {"barrier": barrier},
    {"sleeping rank": sleeping_rank},
    {"lost node": lost_node},
    {"large State": large_state},
)


def rows(stage: Stage) -> Iterator[tuple[str, str, str, str]]:
    """Run the checks. Yields the table's rows."""
    for checks in CHECKS:
        failed = ""
        for name, check in checks.items():
            if failed:
                yield name, "not reached", "", f"after: {failed}"
                continue
            try:
                seconds, what = check(stage)
            except SkippedError as why:
                yield name, "skipped", "", str(why)
            except Exception as error:  # any error: the other checks are still useful
                failed = name
                yield name, "**failed**", "", f"{type(error).__name__}: {error}"
            else:
                yield name, "ok", f"{seconds:.2f}", what
        if failed:
            stage.cluster.disconnect()  # which ends the run
            stage.cluster.connect()


def main() -> None:
    parser = argparse.ArgumentParser(prog="python -m benchmarks.gpu_check", description=__doc__.partition("\n")[0])
    parser.add_argument("--fake", type=int, default=0, metavar="GPUS", help="number of fake GPUs, on CPUs with gloo")
    fake: int = parser.parse_args().fake
    began = time.monotonic()
    os.environ["RAY_ENABLE_AUTO_CONNECT"] = "0"  # read when ray is imported: don't connect to another cluster
    gpus = fake or count_gpus()
    folder = tempfile.mkdtemp(prefix="gpu-check-")
    Path(folder, "asks_for_gpus.py").write_text(ASKS)
    sys.path.append(folder)  # functions use the driver's sys.path
    os.environ["PYTHONPATH"] = os.pathsep.join(filter(None, (ROOT, os.environ.get("PYTHONPATH"))))  # for Ray's workers
    if fake:
        os.environ[FAKE_GPUS] = "1"
    from raylaunch.testing import LocalCluster

    table = ["| check | result | seconds | what was timed |", "|---|---|---|---|"]
    well = True
    with LocalCluster(nodes=1, cpus=2 * gpus + 2, gpus=gpus) as cluster:
        stage = Stage(cluster=cluster, gpus=gpus, real=not fake, folder=folder, until=began + LIMIT_SECONDS)
        for row in rows(stage):
            table.append(f"| {' | '.join(' '.join(cell.replace('|', '/').split()) for cell in row)} |")
            print(table[-1], flush=True)
            well = well and row[1] in ("ok", "skipped")
    if stage.large_state_table:
        table += ["", stage.large_state_table]
    print("", surroundings(), "", *table, "", f"{time.monotonic() - began:.0f} s in all.", sep="\n")
    if not well:
        print(f"The ranks' output and the journals of the runs are in {folder}")
        sys.exit(1)
    shutil.rmtree(folder)


def count_gpus() -> int:
    """Return the number of GPUs that torch can use. Ends the program if there is none."""
    try:
        import ray  # noqa: F401 - checks that it is installed
        import torch
    except ImportError as error:
        no_gpu(f"{sys.executable} lacks {error.name}: `make PYTHON=... gpu-check` with a Python that has torch and ray")
    if not torch.backends.cuda.is_built():
        no_gpu(f"torch {torch.__version__} was built without CUDA")
    if not torch.cuda.is_available():
        no_gpu(f"torch {torch.__version__} can't use any GPU on this machine. Does `nvidia-smi` list one?")
    return int(torch.cuda.device_count())


def no_gpu(why: str) -> NoReturn:
    print(f"No GPU to check: {why}", file=sys.stderr)
    sys.exit(2)


def surroundings() -> str:
    """Return the date and the versions."""
    import ray
    import torch

    built = f"CUDA {torch.version.cuda}" if torch.version.cuda else "without CUDA"
    driver = Path("/sys/module/nvidia/version")
    versions = [f"Python {platform.python_version()}", f"torch {torch.__version__} ({built})", f"ray {ray.__version__}"]
    versions += [f"driver {driver.read_text().strip()}"] if driver.exists() else []
    return f"{time.strftime('%Y-%m-%d')}; raylaunch {raylaunch.__version__}, {', '.join(versions)}."


if __name__ == "__main__":
    main()
