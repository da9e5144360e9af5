"""Every rank of a function is an ordinary Ray actor in its bundle, and Ray's tools understand it."""

from __future__ import annotations

import asyncio
import enum
import os
import signal
import subprocess
import sys
import time
import zipfile
from multiprocessing.shared_memory import SharedMemory
from pathlib import Path

import psutil
import pytest
import ray
import torch.distributed as dist

import raylaunch
from raylaunch._internal.core.driver.nodes import Nodes
from raylaunch._internal.core.protocol.config import WorkerConfig
from raylaunch._internal.core.system.paths import log_root
from tests.helpers.harness import LONGEST, eventually, runs

pytestmark = pytest.mark.nightly

WITHOUT_TORCH = {"backend": None, "preload": None}


@pytest.fixture(scope="module")
def gpu_node(clusters):
    """A node with four fake GPUs."""
    yield clusters.take({"nodes": 1, "cpus": 4, "gpus": 4})
    clusters.give_back()


def actors_of(run) -> dict[int, str]:
    """Return the names of a run's living workers by pid, from the table that `ray list actors` shows."""
    actors = ray._private.state.actors().values()
    return {one["Pid"]: one["Name"] for one in actors if one["State"] == "ALIVE" and one["Name"].startswith(run.id)}


@pytest.mark.matrix
def test_ranks_and_spares_are_actors(gpu_node, start, gate, capfd):
    """Rank 1 is killed, and the spares take over."""
    end = gate("end")

    def train():
        context = ray.get_runtime_context()
        assert ray.util.get_current_placement_group().bundle_count == 2
        assert ("safetensors" in sys.modules) == (raylaunch.get_context().generation == 2), "spares import it too"
        import safetensors  # noqa: F401 - a small known library
        import threadpoolctl

        assert {pool["num_threads"] for pool in threadpoolctl.threadpool_info()} == {1}
        assert ray.get_gpu_ids() == [raylaunch.get_context().local_rank]

        raylaunch.get_context().progress(1)
        while not end.exists():
            time.sleep(0.01)
        try:
            os.kill(os.getpid(), signal.SIGTERM)
            signal.pause()
        except SystemExit:
            assert signal.alarm(0) == 0, "Ray's handler would abort the process while it saves"
            return os.getpid(), psutil.Process().parent().name(), context.get_job_id(), context.get_actor_id()

    run = start(train, num_workers=2, spares="auto", use_gpu=True, backend="gloo", no_restart_on=(AssertionError,))
    ranks = run.running(1, spares=2).members
    names = actors_of(run)
    for rank, member in ranks.items():
        assert names.pop(member.process.pid).startswith(f"{run.id} rank {rank} of 2")
        (log,) = Path(log_root()).parent.glob(f"worker-*-{member.process.pid}.out")
        assert str(run.journal.resolve().parent / "generation_1" / str(rank) / "stdout.log") in log.read_text()
    gpu_node.kill_worker(run, 1)
    run.running(2)
    end.touch()
    result = run.result()
    assert "SIGKILL" in result.recoveries[0].cause
    for rank, (pid, parent, job, actor) in enumerate(result):
        assert names[pid].startswith(f"{run.id} spare for rank {rank} of 2")
        assert (parent, job) == ("raylet", ray.get_runtime_context().get_job_id())
        assert actor
    shown = "".join(capfd.readouterr())
    assert "Worker PID" not in shown, "Ray's notices suggest wrong causes"
    assert "stdout.log" not in shown, "the actors' logs stay off the console"


def test_variables_take_effect_and_secrets_stay_hidden(gpu_node, start):
    """Python and numpy read these variables before any code of an actor runs. Options may be the user's enums."""
    own = enum.Enum("Own", {name: name for name in ("torch", "gloo", "PACK", "CPU", "KEY", "secret")}, type=str)

    def train():
        import threadpoolctl

        threads = {pool["num_threads"] for pool in threadpoolctl.threadpool_info()}
        return sys.flags.hash_randomization, threads, os.environ["KEY"], str(ray.get_runtime_context().runtime_env)

    run = start(
        train,
        env={"PYTHONHASHSEED": "0", own.KEY: own.secret},
        runtime_env={"env_vars": None},  # Ray allows None here.
        resources_per_worker={own.CPU: 2},
        spares="auto",  # With spares, each actor takes one CPU.
        backend=own.gloo,
        preload=(own.torch,),
        placement_strategy=own.PACK,
    )
    ((randomized, threads, key, shown),) = run.result()
    assert (randomized, threads, key) == (0, {2}, "secret")
    assert "secret" not in shown


def test_ray_names_the_gpu_that_two_ranks_share(gpu_node, start):
    def train():
        return ray.get_gpu_ids(), raylaunch.get_context().local_rank, os.environ["CUDA_VISIBLE_DEVICES"]

    options = {"resources_per_worker": {"GPU": 0.5}, "workers_per_node": 2, **WITHOUT_TORCH}
    assert list(start(train, num_workers=2, use_gpu=True, **options).result()) == [([0], 0, "0")] * 2


def test_ranks_of_one_bundle_have_their_gpus_after_ray_kill(gpu_node, start):
    def train():
        context = raylaunch.get_context()
        if context.generation == 1:
            if context.rank == 1:
                ray.kill(ray.get_runtime_context().current_actor)
            signal.pause()
        return ray.get_gpu_ids(), context.local_rank, os.environ["CUDA_VISIBLE_DEVICES"]

    result = start(train, num_workers=2, workers_per_node=2, use_gpu=True, **WITHOUT_TORCH).result()
    assert result.restart_count == 1
    assert result.recoveries[0].cause.startswith("rank 1")
    assert list(result) == [([0], 0, "0,1"), ([1], 1, "0,1")]


@pytest.mark.matrix
def test_a_ranks_shared_memory_is_freed(gpu_node, start, tmp_path):
    """Also if the resource tracker is slow, as on a busy node. The other child is only known by its process group."""
    (tmp_path / "sitecustomize.py").write_text("import time; time.sleep(3)")

    def train():
        os.environ["PYTHONPATH"] = str(tmp_path)
        return SharedMemory(create=True, size=4096).name, subprocess.Popen(["/bin/sleep", "1000"], env={}).pid

    ((name, child),) = start(train, **WITHOUT_TORCH).result()
    segment = Path("/dev/shm", name)
    try:
        eventually(lambda: not segment.exists(), "the segment is unlinked")
    finally:
        segment.unlink(missing_ok=True)
    eventually(lambda: not runs(child), "the child has ended")


def test_a_rank_that_outlives_sigkill_is_replaced_on_its_two_gpus(gpu_node, start):
    """Its actor has all resources of the bundle. A tracer holds it in its exit, as a driver in the kernel might."""
    ptrace_seize, ptrace_o_traceexit = 0x4206, 0x40

    def train():
        if raylaunch.get_context().generation == 1:
            signal.pause()
        return sorted(ray.get_gpu_ids()), raylaunch.get_context().local_rank, os.environ["CUDA_VISIBLE_DEVICES"]

    options = {"resources_per_worker": {"GPU": 2}, "virtual_local_rank": True, **WITHOUT_TORCH}
    run = start(train, num_workers=2, use_gpu=True, **options)
    stuck = run.running(1).members[0].process.pid
    program = f"""
import ctypes, sys
print(ctypes.CDLL(None).ptrace({ptrace_seize}, {stuck}, 0, {ptrace_o_traceexit}), flush=True)
sys.stdin.read()
"""
    with subprocess.Popen([sys.executable, "-c", program], stdin=subprocess.PIPE, stdout=subprocess.PIPE) as tracer:
        is_traced = tracer.stdout.readline() == b"0\n"
        gpu_node.kill_worker(run, 1)
        run.wait_for_event("WorkerReturned")
        is_still_running = runs(stuck)
    result = run.result()
    assert result.restart_count == 1
    assert list(result) == [([0, 1], 0, "0,1"), ([2, 3], 0, "2,3")]
    if not is_traced:
        pytest.skip("ptrace is not permitted")
    assert is_still_running


def test_an_actor_that_cannot_start_is_explained(gpu_node, start, tmp_path):
    """The actor dies in its constructor. A failed start frees the bundle for the next attempt."""
    (tmp_path / "sitecustomize.py").write_text("import os; os.setpgid = lambda *_: os._exit(1)")
    runtime_env = {"env_vars": {"PYTHONPATH": str(tmp_path)}}
    run = start(os.getpid, runtime_env=runtime_env, **WITHOUT_TORCH)
    assert "its actor died during startup" in run.error().message


def test_an_agent_that_cannot_report_is_killed(gpu_node):
    @ray.remote(num_cpus=0)
    class Agent:
        async def next_reply(self, *_):
            raise MemoryError

        async def pid(self):
            return os.getpid()

    agent = Agent.remote()
    pid = ray.get(agent.pid.remote())

    async def main() -> None:
        lost = asyncio.Event()
        config = WorkerConfig(**dict.fromkeys(WorkerConfig.__dataclass_fields__) | {"ray_options": {}})
        nodes = Nodes(config, print, lambda *_: lost.set(), None)
        nodes._start_agent = lambda *_: agent
        nodes.send("node", (), {})
        await asyncio.wait_for(lost.wait(), LONGEST)

    asyncio.run(main())
    eventually(lambda: not runs(pid), "the agent has ended")


def test_an_error_in_an_agents_background_task_is_shown_once(gpu_node, start, tmp_path, caplog):
    """The cluster doesn't forward the output of actors, as in the run of a script."""
    (tmp_path / "sitecustomize.py").write_text(
        "from raylaunch._internal.core.node.worker import NodeWorker\n"
        "NodeWorker._resume = lambda worker: 1 / (not worker._is_spare)"
    )
    run = start(os.getpid, num_workers=2, runtime_env={"env_vars": {"PYTHONPATH": str(tmp_path)}}, **WITHOUT_TORCH)
    assert run.result().restart_count == 0
    assert sum("ZeroDivisionError" in message for message in caplog.messages) == 1


def test_actors_that_are_still_starting_are_ended(gpu_node, start):
    run = start(time.sleep, args=(600,), num_workers=2, run_id="brief")
    eventually(lambda: "brief" in str(ray.util.list_named_actors(True)).replace(":brief:", ""), "an actor")
    coordinator = ray.get_actor("raylaunch:brief:coordinator", namespace="raylaunch")
    coordinator.request_stop.remote(at_once=False)  # `raylaunch stop` would take longer than the actors' start.
    assert isinstance(run.error(), raylaunch.RunStoppedError)


def test_the_jobs_setup_runs_before_the_function(gpu_node):
    """Also if the function doesn't use Ray."""
    program = f"""
import logging, os, ray, raylaunch
def hook():
    os.environ["SET_BY_HOOK"] = "yes"
ray.init(
    {gpu_node.address!r},
    runtime_env=dict(worker_process_setup_hook=hook),
    logging_config=ray.LoggingConfig(log_level="ERROR"),
)
options = dict(spares=0, backend=None, preload=None)
result = raylaunch.run(lambda: (os.environ["SET_BY_HOOK"], logging.getLogger().level), **options)
assert result[0] == ("yes", logging.ERROR)
"""
    subprocess.run([sys.executable, "-c", program], check=True)


def test_ranks_with_pip_packages_are_actors(gpu_node, start, tmp_path):
    wheel = tmp_path / "extra-1-py3-none-any.whl"
    with zipfile.ZipFile(wheel, "w") as files:
        files.writestr("extra.py", "")
        files.writestr("extra-1.dist-info/METADATA", "Metadata-Version: 2.1\nName: extra\nVersion: 1\n")
        files.writestr("extra-1.dist-info/WHEEL", "Wheel-Version: 1.0\nRoot-Is-Purelib: true\nTag: py3-none-any\n")
        files.writestr("extra-1.dist-info/RECORD", "")

    def train():
        task = ray.remote(lambda: __import__("extra").__file__).options(num_cpus=0)
        assert ray.get(task.remote()) == __import__("extra").__file__
        return ray.get_runtime_context().get_actor_id()

    assert all(start(train, runtime_env={"pip": [str(wheel)]}, spares=0, max_restarts=0).result(400))


@pytest.mark.frameworks
@pytest.mark.filterwarnings("ignore::DeprecationWarning")  # Ray Data 2.60 warns about its own defaults
def test_ray_data_feeds_every_generation(gpu_node, start):
    """Rank 0 splits the data, so the number of parts follows the world size."""
    import ray.data

    def train(dataset):
        parts = [dataset.streaming_split(dist.get_world_size(), equal=True) if dist.get_rank() == 0 else None]
        pickled = [ray.cloudpickle.dumps(parts[0])]
        dist.broadcast_object_list(pickled)
        rows = []
        for batch in ray.cloudpickle.loads(pickled[0])[dist.get_rank()].iter_torch_batches(batch_size=10):
            rows += batch["id"].tolist()
            if raylaunch.get_context().generation == 1 and dist.get_rank() == 1:
                os.kill(os.getpid(), signal.SIGKILL)
        dist.barrier()
        return rows

    result = start(train, args=(ray.data.range(100),), num_workers=2, max_restarts=1).result()
    assert result.restart_count == 1
    assert sorted(result[0] + result[1]) == list(range(100))
