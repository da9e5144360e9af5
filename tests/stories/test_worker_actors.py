"""A worker that imports Ray becomes an actor in its bundle. Its process stays what it was."""

from __future__ import annotations

import io
import os
import signal
import subprocess
import sys
import time
import zipfile
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import psutil
import pytest
import ray
import torch.distributed as dist
from harness import journal_lines

import raylaunch
from raylaunch import ray_private
from raylaunch.rank.worker_actor import MARK


@pytest.mark.matrix
def test_importing_ray_makes_a_rank_an_actor(one_node, start):
    """Rank 0 imports it on the main thread, rank 1 on many other threads at once."""

    def process():
        status = Path("/proc/self/status").read_text().splitlines()
        # Signals 1 to 16. On Python 3.13, Ray imports readline, which handles SIGWINCH.
        signals = [line[-4:] for line in status if line.startswith(("SigBlk", "SigCgt"))]
        files = [os.readlink(f"/proc/self/fd/{number}") for number in (1, 2)]
        variables = [os.environ[name] for name in ("CUDA_VISIBLE_DEVICES", "OMP_NUM_THREADS")]
        paths = [path for path in sys.path if "thirdparty_files" not in path]  # which any import of Ray adds
        return signals, files, variables, psutil.Process().cmdline(), os.nice(0), sys.stdout, sys.argv, paths[:2]

    def use_ray(seconds):
        time.sleep(seconds)  # so that some imports begin during the handover
        import ray

        return ray.get(ray.put(True))

    def train():
        assert "ray" not in sys.modules
        sys.path.insert(0, "vendor")
        sys.stdout = io.TextIOWrapper(sys.stdout.detach())
        before = process()
        if dist.get_rank() == 1:
            with ThreadPoolExecutor(15) as pool:
                assert all(pool.map(use_ray, [tenths / 10 for tenths in range(15)]))
        import ray.dag

        assert process() == before
        context = ray.get_runtime_context()
        assert ray.util.get_current_placement_group().bundle_count == 2
        try:
            os.kill(os.getpid(), signal.SIGTERM)
            signal.pause()
        except SystemExit:
            assert signal.alarm(0) == 0, "Ray's handler would abort the process while it saves"
            return context.get_job_id(), context.get_actor_id(), os.environ["RAY_DATA_SETTING"]

    options = {"num_workers": 2, "spares": 0, "max_restarts": 0}
    result = start(train, runtime_env={"env_vars": {"RAY_DATA_SETTING": "on"}}, **options).result()
    jobs, actors, settings = zip(*result, strict=True)
    assert set(jobs) == {ray.get_runtime_context().get_job_id()}
    assert len(set(actors) - {None}) == 2
    assert settings == ("on", "on")


@pytest.mark.matrix
def test_spares_become_actors_before_they_are_needed(one_node, start, gate, capfd):
    """Generation 2 has a spare from before the first import of Ray, generation 3 one from after it."""
    go, imported = gate("go"), gate("imported")

    def train():
        generation = raylaunch.get_context().generation
        assert ("ray" in sys.modules) == (generation > 1)
        while not go.exists():
            time.sleep(0.01)
        import ray

        assert ray.get_runtime_context().get_actor_id()
        imported.touch()
        while generation < 3:
            time.sleep(1)

    run = start(train, num_workers=1, spares=1, no_retry=(AssertionError,))
    run.running(1, spares=1)
    go.touch()
    run.wait_until(imported.exists, "the import")
    for generation in (1, 2):
        run.running(generation, spares=1)
        one_node.kill_worker(run, 0)
    assert ["SIGKILL" in one.cause for one in run.result().recoveries] == [True, True]
    assert "Worker PID" not in "".join(capfd.readouterr()), "Ray's notices suggest wrong causes"


@pytest.mark.slow
@pytest.mark.parametrize(
    "option", ["runtime_env={'worker_process_setup_hook': hook}", "logging_config=ray.LoggingConfig(log_level='ERROR')"]
)
def test_the_jobs_setup_runs_before_the_function(one_node, option):
    """Also if the function doesn't use Ray."""
    program = f"""
import logging, ray, raylaunch
def hook():
    logging.getLogger().setLevel("ERROR")
ray.init({one_node.address!r}, {option})
assert raylaunch.run(lambda: logging.getLogger().level, spares=0)[0] == logging.ERROR
"""
    subprocess.run([sys.executable, "-c", program], check=True)


@pytest.mark.slow
def test_tasks_of_all_ranks_have_one_environment(one_node, start, tmp_path):
    """Otherwise they couldn't share Ray's processes. It has the user's variables."""
    (tmp_path / "sitecustomize.py").write_text("import sys; sys.customized = True")

    def train():
        assert ray.get_runtime_context().get_actor_id()
        task = ray.remote(num_cpus=0)(lambda: sys.customized and ray.get_runtime_context().runtime_env["env_vars"])
        return ray.get([task.remote(), task.options(runtime_env={"env_vars": {"OWN": "1"}}).remote()])

    runtime_env = {"env_vars": {"PYTHONPATH": str(tmp_path)}}
    one, other = start(train, num_workers=2, spares=0, runtime_env=runtime_env, max_restarts=0).result()
    assert one == other == [one[0], {**one[0], "OWN": "1"}]


@pytest.fixture
def preload_with(tmp_path, monkeypatch):
    """Return a function that returns `preload` with a module of this code, which can disturb the handover."""

    def preload_with(code):
        (tmp_path / "disturbs.py").write_text(f"import os\nfrom raylaunch import ray_private\n{code}")
        monkeypatch.syspath_prepend(tmp_path)
        return ("torch", "disturbs")

    return preload_with


def rays_processes():
    """Return the states of the processes that Ray has started for workers' actors, and that haven't registered."""
    found = psutil.process_iter(["cmdline", "status", "ppid"])
    ours = {child.pid for child in psutil.Process().children()}  # the raylets
    return [one.info["status"] for one in found if one.info["ppid"] in ours and MARK in str(one.info["cmdline"])]


@pytest.mark.slow
@pytest.mark.usefixtures("one_node")
@pytest.mark.parametrize("why", ["untested release", "no handover"])
def test_otherwise_a_rank_connects_as_a_driver(start, monkeypatch, caplog, preload_with, why):
    def train(data):
        return ray.get(data), ray.get_runtime_context().get_actor_id()

    preload = ("torch",)
    if why == "untested release":
        monkeypatch.setattr(ray_private, "HANDOVER_RELEASES", ())
    else:
        preload = preload_with("ray_private.worker_arguments = lambda *_: []")
    run = start(train, args=(ray.put(7),), preload=preload, spares=0, max_restarts=0)
    assert list(run.result()) == [(7, None)]
    notes = "".join(line.get("note", "") for line in journal_lines(run.journal))
    assert ray.__version__ in notes if why == "untested release" else "actor" in caplog.text


@pytest.mark.slow
def test_only_rays_process_has_a_time_limit(one_node, start, preload_with):
    """The registration includes the job's setup hook, which may take long."""
    preload = preload_with("""
import time
from raylaunch.rank import worker_actor

def register(arguments, register=ray_private.register_worker):
    time.sleep(worker_actor.ACTOR_SECONDS)
    register(arguments)

worker_actor.ACTOR_SECONDS, ray_private.register_worker = 5, register
""")
    assert start(lambda: ray.get_runtime_context().get_actor_id(), preload=preload, spares=0).result()[0]


@pytest.mark.slow
@pytest.mark.matrix
def test_rays_python_may_have_options():
    """With this variable, Ray adds -s to the command line of its workers."""
    program = """
import ray, raylaunch
ray.init("local", num_cpus=1, include_dashboard=False)
assert raylaunch.run(lambda: ray.get_runtime_context().get_actor_id(), spares=0)[0]
"""
    subprocess.run([sys.executable, "-c", program], env={**os.environ, "PYTHONNOUSERSITE": "1"}, check=True)


@pytest.mark.slow
def test_a_worker_that_misses_rays_process_gets_another(one_node, start, preload_with):
    """It may get no CPU time until that process has become the actor."""
    preload = preload_with("""
missed = []

def arguments(command, mark, arguments=ray_private.worker_arguments):
    found = arguments(command, mark)
    missed.extend([found] if found else [])
    return [] if found in missed[:1] else found

ray_private.worker_arguments = arguments
""")

    def train():
        return ray.get_runtime_context().get_actor_id(), len(set(map(tuple, sys.modules["disturbs"].missed)))

    ((actor, processes),) = start(train, preload=preload, spares=0, max_restarts=0).result()
    assert actor
    assert processes == 2


@pytest.mark.slow
def test_ranks_with_pip_packages_are_forked_actors(one_node, start, tmp_path):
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


@pytest.mark.proof
@pytest.mark.filterwarnings("ignore::DeprecationWarning")  # Ray Data 2.60 warns about its own defaults
def test_ray_data_feeds_every_generation(one_node, start):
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
    assert result.restarts == 1
    assert sorted(result[0] + result[1]) == list(range(100))


@pytest.mark.slow
def test_ray_works_at_once_on_drained_nodes(one_node, start, gate):
    """Ray starts no actor there, and a rank that saves has no time to wait for one."""
    node, drained = one_node.add_node(resources={"spot": 1}), gate("drained")

    def train():
        sys.modules["raylaunch.rank.worker_actor"].ACTOR_SECONDS = 3600
        while not drained.exists():
            time.sleep(0.01)
        import ray

        return ray.get(ray.put(7))

    run = start(train, resources_per_worker={"spot": 1}, spares=0)
    run.running()
    one_node.drain_node(node, seconds=600)
    drained.touch()
    assert list(run.result()) == [7]
    one_node.kill_node(node)


@pytest.mark.slow
def test_a_death_during_the_handover_is_noticed(one_node, start, tmp_path, preload_with):
    """The first worker dies when it has stopped Ray's process. Ray itself would wait 60 s for the registration."""
    died = tmp_path / "died"
    preload = preload_with(f"""
def register(arguments, register=ray_private.register_worker):
    if not os.path.exists("{died}"):
        os.mkdir("{died}")
        os.kill(os.getpid(), 9)
    register(arguments)

ray_private.register_worker = register
""")
    (actor,) = start(lambda: ray.get_runtime_context().get_actor_id(), preload=preload).result()
    assert actor
    assert time.time() - died.stat().st_mtime < 30
    assert psutil.STATUS_STOPPED not in rays_processes()
