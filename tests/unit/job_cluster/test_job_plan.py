"""A launcher derives its job from its command line and from Slurm's variables, without starting anything."""

from __future__ import annotations

import contextlib
import shlex
import socket
import subprocess
import sys

import pytest

from raylaunch._internal.core.driver import discovery
from raylaunch._internal.core.system import auth_token
from raylaunch._internal.failures.errors import ConfigError
from raylaunch._internal.job_cluster import slurm
from raylaunch._internal.job_cluster.board import FollowerRecord, JobRecord
from raylaunch._internal.job_cluster.follower import check_same_job
from raylaunch._internal.job_cluster.head import check_node_ranks
from raylaunch._internal.job_cluster.job import Endpoint
from raylaunch._internal.job_cluster.slurm import Allocation
from raylaunch._internal.torchrun.job_plan import choose_cluster, job_for_cluster, job_for_run, plan_for_head
from raylaunch._internal.torchrun.parser import parse, parse_cluster_command
from raylaunch._internal.torchrun.plan import plan

#: An address that is reserved for documentation, so no host has it (RFC 5737).
OTHER_HOST = "192.0.2.1"
BATCH_SCRIPT = {"SLURM_JOB_ID": "41", "SLURMD_NODENAME": "gpu07", "SLURM_JOB_NUM_NODES": "4"}
FIRST_TASK = {
    **BATCH_SCRIPT,
    "SLURM_STEP_ID": "0",
    "SLURM_STEP_NODELIST": "gpu[07-09],big1",
    "SLURM_STEP_NUM_NODES": "4",
    "SLURM_STEP_NUM_TASKS": "4",
}
OTHER_TASK = {**FIRST_TASK, "SLURMD_NODENAME": "big1"}
TWO_TASKS_PER_NODE = {**FIRST_TASK, "SLURM_STEP_NUM_TASKS": "8", "SLURM_GPUS_ON_NODE": "2"}


def run_job(options, environ=None):
    args = parse([*shlex.split(options), "train.py"])
    return job_for_run(args, plan(args, environ or {}, "/"), environ or {}, driver=["driver"])


def cluster_job(options, environ=None):
    return job_for_cluster(parse_cluster_command([*shlex.split(options), "--", "python", "a.py"]), environ or {}, "/")


@pytest.mark.parametrize(
    ("options", "endpoint", "may_lead"),
    [
        ("--nnodes=1:2 --rdzv-endpoint=localhost", "localhost:29400", True),
        (f"--nnodes=2 --rdzv-endpoint={socket.gethostname()}:1234", f"{socket.gethostname()}:1234", True),
        (f"--nnodes=2 --rdzv-endpoint={OTHER_HOST}:1234", f"{OTHER_HOST}:1234", False),
        (f"--nnodes=2 --rdzv-endpoint={OTHER_HOST} --rdzv-conf=is_host=1", f"{OTHER_HOST}:29400", True),
        ("--nnodes=2 --rdzv-endpoint=[2001:db8::1]:1234", "[2001:db8::1]:1234", False),
        (f"--nnodes=2 --master-addr={OTHER_HOST} --node-rank=0", f"{OTHER_HOST}:29500", True),
        ("--nnodes=2 --node-rank=1 --master-port=1234", "127.0.0.1:1234", False),
        # Job scripts often pass the same node rank to all nodes by mistake.
        (f"--nnodes=2 --rdzv-backend=c10d --rdzv-endpoint={OTHER_HOST} --node-rank=0", f"{OTHER_HOST}:29400", False),
        (f"--nnodes=1:2 --master-addr={OTHER_HOST} --node-rank=0", f"{OTHER_HOST}:29500", False),
    ],
)
def test_the_endpoint_and_the_head(options, endpoint, may_lead):
    job = run_job(options)
    assert (str(job.endpoint), job.may_lead) == (endpoint, may_lead)


@pytest.mark.parametrize(("backend", "node_rank"), [("static", 0), ("c10d", None)])
def test_the_head_is_node_0_only_in_the_static_form(backend, node_rank):
    assert run_job(f"--nnodes=2 --rdzv-endpoint=localhost --rdzv-backend={backend}").node_rank == node_rank


@pytest.mark.parametrize(
    "options", ["", "--nnodes=2", "--rdzv-endpoint=localhost", "--nnodes=1:2 --rdzv-endpoint=localhost:0"]
)
def test_a_launcher_without_peers_forms_no_cluster_outside_slurm(options):
    assert run_job(options) is None


@pytest.mark.parametrize("options", ["--nnodes=1:4", "--nnodes=4", "--num-workers=8"])
def test_the_tasks_of_a_step_meet_on_its_first_node(options):
    first = run_job(options, FIRST_TASK)
    other = run_job(options, OTHER_TASK)
    assert first.endpoint == other.endpoint
    assert first.endpoint.host == "gpu07"
    assert (first.may_lead, other.may_lead) == (True, False)


def test_a_further_node_does_not_silently_repeat_the_run_on_an_existing_cluster(monkeypatch):
    monkeypatch.setenv("RAY_ADDRESS", "head:1")

    def messages(*options):
        args = parse(["--nnodes=2", *options, "train.py"])
        lines = []
        choose_cluster(args, plan(args, {}, "/"), log=lines.append)
        return lines

    with pytest.raises(ConfigError, match=r"--address=local.*--rdzv-id"):
        messages("--node-rank=1")
    assert messages("--rdzv-endpoint=head")
    assert not messages("--node-rank=1", "--address=local")
    assert not messages("--node-rank=1", "--rdzv-id=a")


@pytest.mark.parametrize(
    ("option", "environ", "forms_cluster"),
    [("--nnodes=1:4", OTHER_TASK, True), ("--nnodes=1", OTHER_TASK, False), ("--nnodes=4", BATCH_SCRIPT, False)],
)
def test_the_tasks_of_a_step_do_not_each_start_a_run_in_a_found_cluster(option, environ, forms_cluster, monkeypatch):
    monkeypatch.delenv("RAY_ADDRESS", raising=False)
    monkeypatch.setattr(discovery, "cluster_to_join", lambda below: "platform:6379")
    for name, value in environ.items():
        monkeypatch.setenv(name, value)

    args = parse([option, "train.py"])
    chosen_plan = choose_cluster(args, plan(args, environ, "/"), log=print)
    assert (chosen_plan.address == "local") == forms_cluster


def test_two_hosts_cannot_have_the_same_node_rank():
    restarted = FollowerRecord(host="h2", node_rank=1)
    followers = [restarted, restarted, FollowerRecord(host="h3"), FollowerRecord(host="h4")]
    check_node_ranks(followers)
    with pytest.raises(ConfigError, match="h2 and h5"):
        check_node_ranks([*followers, FollowerRecord(host="h5", node_rank=1)])


def test_neighboring_jobs_and_steps_have_different_ports():
    steps = [
        {**FIRST_TASK, "SLURM_JOB_ID": str(job), "SLURM_STEP_ID": str(step)} for job in range(500) for step in (0, 1)
    ]
    assert len({slurm.current_step(environ).endpoint.port for environ in steps}) == len(steps)


@pytest.mark.parametrize("options", ["--standalone --nproc-per-node=8", "--nproc-per-node=8"])
def test_a_single_slurm_node_has_a_cluster_of_its_own_with_room_for_its_workers(options):
    job = run_job(options, OTHER_TASK)
    assert (job.endpoint, job.may_lead, job.min_cpus) == (None, True, 8)


def test_cluster_waits_for_all_tasks_unless_it_has_a_minimum():
    assert cluster_job("", FIRST_TASK).min_nodes == 4
    assert cluster_job("--nnodes=2:4", FIRST_TASK).min_nodes == 2


@pytest.mark.parametrize(
    ("make_job", "options", "environ", "advice"),
    [
        (run_job, "--nnodes=5", FIRST_TASK, "Request more nodes"),
        (run_job, "--nnodes=2 --rdzv-endpoint=h1:99999", {}, "HOST:PORT"),
        (run_job, "--rdzv-endpoint=gpu07:29400", OTHER_TASK, "--nnodes=4"),
        (run_job, "--nproc-per-node=2", TWO_TASKS_PER_NODE, "--ntasks-per-node=1"),
        (run_job, "--nnodes=4 --no-use-gpu", TWO_TASKS_PER_NODE, "--ntasks-per-node=1"),
        (run_job, f"--nnodes=4 --rdzv-endpoint={OTHER_HOST}", TWO_TASKS_PER_NODE, "--ntasks-per-node=1"),
        (run_job, "--nnodes=2 --node-rank=2", {}, "from 0"),
        (run_job, f"--master-addr={OTHER_HOST} --master-port=1234 --node-rank=1", {}, "--nnodes"),
        (cluster_job, "", BATCH_SCRIPT, "with srun"),
        (cluster_job, "--nnodes=2", {}, "--rdzv-endpoint"),
        (cluster_job, "", {**FIRST_TASK, "SLURM_STEP_NUM_TASKS": "32"}, "--ntasks-per-node=1"),
    ],
)
def test_a_job_that_cannot_work_is_refused(make_job, options, environ, advice):
    with pytest.raises(ConfigError, match=advice):
        make_job(options, environ)


@pytest.mark.parametrize(
    ("variables", "expected"),
    [
        ({"SLURM_CPUS_ON_NODE": "4", "SLURM_MEM_PER_CPU": "1"}, Allocation(cpus=4, gpus=0, memory_bytes=4 << 20)),
        ({"SLURM_CPUS_ON_NODE": "4", "SLURM_CPUS_PER_TASK": "2", "SLURM_MEM_PER_NODE": "0"}, Allocation(2, 0, None)),
        (
            {"SLURM_GPUS_ON_NODE": "2", "CUDA_VISIBLE_DEVICES": "2,3", "SLURM_MEM_PER_GPU": "1"},
            Allocation(None, 2, 2 << 20),
        ),
        ({"SLURM_GPUS_ON_NODE": "2", "CUDA_VISIBLE_DEVICES": "3"}, Allocation(gpus=1)),
        ({"CUDA_VISIBLE_DEVICES": "0,1"}, Allocation()),
    ],
)
def test_the_allocation(variables, expected):
    assert slurm.allocation({**BATCH_SCRIPT, **variables}) == expected


def test_there_is_a_cpu_for_each_gpu_even_if_slurm_does_not_allocate_gpus():
    environ = {**FIRST_TASK, "SLURM_CPUS_ON_NODE": "2", "CUDA_VISIBLE_DEVICES": "0,1,2,3"}
    assert run_job("--nnodes=4 --nproc-per-node=gpu", environ).min_cpus == 4


@pytest.mark.parametrize("own_gpus", [{"CUDA_VISIBLE_DEVICES": "1"}, {"SLURM_GPUS_PER_TASK": "2"}])
def test_the_runs_of_a_sweep_can_share_a_node(own_gpus):
    assert run_job("--standalone", {**TWO_TASKS_PER_NODE, **own_gpus}).endpoint is None


def test_a_number_of_workers_needs_no_particular_number_of_nodes():
    job = run_job("--num-workers=2:8", FIRST_TASK)
    assert (job.min_nodes, job.expected_nodes, job.min_cpus) == (1, 4, 2)


@pytest.mark.parametrize("host", ["localhost", "0.0.0.0"])
def test_an_address_that_other_hosts_cannot_use_is_not_the_nodes_address(host):
    assert Endpoint(host, 1).local_network_address() is None


@pytest.mark.parametrize(
    ("head_options", "own_options", "own_slurm_job", "is_refused"),
    [
        ("--nnodes=4", "--nnodes=4:4", "41", False),
        ("--nnodes=4", "--nnodes=4", "42", True),
        ("--nnodes=4 --rdzv-id=a", "--nnodes=4 --rdzv-id=a", "42", True),
        ("--nnodes=4:8", "--nnodes=4:8", "42", True),
        ("--nnodes=4:8 --rdzv-id=a", "--nnodes=4:8 --rdzv-id=a", "42", False),
        ("--nnodes=4 --rdzv-id=a", "--nnodes=4 --rdzv-id=b", "41", True),
        ("--nnodes=4 --nproc-per-node=1", "--nnodes=4 --nproc-per-node=2", "41", True),
        ("--nnodes=4 --role=trainer", "--nnodes=4 --role=trainer --node-rank=1", "41", False),
        ("--nnodes=4 --role=trainer", "--nnodes=4 --role=reader --node-rank=1", "41", True),
    ],
)
def test_a_follower_joins_only_its_own_job(head_options, own_options, own_slurm_job, is_refused):
    head = run_job(f"{head_options} --rdzv-endpoint={OTHER_HOST}", FIRST_TASK)
    follower = run_job(f"{own_options} --rdzv-endpoint={OTHER_HOST}", {**OTHER_TASK, "SLURM_JOB_ID": own_slurm_job})
    with pytest.raises(ConfigError) if is_refused else contextlib.nullcontext():
        check_same_job(follower, JobRecord.of(head, directory=""), log=pytest.fail)


def test_the_token_is_private_and_is_never_replaced(tmp_path, monkeypatch):
    monkeypatch.delenv("RAY_AUTH_TOKEN", raising=False)
    monkeypatch.delenv("RAY_AUTH_TOKEN_PATH", raising=False)
    monkeypatch.setenv("HOME", str(tmp_path))
    monkeypatch.setattr(auth_token, "FILE_TIMEOUT", 0.0)
    monkeypatch.delenv("RAY_AUTH_MODE", raising=False)
    assert auth_token.read_secret() != auth_token.read_secret(), "a missing secret can be guessed"

    auth_token.provide_token(has_followers=True)
    path = tmp_path / ".ray/auth_token"
    token = path.read_text()
    path.chmod(0o644)
    auth_token.provide_token(has_followers=True)
    assert (path.read_text(), path.stat().st_mode & 0o777) == (token, 0o600)


@pytest.mark.parametrize(("nnodes", "waits_long"), [("4", False), ("4:8", True), ("2:4", True)])
def test_a_run_waits_long_only_if_nodes_can_come_or_return(nnodes, waits_long, monkeypatch):
    monkeypatch.setenv("RAY_ADDRESS", "head:1")
    run_plan = plan(parse([f"--nnodes={nnodes}", "train.py"]), FIRST_TASK, "/")
    timeouts = plan_for_head(run_plan, run_job(f"--nnodes={nnodes}", FIRST_TASK)).options.timeouts
    assert (timeouts.placement == "auto" or timeouts.placement > 300) == waits_long


@pytest.mark.parametrize(
    ("flags", "seconds"),
    [
        ("", (30, 600)),
        ("--shutdown-timeout=30 --save-timeout=600 --unreachable-timeout=auto", (30, 600)),
        ("--shutdown-timeout=5", (5, 600)),
        ("--save-timeout=90", (30, 90)),
        ("--shutdown-timeout=900", (900, 900)),
    ],
)
def test_a_launcher_has_separate_limits_for_exiting_and_for_saving(flags, seconds):
    job = run_job(f"--nnodes=4 {flags}", FIRST_TASK)
    assert (job.stop_seconds, job.save_seconds) == seconds


@pytest.mark.slow
def test_elastic_launch_does_not_train_alone(empty_machine):
    program = (
        "from raylaunch.torchrun import LaunchConfig, elastic_launch\n"
        f"config = LaunchConfig(min_nodes=1, max_nodes=2, nproc_per_node=1, rdzv_endpoint='{OTHER_HOST}:29400')\n"
        "elastic_launch(config, 'true')()"
    )
    process = subprocess.run([sys.executable, "-c", program], capture_output=True, text=True, check=False)
    assert process.returncode != 0
    assert f"raylaunch cluster --rdzv-endpoint={OTHER_HOST}:29400" in process.stderr
