"""From a command line to a run: how many workers, where, with which program; and what is refused."""

from __future__ import annotations

import json
import re
import signal
import sys

import pytest

from raylaunch._internal.core.driver import private_ray
from raylaunch._internal.core.protocol.rank_command import Entry, RankCommand, Streams
from raylaunch._internal.failures.errors import ConfigError
from raylaunch._internal.torchrun.entry import command_from_entrypoint
from raylaunch._internal.torchrun.options import WITHOUT_EFFECT
from raylaunch._internal.torchrun.parser import parse
from raylaunch._internal.torchrun.plan import Plan, Size, plan, size_for
from tests.helpers.messages import message_pattern


def planned(line: str, *, launch_style: bool = False, cwd: str = "/home/me", **environ: str) -> Plan:
    return plan(parse(line.split(), launch_style=launch_style), environ, cwd)


def spec(line: str):
    asked = planned(line)
    size = size_for(asked.size_request, nodes=[])
    return asked.options_for(size).spec(asked.run_id or "random")


# -- how many ---------------------------------------------------------------------------------------------------------


def test_the_defaults_are_torchruns():
    asked = planned("train.py")
    assert asked.bounds == (1, 1)
    assert asked.size_request.per_node == 1
    assert asked.max_restarts == 0
    assert asked.options.timeouts.shutdown == 30
    assert asked.run_id is None
    assert asked.options.preload == ()
    assert asked.notes == ()


def test_nodes_can_be_excluded_one_by_one(monkeypatch):
    assert spec("--no-use-gpu t.py").exclude_nodes == ()
    line = "--no-use-gpu --exclude-node gpu-12 --exclude-node=10.0.0.7,10.0.0.8 t.py"
    assert spec(line).exclude_nodes == ("gpu-12", "10.0.0.7", "10.0.0.8")
    monkeypatch.setenv("PET_EXCLUDE_NODE", "gpu-1")
    assert spec(line).exclude_nodes[:2] == ("gpu-1", "gpu-12")


@pytest.mark.parametrize(("line", "limit"), [("", "auto"), ("--hang-timeout=90", 90), ("--hang-timeout=0", None)])
def test_the_limit_for_hangs(line, limit):
    assert spec(f"--no-use-gpu {line} t.py").timeouts.hang == limit


def test_the_limit_for_outages():
    assert spec("--no-use-gpu --unreachable-timeout=900 t.py").unreachable_seconds == 900


def test_a_health_check_is_a_command():
    asked = plan(parse(["--no-use-gpu", "--health-check=python 'my check.py'", "t.py"]), {}, "/home/me")
    assert asked.options.health_check == ("python", "my check.py")


@pytest.mark.parametrize(
    ("line", "per_node"),
    [
        ("--world-sizes 32,8,16", None),
        ("--world_sizes=8,16,32 --standalone", None),
        ("--world-sizes 8,16,32 --num-workers 1:64", None),
        ("--world-sizes 8,16,32 --nproc-per-node 1", 1),
        ("--world-sizes 8,16,32 --nproc-per-node 8", 8),
        ("--world-sizes 8,16,32 --nproc-per-node 8 --nnodes 1:5", 8),
    ],
)
def test_world_sizes_imply_the_bounds(line, per_node):
    made = spec(f"{line} --no-use-gpu train.py")
    assert (made.world_sizes, made.num_workers, made.workers_per_node) == ((8, 16, 32), (8, 32), per_node)


@pytest.mark.parametrize("nodes", ["", "--nnodes 1:4"])
def test_world_sizes_are_checked_when_the_gpus_are_counted(nodes):
    asked = planned(f"--world-sizes 8,32 --nproc-per-node gpu {nodes} train.py")
    assert asked.options_for(Size(8, use_gpu=True)).spec("run").num_workers == (8, 32)
    with pytest.raises(ConfigError, match="--nproc-per-node"):
        asked.options_for(Size(6, use_gpu=True))


def test_nnodes_means_different_ray_nodes():
    made = spec("--nnodes=2:4 --nproc-per-node=8 --no-use-gpu train.py")
    assert (made.bounds.min_workers, made.bounds.max_workers, made.bounds.unit) == (16, 32, 8)
    assert made.placement_strategy == "STRICT_SPREAD"
    assert made.backend is None  # the script makes its own process group
    assert made.bundle_resources == {"CPU": 8}


def test_a_single_node_count_is_no_range():
    made = spec("--nnodes=3 --nproc-per-node=2 --no-use-gpu train.py")
    assert (made.bounds.min_units, made.bounds.max_units) == (3, 3)


def test_workers_can_be_counted_wherever_they_fit():
    made = spec("--num-workers=2:6 --no-use-gpu train.py")
    assert (made.bounds.min_workers, made.bounds.max_workers, made.bounds.unit) == (2, 6, 1)


def test_gpus_are_reserved_when_they_are_asked_for():
    assert spec("--use-gpu --nproc-per-node=4 train.py").bundle_resources == {"CPU": 4, "GPU": 4}
    assert spec("--resources-per-worker CPU=2,GPU=0.5 train.py").bundle_resources == {"CPU": 2, "GPU": 0.5}
    assert planned("train.py").size_request.use_gpu is None  # as the cluster has them


@pytest.mark.parametrize(("per_node", "cpus"), [("gpu", 8), ("auto", 8), ("cpu", 2), ("3", 3)])
def test_a_private_ray_has_cpus_for_all_requested_gpus(monkeypatch, per_node, cpus):
    """A container has eight GPUs, and may use two CPUs."""
    options = planned(f"--standalone --nproc-per-node={per_node} train.py").options_for_connecting()
    monkeypatch.setattr(private_ray, "usable_cpus", lambda: 2)
    monkeypatch.setattr("glob.glob", lambda _: [f"/dev/nvidia{index}" for index in range(8)])
    assert private_ray.cpus_to_declare(options.spec("")) == cpus


def test_standalone_is_one_node():
    asked = planned("--standalone --nnodes=1:4 --nproc-per-node=2 train.py")
    assert asked.standalone
    assert asked.bounds == (1, 1)
    assert "--standalone" in asked.notes[0]


def test_standalone_in_a_ray_job_is_one_node_of_the_cluster():
    in_job = {"RAY_JOB_CONFIG_JSON_ENV_VAR": json.dumps({"metadata": {"job_submission_id": "a"}})}
    assert planned("--standalone train.py").address == "local"
    assert planned("--standalone --address=local train.py", **in_job).address == "local"
    assert planned("--standalone --num-workers=4 train.py", **in_job).options.placement_strategy == "STRICT_PACK"

    for per_node in ("gpu", "auto", "4"):
        asked = planned(f"--standalone --nproc-per-node={per_node} train.py", **in_job)
        assert (asked.address, asked.bounds) == (None, (1, 1))
        assert size_for(asked.size_request, nodes=[{}, {"CPU": 8, "GPU": 4}]) == Size(per_node=4, use_gpu=True)


# -- what each rank runs ----------------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("line", "command"),
    [
        ("train.py --lr 1", RankCommand(Entry.SCRIPT, "train.py", ("--lr", "1"), cwd="/home/me")),
        ("train --lr 1", RankCommand(Entry.SCRIPT, "train", ("--lr", "1"), cwd="/home/me")),
        ("-m pkg.train x", RankCommand(Entry.MODULE, "pkg.train", ("x",), cwd="/home/me")),
        ("--no-python ./run.sh x", RankCommand(Entry.PROGRAM, "./run.sh", ("x",), cwd="/home/me")),
        ("--run-path --no-python /a/t.py x", RankCommand(Entry.RUN_PATH, "/a/t.py", ("x",), cwd="/home/me")),
        ("--no-preload train.py", RankCommand(Entry.SCRIPT, "train.py", cwd="/home/me", fresh_interpreter=True)),
        ("--master-port=29500 train.py", RankCommand(Entry.SCRIPT, "train.py", cwd="/home/me", master_port=29500)),
        ("--role trainer train.py", RankCommand(Entry.SCRIPT, "train.py", cwd="/home/me", role="trainer")),
    ],
)
def test_the_program_is_found_in_the_line(line, command):
    assert planned(line).command == command


@pytest.mark.parametrize("variable", ["COVERAGE_PROCESS_START", "COVERAGE_PROCESS_CONFIG"])
def test_ranks_that_coverage_measures_start_new_interpreters(variable, monkeypatch):
    assert planned("train.py", **{variable: ".coveragerc"}).command.fresh_interpreter

    monkeypatch.setenv(variable, ".coveragerc")
    assert command_from_entrypoint(sys.executable, ["train.py"]).fresh_interpreter
    assert command_from_entrypoint(sys.executable, ["-m", "train"]).fresh_interpreter


@pytest.mark.parametrize(
    ("line", "entry", "args"),
    [
        ("train.py x", Entry.SCRIPT, ("--local-rank=${local_rank}", "x")),
        ("-m pkg.train x", Entry.MODULE, ("--local-rank=${local_rank}", "x")),
        ("--use_env train.py x", Entry.SCRIPT, ("x",)),
        ("--use-env --no-python run.sh x", Entry.PROGRAM, ("x",)),
        ("run.sh x", Entry.PROGRAM, ("x",)),  # not Python: executed, with its rank only in the environment
        ("--use_env ./program x", Entry.PROGRAM, ("x",)),
    ],
)
def test_a_program_in_the_style_of_launch(line, entry, args):
    command = planned(line, launch_style=True).command
    assert (command.entry, command.args) == (entry, args)


def test_a_folder_is_a_python_program_too(tmp_path):
    (tmp_path / "app").mkdir()
    assert planned("app", launch_style=True, cwd=str(tmp_path)).command.entry is Entry.SCRIPT


def test_another_interpreter_runs_the_script():
    command = planned("-m pkg.train x", PYTHON_EXEC="/opt/python").command
    assert (command.entry, command.target) == (Entry.PROGRAM, "/opt/python")
    assert command.args == ("-u", "-m", "pkg.train", "x")
    assert planned("train.py", PYTHON_EXEC="/opt/python").command.args == ("-u", "train.py")


# -- the rest ---------------------------------------------------------------------------------------------------------


def test_rendezvous_times_are_placement_and_last_call():
    timeouts = planned("--rdzv-conf timeout=900,join_timeout=60,last_call_timeout=5 train.py").options.timeouts
    assert (timeouts.placement, timeouts.last_call) == (60, 5)
    assert planned("--rdzv-conf timeout=900 train.py").options.timeouts.placement == 900
    quoted = planned(
        "--rdzv-conf='join_timeout=5,last_call_timeout=1,timeout=5' train.py"
    ).options.timeouts  # no shell was there
    assert (quoted.placement, quoted.last_call) == (5, 1)


def test_the_grace_period_has_three_sources():
    variable = {"TORCH_ELASTIC_SHUTDOWN_TIMEOUT": "7"}
    assert planned("--shutdown-timeout=3 train.py", **variable).options.timeouts.shutdown == 3
    assert planned("train.py", **variable).options.timeouts.shutdown == 7


@pytest.mark.parametrize(
    "flag",
    [
        "--shutdown-timeout=30",
        "--save-timeout=600",
        "--start-timeout=300",
        "--hang-timeout=auto",
        "--unreachable-timeout=auto",
        "--rdzv-conf=last_call_timeout=1",
        "--monitor-interval=0.1",
        "--exit-barrier-timeout=300",
        "--max-restarts=0",
    ],
)
def test_writing_out_the_default_of_a_limit_changes_nothing(flag):
    assert planned(f"{flag} train.py").options.spec("run") == planned("train.py").options.spec("run")


@pytest.mark.parametrize(("flag", "seconds"), [("--shutdown-timeout=5", (5, 600)), ("--save-timeout=90", (30, 90))])
def test_exiting_and_saving_have_separate_limits(flag, seconds):
    limits = planned(f"{flag} train.py").options.spec("run").stop_limits
    assert (limits.exit_seconds, limits.save_seconds) == seconds


def test_log_options_are_read():
    asked = planned(
        "--redirects 3 --tee 0:1,12:3 --local-ranks-filter=0,12 --duplicate-stdout-filters a,,b,c --log-dir logs t.py",
        TORCHELASTIC_LOG_LINE_PREFIX_TEMPLATE="${rank}|",
    )
    logs = asked.logs
    assert logs.redirects == Streams.BOTH
    assert logs.tee == {0: Streams.OUT, 12: Streams.BOTH}  # torch's own pattern ends at 9
    assert logs.local_ranks_filter == {0, 12}
    assert logs.duplicate_stdout_filters == ("a,b", "c")
    assert logs.duplicate_stderr_filters == ()
    assert logs.prefix == "${rank}|"
    assert asked.options.log_dir == "/home/me/logs"


def test_the_prefix_option_precedes_its_variable():
    variable = {"TORCHELASTIC_LOG_LINE_PREFIX_TEMPLATE": "${rank}|"}
    assert planned("--log-line-prefix-template=${hostname}: t.py", **variable).logs.prefix == "${hostname}:"
    assert planned("t.py", **variable).logs.prefix == "${rank}|"


def test_filters_from_the_environment(monkeypatch):
    monkeypatch.setenv("PET_DUPLICATE_STDERR_FILTERS", "a,,b,c")
    assert planned("t.py").logs.duplicate_stderr_filters == ("a,b", "c")


def test_ray_options_are_read(tmp_path):
    (tmp_path / "env.yaml").write_text("env_vars:\n  A: '1'\n")
    asked = planned(
        "--address 10.0.0.1:6379 --label-selector zone=a,gpu=h100 --spares 2 --preload torch,transformers"
        f" --runtime-env {tmp_path / 'env.yaml'} --rdzv-id job-7 --max-restarts 3 --virtual-local-rank"
        " --topology-label rack --spot gcp --numa-binding=socket train.py"
    )
    assert asked.address == "10.0.0.1:6379"
    assert asked.options.label_selector == {"zone": "a", "gpu": "h100"}
    assert asked.options.topology_label == "rack"
    assert asked.options.spot == "gcp"
    assert asked.options.numa_binding == "socket"
    assert asked.options.spares == 2
    assert asked.options.preload == ("torch", "transformers")
    assert asked.options.runtime_env == {"env_vars": {"A": "1"}}
    assert asked.options.copy_env == ("*",)
    assert asked.run_id == "job-7"
    assert asked.max_restarts == 3
    assert asked.options.virtual_local_rank


def test_mappings_may_be_json():
    chosen = parse(["--label-selector", json.dumps({"zone": "in(a,b)"}), "train.py"])
    assert plan(chosen, {}, "/").options.label_selector == {"zone": "in(a,b)"}
    chosen = parse(["--resources-per-worker", json.dumps({"CPU": 2, "disk": 1}), "train.py"])
    assert plan(chosen, {}, "/").size_request.resources == {"CPU": 2, "disk": 1}


def test_signal_options_are_read():
    assert planned("train.py").signals == (signal.SIGTERM, signal.SIGINT, signal.SIGHUP, signal.SIGQUIT)
    assert planned("--signals-to-handle SIGUSR1,SIGTERM train.py").signals == (signal.SIGUSR1, signal.SIGTERM)


def test_an_id_that_ray_refuses_is_changed():
    one, other = (planned(f"--rdzv-id {name} train.py") for name in ("team/job:7", "team-job:7"))
    assert one.run_id.startswith("team-job-7-")
    assert one.run_id != other.run_id
    assert "team/job:7" in one.notes[0]
    assert planned("--rdzv-id none train.py").run_id is None


@pytest.mark.parametrize("option", WITHOUT_EFFECT, ids=lambda option: option.dest)
def test_options_without_effect_are_reported_once(option):
    value = {"rdzv_backend": "c10d", "start_method": "fork"}.get(option.dest, "7")
    notes = planned(f"{option.name}={value} --rdzv-conf is_host=1 train.py").notes
    assert len(notes) == 1
    assert option.name in notes[0]
    assert "is_host" in notes[0]
    assert "\n" not in notes[0]


@pytest.mark.parametrize("line", ["--standalone", "--rdzv-backend=c10d", "--rdzv-endpoint=head:29400"])
def test_torchrun_ignores_the_masters_port_then_too(line):
    asked = planned(f"{line} --master-port=29500 train.py")
    assert asked.command.master_port == 0
    assert "--master-port" in asked.notes[0]


@pytest.mark.parametrize(
    ("line", "address"),
    [
        ("--master-port=1234", ""),
        ("--master-addr=localhost", "localhost"),
        ("--master-addr=[fd00::1]", "fd00::1"),
        ("--standalone --local-addr=127.0.0.1", "127.0.0.1"),
    ],
)
def test_an_address_for_the_ranks_is_not_reported_as_ignored(line, address):
    asked = planned(f"{line} train.py")
    assert (asked.command.master_addr, asked.notes) == (address, ())


@pytest.mark.parametrize(
    ("line", "address"),
    [
        ("--local-addr=own", "master"),
        ("--rdzv-endpoint=head:29400", "head"),
        ("--rdzv-endpoint=[fd00::1]:29400", "fd00::1"),
        ("--rdzv-backend=c10d --rdzv-endpoint=head:29400 --local-addr=own", "own"),
    ],
)
def test_the_options_for_master_addr_have_torchruns_precedence(line, address):
    assert planned(f"--nnodes=2 --master-addr=master {line} train.py").command.master_addr == address


def test_the_port_on_which_a_jobs_launchers_have_met_causes_no_message():
    args = parse("--nnodes=2 --rdzv-backend=c10d --master-addr=head --master-port=1234 train.py".split())
    assert plan(args, {}, "/home/me", for_head=True).notes == ()


@pytest.mark.parametrize(
    ("line", "message"),
    [
        ("--nnodes=0 t.py", "--nnodes=0: ... at least 1"),
        ("--nnodes=4:2 t.py", "--nnodes=4:2: ... minimum ... maximum ... 2:4"),
        ("--nnodes=1:2:3 t.py", "whole number ... MIN:MAX"),
        ("--nnodes=two t.py", "whole number ... MIN:MAX"),
        ("--nnodes=: t.py", "whole number ... MIN:MAX"),
        ("--nproc-per-node=lots t.py", "--nproc-per-node=lots: ... gpu"),
        ("--nproc-per-node=all t.py", "--nproc-per-node=all: ... gpu"),
        ("--nproc-per-node=0 t.py", "--nproc-per-node=0: ... 1"),
        ("--max-restarts=-2 t.py", "--max-restarts=-2: ... whole number ... 0 ... -1"),
        ("--health-check=it's t.py", "--health-check=it's: ... command: No closing quotation"),
        ("--health-check= t.py", "--health-check=: ... command"),
        ("--hang-timeout=soon t.py", "--hang-timeout=soon: ... seconds"),
        ("--exclude-node= t.py", "--exclude-node=: ... empty"),
        ("--rdzv-backend=etcd t.py", "--rdzv-backend=etcd:"),
        ("--rdzv-backend=etcd-v2 t.py", "--rdzv-backend=etcd-v2:"),
        ("--rdzv-backend=zeus t.py", "the rendezvous backend 'zeus' is not known"),
        ("--rdzv-conf=join_timeout t.py", "'join_timeout' ... value"),
        ("--rdzv-conf==3 t.py", "<key1>=<value1>"),
        ("--rdzv-conf=join_timout=3 t.py", "did you mean 'join_timeout'?"),
        ("--rdzv-conf=join_timeout=soon t.py", "--rdzv-conf join_timeout=soon: ... seconds"),
        ("--rdzv-conf=last_call_timeout=-1 t.py", "must be at least 0"),
        ("--master-port=70000 t.py", "--master-port=70000: ... port"),
        ("--shutdown-timeout=-1 t.py", "--shutdown-timeout=-1: must be at least 0"),
        ("--redirects=4 t.py", "--redirects=4: ... 0, 1, 2, 3"),
        ("--tee=0:1,1 t.py", "--tee=0:1,1: ... 0, 1, 2, 3"),
        ("--local-ranks-filter=0,a t.py", "must be a comma-separated list of integers"),
        ("--signals-to-handle=SIGFOO t.py", "signal ... 'SIGFOO'"),
        ("--signals-to-handle=SIGKILL t.py", "SIGKILL can't be handled"),
        ("--no-python --module t.py", "Don't use both the '--no-python' flag and the '--module' flag"),
        ("--standalone --nnodes=2 t.py", "--nnodes=2 needs at least 2"),
        ("--standalone --address=h:1 t.py", "--address=h:1"),
        ("--world-sizes=0,2 t.py", "--world-sizes=0,2: ... at least 1"),
        ("--world-sizes= t.py", "--world-sizes=: ... 8,16,32"),
        ("--world-sizes=2,4 --nnodes=1:1 t.py", "--world-sizes=2,4: ... --nnodes ... only 1"),
        ("--world-sizes=2,4 --nproc-per-node=4 t.py", "--world-sizes=2,4: ... multiple ... --nproc-per-node"),
        ("--world-sizes=2,4 --nproc-per-node=2 --standalone t.py", "--world-sizes=2,4: --standalone ... leave out"),
        ("--nproc-per-node=99999999999 t.py", "--nproc-per-node=99999999999: ... minimum ... at most"),
        ("--num-workers=2 --nproc-per-node=2 t.py", "--num-workers=2: ... --nproc-per-node"),
        ("--num-workers=2 --nnodes=2 t.py", "--num-workers=2: ... --nnodes"),
        ("--num-workers=0 t.py", "--num-workers=0: ... at least 1"),
        ("--nproc-per-node=gpu --no-use-gpu t.py", "--nproc-per-node ... --no-use-gpu"),
        ("--resources-per-worker CPU t.py", "must be NAME=VALUE,... or JSON"),
        ("--resources-per-worker CPU=four t.py", "CPU=four ... CPU ... number"),
        ("--resources-per-worker CPU=-1 t.py", "CPU ... number ... 0"),
        ("--resources-per-worker {CPU t.py", "valid JSON"),
        ("--resources-per-worker GPU=1 --no-use-gpu t.py", "GPUs together with --no-use-gpu"),
        ("--resources-per-worker CPU=0 --no-use-gpu t.py", "must reserve something"),
        ('--label-selector {"zone":1} t.py', "zone ... string"),
        ("--runtime-env /no/such.yaml t.py", "--runtime-env: must be JSON"),
        ('--runtime-env {"env_vars":{"A":"s3cr3t" t.py', "valid JSON"),
        ("--spares=some t.py", "--spares=some: ... whole number"),
        ("--spares=-1 t.py", "--spares=-1: ... whole number"),
        ("--preload=torch --no-preload t.py", "--preload ... --no-preload"),
        ("--resume-trainer --no-python t.sh", "--resume-trainer ... --no-python"),
        ("--preload=torch,2x t.py", "'2x' ... module"),
    ],
)
def test_what_cannot_work_is_refused_by_name(line, message):
    with pytest.raises(ConfigError) as refused:
        planned(line)
    assert re.search(message_pattern(message), str(refused.value))
    assert str(refused.value).count("\n") == 0
    assert "s3cr3t" not in str(refused.value)


def test_no_python_needs_use_env():
    with pytest.raises(ConfigError, match="you must also set the '--use-env' flag"):
        planned("--no-python run.sh", launch_style=True)


def test_a_bad_variable_is_refused_by_name():
    with pytest.raises(ConfigError, match="TORCH_ELASTIC_SHUTDOWN_TIMEOUT=soon"):
        planned("t.py", TORCH_ELASTIC_SHUTDOWN_TIMEOUT="soon")
