"""Jobs on a real Slurm. `make test-slurm` runs these tests, which need root and Debian's packages of Slurm."""

from __future__ import annotations

import json
import re
import sys
from pathlib import Path

import pytest

from tests.helpers import counted_steps
from tests.helpers.counted_steps import Progress
from tests.helpers.harness import eventually
from tests.helpers.several_hosts import AS_NOBODY
from tests.slurm.real_slurm import LOGIN, NODES, Job, Slurm

PROGRAM = counted_steps.__file__
EXAMPLE = Path(__file__).parents[2] / "examples" / "slurm.sh"


def example_with(program: str) -> str:
    """Return the example with another program, and without its GPUs and memory. `submit` overrides its CPUs."""
    script = re.sub(r"#SBATCH --(gpus-per-node|mem)=.*\n", "", EXAMPLE.read_text())
    return re.sub(r"examples/cluster_job\.py --.*(?= &)", program, script)


def wait_for_more_steps(job: Job, progress: Progress) -> None:
    target = progress.last_step() + 3
    job.wait_for(lambda: progress.last_step() >= target, f"step {target}")


def assert_nodes_are_clean(slurm: Slurm) -> None:
    for node in NODES:
        eventually(lambda node=node: not slurm.hosts.ray_processes(node), f"the end of all processes on h{node}", 10)


#: SIGTERM kills both bash and tee before the ranks have saved.
WRAPPED_SCRIPT = """
torchrun --nnodes=2 --node_rank=$SLURM_NODEID --master_addr=h1 --master_port=29500 "$@" 2>&1 | tee $SLURM_NODEID.log
"""


@pytest.mark.nightly
@pytest.mark.parametrize(
    ("slurm", "command", "ending"),
    [("cgroup", "cluster", "preemption"), ("linuxproc", "wrap", "scancel")],
    indirect=["slurm"],
)
def test_the_example_loses_no_step_however_slurm_ends_it(slurm, command, ending):
    progress = Progress(slurm.folder / "training")
    script = example_with(f"{PROGRAM} {progress.folder} 2 2")
    if command == "wrap":
        (slurm.folder / "job.sh").write_text(WRAPPED_SCRIPT)
        script, replacements = re.subn(r"raylaunch cluster .*\n *python -u", "raylaunch wrap -- bash job.sh", script)
        assert replacements == 1
    job = slurm.submit(script)

    def assert_is_requeued_with_current_step(restarts: int) -> None:
        def is_pending_again() -> bool:
            return job.field("Restarts") == str(restarts) and job.field("JobState") == "PENDING"

        job.wait_for(is_pending_again, "the requeue")
        assert progress.saved_step() == progress.last_step(), job.output()
        assert_nodes_are_clean(slurm)

    # `--signal=USR1@120` sends this signal. The training saves, and continues.
    wait_for_more_steps(job, progress)
    step_before_signal = progress.last_step()
    slurm.run("scancel", "--signal=USR1", job.id)
    job.wait_for(lambda: progress.saved_step() >= step_before_signal, "the checkpoint after SIGUSR1")
    wait_for_more_steps(job, progress)

    # The example's `--signal=B:USR1@120` sends this signal, and the job requeues itself.
    slurm.run("scancel", "--batch", "--signal=USR1", job.id)
    assert_is_requeued_with_current_step(restarts=1)
    assert set(re.findall(r"Exited with exit code (\d+)", job.output())) == {"143"}, job.output()

    wait_for_more_steps(job, progress)
    if ending == "preemption":
        # A preemption ends the job as `scontrol requeue` does.
        slurm.submit("#!/bin/sh\n", "--partition=urgent", "--cpus-per-task=8")
        assert_is_requeued_with_current_step(restarts=2)
    else:
        slurm.run("scancel", job.id)
        assert job.wait_for_end()[0] == "CANCELLED"
        assert progress.saved_step() == progress.last_step(), job.output()
        assert_nodes_are_clean(slurm)
    assert not progress.has_repeated_steps()


@pytest.mark.nightly
@pytest.mark.parametrize("slurm", ["cgroup"], indirect=True)
def test_the_example_continues_after_a_drain_and_explains_a_signal_to_all_processes(slurm):
    slurm.kill_on_bad_exit()
    progress = Progress(slurm.folder / "training")
    job = slurm.submit(example_with(f"{PROGRAM} {progress.folder} 1 2"))
    job.wait_for(lambda: any(len(step.hosts) == 2 for step in progress.steps()), "a step on both nodes")

    def terminate(condition: str, host: int) -> None:
        pids = f"scontrol listpids {job.id}.0 | awk '{condition} {{ print $1 }}'"
        slurm.run("sh", "-c", f"kill $({pids}); true", host=host)

    # The drained launcher exits with 143, which is a bad exit for Slurm.
    terminate('$5 == "1"', host=2)
    job.wait_for(lambda: "Exited with exit code 143" in job.output(), "the exit of the second launcher")
    target = progress.last_step() + 30
    job.wait_for(lambda: progress.last_step() >= target, "further steps on the first node")
    assert not progress.has_repeated_steps()

    # Slurm 22.05 lacks SignalChildrenProcesses=yes, which sends a signal to each process of the step, and thus to Ray.
    terminate("NR > 1", host=1)
    job.wait_for(lambda: "SignalChildrenProcesses" in job.output(), "the advice of the first launcher")


TORCHRUN_LINE = """#!/bin/bash
export TMPDIR={tmpdir}
srun raylaunch run --nnodes=1:2 --rdzv-id=sweep --rdzv-backend=c10d --rdzv-endpoint=h1:29400 {program}
"""
SHOWS_RESOURCES = """#!/bin/bash
srun --label bash -c 'raylaunch cluster -- python -c "$0"; echo "launcher exits with $?"; exit 3' '
import json, sys, ray
ray.init()
print("resources:", json.dumps(ray.cluster_resources()))
sys.exit(3)'
"""


@pytest.mark.nightly
def test_torchruns_line_trains_once_beside_another_job(slurm):
    progress = Progress(slurm.folder / "training")
    long_tmpdir = slurm.folder / ("long" * 20)
    long_tmpdir.mkdir()
    job = slurm.submit(TORCHRUN_LINE.format(tmpdir=long_tmpdir, program=f"{PROGRAM} {progress.folder}"))
    wait_for_more_steps(job, progress)

    # A second job on the same nodes has its own cluster, with only the resources of its allocation.
    neighbor = slurm.submit(SHOWS_RESOURCES, "--cpus-per-task=3", "--mem=2000")
    # A third job names the endpoint of the first job.
    intruder = slurm.submit(TORCHRUN_LINE.format(tmpdir="/tmp", program=f"{PROGRAM} {slurm.folder}/other"))
    assert intruder.wait_for_end()[0] == "FAILED"
    assert "--rdzv-endpoint" in intruder.output()
    assert neighbor.wait_for_end() == ("FAILED", "3:0")
    assert neighbor.output().count("launcher exits with 3") == 2, neighbor.output()
    resources = json.loads(re.findall(r"resources: (.*)", neighbor.output())[0])
    assert resources["CPU"] == 6
    assert resources["memory"] + resources["object_store_memory"] == pytest.approx(2 * 2000 * 2**20, rel=0.01)

    # Another user can neither connect nor read the token.
    address = re.findall(r"--gcs-address=(\S+)", " ".join(slurm.hosts.ray_processes(2)))[0]
    connect = f"import ray; ray._raylet.GcsClient(address='{address}').internal_kv_keys(b'', timeout=10)"
    stranger = slurm.hosts.start(2, [*AS_NOBODY, sys.executable, "-c", connect], HOME="/nonexistent")
    assert "AuthenticationError" in stranger.communicate(timeout=120)[0]
    assert (slurm.folder / ".ray/auth_token").stat().st_mode & 0o077 == 0

    assert f"rank 1 has the job {job.id}" in slurm.raylaunch("logs", "--rank=1", host=1)
    slurm.raylaunch("stop", "sweep", host=1)
    assert job.wait_for_end() == ("FAILED", "130:0")
    assert {step.hosts for step in progress.steps()} == {("h1", "h2")}
    assert progress.saved_step() == progress.last_step()
    assert_nodes_are_clean(slurm)

    status = json.loads(slurm.raylaunch("status", "sweep", "--json", host=1))
    assert status["state"] == "stopped"
    # The login node can't see the first node's /tmp.
    slurm.raylaunch("replay", "sweep", host=LOGIN)


@pytest.mark.nightly
def test_a_job_fails_quickly_if_a_followers_ray_cannot_start(slurm):
    # `ray start` imports the class that this variable names.
    job = slurm.submit(
        "#!/bin/bash\n"
        "srun bash -c '[[ $SLURMD_NODENAME == h2 ]] && export RAY_START_HOOK=no_such.module;"
        " exec raylaunch cluster -- true'\n"
    )
    assert job.wait_for_end()[0] == "FAILED"
    assert "Ray has failed to start on h2" in job.output()
    assert "no_such" in job.output()
    assert job.field("RunTime") < "00:02:00", "the head has waited for its timeout"
    assert_nodes_are_clean(slurm)


def test_the_example_continues_after_the_loss_of_either_node(slurm):
    slurm.kill_on_bad_exit()
    progress = Progress(slurm.folder / "training")
    job = slurm.submit(example_with(f"{PROGRAM} {progress.folder} 1 2"))
    job.wait_for(lambda: any(len(step.hosts) == 2 for step in progress.steps()), "a step on both nodes")
    slurm.run("scancel", "--signal=USR1", job.id)
    job.wait_for(progress.saved_step, "a checkpoint")

    # The job's script dies with the first node, so only Slurm can requeue the job.
    slurm.hosts.kill(1)
    job.wait_for(lambda: job.field("Restarts") == "1", "the requeue")
    saved_step = progress.saved_step()
    old_steps = len(progress.steps())
    slurm.start_daemons(1)
    job.wait_for(lambda: any(len(step.hosts) == 2 for step in progress.steps()[old_steps:]), "a step of the new job")
    assert progress.steps()[old_steps].number == saved_step + 1

    kill_raylet = "import psutil; [p.kill() for p in psutil.process_iter(['name']) if p.info['name'] == 'raylet']"
    old_output = len(job.output())
    slurm.run(sys.executable, "-c", kill_raylet, host=2)
    job.wait_for(lambda: "Ray has ended" in job.output()[old_output:], "the error of the second launcher")
    job.wait_for(lambda: progress.steps()[-1].hosts == ("h1",), "a step on the first node alone")
    wait_for_more_steps(job, progress)


#: The parts of AMD's Python module with which Ray 2.60 detects four GPUs.
AMDSMI = """
class AmdSmiInitFlags: INIT_AMD_GPUS = 2
class AmdSmiMemoryType: pass
class AmdSmiLibraryException(Exception): pass
def amdsmi_init(flags): pass
def amdsmi_shut_down(): pass
def amdsmi_get_processor_handles(): return [0, 1, 2, 3]
def amdsmi_get_gpu_id(handle): return 0x7408
"""
USES_GPUS = """#!/bin/bash
export RAYLAUNCH_FAKE_GPUS=1
srun raylaunch cluster -- python -c '
import os, raylaunch
def gpu():
    return int(os.environ["CUDA_VISIBLE_DEVICES"].split(",")[int(os.environ["LOCAL_RANK"])])
print("workers use", list(raylaunch.run(gpu, num_workers=4, use_gpu=True, backend="gloo", spares=0)))'

srun --nodes=1 --ntasks=1 env --unset=CUDA_VISIBLE_DEVICES PYTHONPATH=amd \\
    raylaunch run --no-python sh -c 'echo "one rank sees $CUDA_VISIBLE_DEVICES within ${ROCR_VISIBLE_DEVICES-all}"'

srun --overcommit --ntasks=4 --ntasks-per-node=2 raylaunch run --nproc-per-node=2 --no-python true
"""


@pytest.mark.nightly
def test_a_job_uses_its_part_of_the_gpus_with_one_cpu_per_node(slurm):
    (slurm.folder / "amd").mkdir()
    (slurm.folder / "amd/amdsmi.py").write_text(AMDSMI)
    neighbor = slurm.submit("#!/bin/sh\nsleep infinity\n", "--gpus-per-node=1")
    neighbor.wait_for(lambda: neighbor.field("JobState") == "RUNNING", "the allocation of GPU 0")

    job = slurm.submit(USES_GPUS, "--gpus-per-node=2", cpus=None)
    assert job.wait_for_end() == ("FAILED", "2:0"), job.output()
    assert "workers use [1, 2, 1, 2]" in job.output(), job.output()
    assert "one rank sees 1,2 within all" in job.output(), job.output()
    assert "--ntasks-per-node=1" in job.output()
    assert "has no effect" not in job.output()


#: Slurm orders the two nodes by name, so the job reverses their numbers, as a topology plugin could.
REVERSED_NODES = """#!/bin/bash
srun bash -c 'SLURM_NODEID=$((1 - SLURM_NODEID)) raylaunch run --nnodes=2 --rdzv-backend=c10d \\
    --no-python bash -c "$0"' \\
    'echo "rank $RANK on $(hostname)"'
"""


@pytest.mark.nightly
def test_the_ranks_follow_slurms_numbers_of_the_nodes(slurm):
    job = slurm.submit(REVERSED_NODES)
    assert job.wait_for_end()[0] == "COMPLETED", job.output()
    assert set(re.findall(r"rank (\d) on (h\d)", job.output())) == {("0", "h2"), ("1", "h1")}
