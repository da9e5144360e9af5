"""`ray job submit` and `ray job stop`, on a cluster of `ray start --head` with token authentication.

test_specification.py submits a job to a cluster without tokens.
"""

from __future__ import annotations

import json
import re
import socket
import subprocess
import sys
import time
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.helpers.documentation import stoppable_entry_point
from tests.helpers.harness import LONGEST, eventually, journal_lines
from tests.helpers.jobs import Job, JobCluster

pytestmark = pytest.mark.nightly

HEAD_VARIABLES = {"NCCL_SOCKET_IFNAME": "lo", "HF_HOME": "/head", "NCCL_DEBUG": "WARN", "WANDB_MODE": "disabled"}


def run_cluster() -> Iterator[JobCluster]:
    # By default, Ray's nodes wait 60 s for a lost head.
    cluster = JobCluster(token=True, RAY_gcs_rpc_server_reconnect_timeout_s="10", **HEAD_VARIABLES)
    try:
        assert cluster.refuses_strangers()
        yield cluster
    finally:
        cluster.end()


@pytest.fixture(scope="module")
def cluster():
    """The cluster that the module's tests share."""
    yield from run_cluster()


@pytest.fixture
def own_cluster():
    """A cluster for one test, which may destroy it."""
    yield from run_cluster()


def nothing_is_left(job: Job, *, port: int | None = None) -> None:
    deadline = time.monotonic() + LONGEST
    while (left := job.leftovers(port=port)) and time.monotonic() < deadline:
        time.sleep(0.5)
    assert not left


#: A module that the workers can get only from the job's working directory.
MODEL = """
import os

def train(say):
    import columns
    assert os.path.exists("columns.py")  # although the driver has left the working_dir
    say("module", columns.__file__)
    load(12)

def load(depth):
    if depth == 0:
        raise ValueError("no such column: price")
    parse(depth - 1)

def parse(depth):
    load(depth)
"""


def test_a_failed_job_ends_with_its_cause(cluster, tmp_path):
    script = "import model, os\nos.chdir('/')\n"
    script += "raylaunch.run(model.train, args=(say,), num_workers=1, spares=0, max_restarts=0)\n"
    job = Job(cluster, tmp_path, script, model=MODEL, columns="")
    submitted = job.submit_by_cli()
    assert submitted.returncode == 1, submitted
    info = job.info()
    assert info["status"] == "FAILED"
    assert info["driver_exit_code"] == 1
    module = (job.gates / "module").read_text()
    assert module.startswith(f"{cluster.folder}/ray/session_")  # Ray's copy, not the folder that was submitted

    cause = f"rank 0 (node {socket.gethostname()}, pid "
    what = "raised ValueError: no such column: price"
    log = job.log()
    # The journal's path and the failing line follow, and sometimes Ray's own messages about killed workers.
    assert any(cause in line and what in line for line in log.splitlines()[-10:]), log
    for shown in (info["message"], submitted.stdout):  # what `ray job status` says, and what the user looks at
        assert cause in shown, shown
        assert what in shown, shown
        assert 'raise ValueError("no such column: price")' in shown, shown
    assert "/raylaunch/_internal/" not in log
    assert log.count("ValueError: no such column") == 2  # in the traceback and in the summary
    assert len(info["message"].splitlines()) < 13 < len(log.splitlines())  # Ray keeps the last lines only

    (line,) = [line for line in log.splitlines() if line.startswith("journal: ")]
    journal = Path(line.removeprefix("journal: "))
    assert journal.is_relative_to(cluster.folder / "ray")  # by default among Ray's logs
    assert any(line.get("event") == "WorkerFailed" for line in journal_lines(journal))
    nothing_is_left(job)


#: Trains until it is stopped, and has a child in its own session, as some loaders have. Rank 1 ignores SIGTERM.
#: The script's beginning must define the run's further `options`, and a function `look` that each rank calls.
TRAIN = """
def train():
    context = raylaunch.get_context()
    subprocess.Popen(["sleep", "1000"], start_new_session=True)
    if context.rank == 1:
        signal.signal(signal.SIGTERM, signal.SIG_IGN)
    look()
    say(f"port-{context.rank}", context._master_port)
    try:
        wait_for("never")
    finally:
        time.sleep(4)  # This is longer than the 3 s that `ray job stop` waits by default.
        say(f"saved-{context.rank}")

timeouts = raylaunch.Timeouts(shutdown=600)
raylaunch.run(train, num_workers=2, spares=0, run_id=run_id, log_dir=log_dir, timeouts=timeouts, **options)
"""


def start_training(job: Job) -> int:
    """Submit, and wait until both ranks train; return the port of the group's store."""
    job.submit_by_sdk()
    port = int(job.wait_for("port-0"))
    job.wait_for("port-1")
    found = job.leftovers(port=port)
    # Make sure that the check can fail: everything that must be gone later is found now.
    for what in ("main.py", "rank 1 of 2", "ray::CoordinatorActor", "ray::NodeAgent", "sleep 1000"):
        assert any(what in entry for entry in found if entry.startswith("process")), found
    assert f"port {port}" in found
    for what in ("actor CoordinatorActor ALIVE", "actor JobSupervisor ALIVE", "placement group raylaunch:"):
        assert any(entry.startswith(what) for entry in found), found
    return port


def stop(job: Job) -> None:
    stopped = job.cluster.cli("stop", job.id)
    assert stopped.returncode == 0, stopped
    assert job.ended()["status"] == "STOPPED"


def test_job_stop_lets_ranks_save_and_leaves_nothing(cluster, tmp_path):
    """Rank 0 saves in time. The run still waits for rank 1 when Ray kills the driver."""
    job = Job(cluster, tmp_path, f"options = dict()\ndef look(): ...\n{TRAIN}")
    job.runtime_env["env_vars"]["RAY_JOB_STOP_WAIT_TIME_S"] = "10"
    port = start_training(job)
    stop(job)
    nothing_is_left(job, port=port)
    assert (job.gates / "saved-0").exists()
    assert "stopping: `ray job stop`" in job.log()
    command = [sys.executable, "-m", "raylaunch", "status", job.id]
    status = subprocess.check_output(command, env={**cluster.environment, "RAY_ADDRESS": cluster.address}, text=True)
    assert "stopped   by `ray job stop`" in status


#: Two ranks need at least one whole step to agree on a stop, which exceeds both Ray's default and `timeouts.save`.
SLOW_STEPS = """
def train():
    with raylaunch.State({"seen": 0}, path=gates / "checkpoints") as state:
        for step in state.steps(1000):
            say(f"step-{step}-{raylaunch.get_context().rank}")
            time.sleep(3.1)

timeouts = raylaunch.Timeouts(save=1, shutdown=1)
preload = ["raylaunch.state._state"]
raylaunch.run(train, num_workers=2, spares=0, isolation="process", preload=preload, timeouts=timeouts)
"""


def test_slow_steps_are_saved_with_the_advised_wait_time(cluster, tmp_path):
    (tmp_path / "warned").mkdir()
    warned = Job(cluster, tmp_path / "warned", SLOW_STEPS)
    warned.entrypoint.insert(0, "RAY_JOB_STOP_WAIT_TIME_S=600")  # Ray ignores a value that the entry point sets.
    warned.submit_by_sdk()
    warned.wait_for("step-3-0")
    advice = eventually(lambda: re.search(r"(RAY_\w+)=(\d+) or more", warned.log()), "the warning is shown")
    stop(warned)
    assert "have 3 s" in warned.log()

    (tmp_path / "advised").mkdir()
    advised = Job(cluster, tmp_path / "advised", SLOW_STEPS)
    advised.runtime_env["env_vars"][advice[1]] = advice[2]
    advised.submit_by_sdk()
    advised.wait_for("step-3-0")
    stop(advised)
    assert list(advised.gates.glob("checkpoints/*/.committed")), advised.log()
    assert "or more" not in advised.log()


def test_the_example_for_clusters_succeeds_as_a_job(cluster, tmp_path):
    job = Job(cluster, tmp_path, "")
    job.code = Path(__file__).parents[3] / "examples"
    checkpoints = tmp_path / "checkpoints"
    job.entrypoint[1:] = ["cluster_job.py", "--cpu", "--workers=1", "--steps=100", f"--checkpoints={checkpoints}"]
    job.submit_by_sdk()
    info = job.ended()
    assert info["status"] == "SUCCEEDED", job.log()
    assert info["driver_exit_code"] == 0
    assert "of the images recognized" in job.log()  # Ray's own messages may follow
    assert "journal" in job.log()
    assert list(checkpoints.glob("step-*100-*"))
    command = [sys.executable, "-m", "raylaunch", "status", "--json", job.id]
    status = json.loads(subprocess.check_output(command, env={**cluster.environment, "RAY_ADDRESS": cluster.address}))
    assert status["ray_job"] == job.id != status["run"]
    nothing_is_left(job)


def test_a_job_whose_entry_point_holds_a_cpu_waits_for_a_limited_time(cluster, tmp_path):
    """The run would fit beside its own entry point, but the entry point of another job holds the other CPU."""
    (tmp_path / "other").mkdir()
    other = Job(cluster, tmp_path / "other", "say('started'); wait_for('end')")
    other.submit_by_sdk(entrypoint_num_cpus=1)
    other.wait_for("started")
    job = Job(cluster, tmp_path, "raylaunch.run(print, spares=0)")
    job.submit_by_sdk(entrypoint_num_cpus=1)

    eventually(lambda: "--entrypoint-num-cpus" in job.log(), "the cause of the wait")
    assert "timeout in" in job.log()
    (other.gates / "end").touch()
    assert job.ended()["status"] == "SUCCEEDED"


def command_job(cluster: JobCluster, folder: Path, command: str, script: str) -> Job:
    """Return a job that starts the script with a subcommand of raylaunch."""
    folder.mkdir()
    job = Job(cluster, folder, script)
    job.entrypoint[:1] = [sys.executable, "-m", "raylaunch", command]
    return job


def submit_documented_entry_point(cluster: JobCluster, folder: Path, script: str) -> Job:
    """Submit the script through a shell, with the entry point that the guide advises for `raylaunch stop`."""
    job = command_job(cluster, folder, "run --spares=0 --max-restarts=0", script)
    job.entrypoint = [stoppable_entry_point(" ".join(job.entrypoint))]
    job.submit_by_shell()
    return job


def test_the_documented_entry_point_succeeds_after_a_stop_but_not_after_a_failure(cluster, tmp_path):
    stopped = submit_documented_entry_point(cluster, tmp_path / "stopped", "say('started'); wait_for('never')")
    stopped.wait_for("started")
    stopping = cluster.cli("submit", "--", sys.executable, "-m", "raylaunch", "stop")
    assert stopping.returncode == 0, stopping
    assert stopped.ended()["status"] == "SUCCEEDED", stopped.log()

    failed = submit_documented_entry_point(cluster, tmp_path / "failed", "raise ValueError('no such column')")
    assert failed.ended()["status"] == "FAILED"
    assert "ValueError: no such column" in failed.log()


def test_a_second_job_with_the_same_command_and_id_is_refused(cluster, tmp_path):
    command = "run --spares=0 --rdzv-id=shared"
    script = "say('started'); wait_for('end')"
    first = command_job(cluster, tmp_path / "first", command, script)
    second = command_job(cluster, tmp_path / "second", command, script)
    second.entrypoint = first.entrypoint
    second.code = first.code
    first.submit_by_sdk()
    first.wait_for("started")

    second.submit_by_sdk()
    assert second.ended()["status"] == "FAILED"
    assert first.id in second.log()
    (first.gates / "end").touch()
    assert first.ended()["status"] == "SUCCEEDED"


@pytest.mark.parametrize(
    ("name", "command", "uses_cluster"),
    [
        ("plain", "run --spares=0 --standalone --num-workers=1:2", True),
        ("wrapped", f"wrap --spares=0 -- {sys.executable} -m torch.distributed.run --standalone", True),
        ("local", "run --spares=0 --standalone --address=local", False),
    ],
    ids=["plain", "wrapped", "local"],
)
def test_standalone_uses_the_cluster_of_its_job(cluster, tmp_path, name, command, uses_cluster):
    earlier_groups = cluster.rows("placement_groups")
    job = command_job(cluster, tmp_path / name, command, "assert os.environ['TEST_RUN'] == run_id")
    job.submit_by_sdk()
    assert job.ended()["status"] == "SUCCEEDED", job.log()
    assert (len(cluster.rows("placement_groups")) > len(earlier_groups)) == uses_cluster


VARIABLES = """
import json

NAMES = "NCCL_SOCKET_IFNAME HF_HOME NCCL_DEBUG WANDB_MODE HF_FOLD HF_JOB HF_ENTRY OMP_NUM_THREADS".split()

def look():
    import library

    assert (library.PLACE, os.path.basename(os.getcwd())) == ("first", "first")
    say(f"seen-{os.environ['RANK']}", json.dumps([os.environ.get(name, "-") for name in NAMES]))

os.chdir("first")
sys.path.insert(0, os.getcwd())
os.environ["HF_FOLD"] = "2"
del os.environ["WANDB_MODE"]
options = dict(workers_per_node=1, resources_per_worker={"CPU": 2}, runtime_env={"env_vars": {"NCCL_DEBUG": "INFO"}})
"""


def test_nodes_keep_their_variables_unless_the_job_changes_them_and_a_lost_head_ends_the_run(own_cluster, tmp_path):
    own_cluster.add_node(NCCL_SOCKET_IFNAME="other,lo", HF_HOME="/other")
    job = Job(own_cluster, tmp_path, VARIABLES + TRAIN, library="PLACE = 'root'")
    (job.code / "first").mkdir()
    (job.code / "first" / "library.py").write_text("PLACE = 'first'")
    job.runtime_env["env_vars"].update(HF_FOLD="1", HF_JOB="passed", HF_ENTRY="passed", PYTHONPATH=str(tmp_path))
    job.entrypoint.insert(0, "HF_ENTRY=entry")
    start_training(job)
    on_head, on_other_node = sorted(json.loads(job.wait_for(f"seen-{rank}")) for rank in (0, 1))
    assert on_head == ["lo", "/head", "INFO", "-", "2", "passed", "entry", "2"]
    assert on_other_node == ["other,lo", "/other", "INFO", "-", "2", "passed", "entry", "2"]

    own_cluster.kill_head()

    eventually(lambda: not job.processes(), "the processes on the other node have ended too")
