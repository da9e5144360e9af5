"""`raylaunch run` in place of `torchrun`: what ranks see, what the launcher prints, and how it ends."""

from __future__ import annotations

import json
import os
import re
import signal
import socket
import subprocess
import sys
import time
from pathlib import Path

import psutil
import pytest
from command_lines import PRELUDE, SEES, CommandLine, said
from facts import facts
from harness import LONGEST, eventually, runs

from raylaunch.cli.history import History
from raylaunch.driver.signals import ONE_REQUEST_SECONDS

LAUNCH = ("raylaunch.launch",)


# -- what a rank sees ------------------------------------------------------------------------------------------------


@pytest.mark.matrix
def test_a_script_has_torchruns_environment_and_output(one_node, command, tmp_path):
    line = (
        "LOGS --nproc-per-node=3 --rdzv-id=job-7 --role=trainer --max-restarts=2 --rdzv-backend=c10d"
        " --rdzv-endpoint=head:29400 --tee 1:3,2:1 --redirects 0:3 --local-ranks-filter=0,1 --event-log-handler=console"
        " --duplicate-stderr-filters=complaint --duplicate-stdout-filters hello train.py --lr 0.1 --nproc-per-node"
    )
    variables = {
        "MY_FLAG": "on",
        "RANK": "9",
        "PYTHONBREAKPOINT": "0",
        "WANDB_RESUME": "allow",
        "TORCHELASTIC_LOG_LINE_PREFIX_TEMPLATE": "${hostname} ${role_name}${local_rank}:",
    }
    run = command(line, f"{SEES}\nprint('complaint', RANK, file=sys.stderr)", **variables)
    assert run.exit_code() == 0, run.stderr
    for rank in ("0", "1", "2"):
        seen = said(run, f"sees-{rank}")
        assert seen["argv"] == ["train.py", "--lr", "0.1", "--nproc-per-node"]
        assert (seen["cwd"], seen["name"]) == (str(tmp_path), "__main__")
        assert not seen["torch"], "the script doesn't import it"
        env = seen["env"]
        assert {name: env[name] for name in ("RANK", "LOCAL_RANK", "ROLE_RANK")} == dict.fromkeys(
            ("RANK", "LOCAL_RANK", "ROLE_RANK"), rank
        )
        assert (env["WORLD_SIZE"], env["LOCAL_WORLD_SIZE"], env["GROUP_WORLD_SIZE"]) == ("3", "3", "1")
        assert (env["TORCHELASTIC_RUN_ID"], env["TORCHELASTIC_MAX_RESTARTS"]) == ("job-7", "2")
        assert (env["ROLE_NAME"], env["MY_FLAG"], env["OMP_NUM_THREADS"]) == ("trainer", "on", "1")
        assert env["PYTHONBREAKPOINT"] == "0"  # not Ray's debugger
        assert env["WANDB_RUN_ID"] == ("job-7" if rank == "0" else f"job-7-rank{rank}")
        assert (tmp_path / "runs/job-7/generation_1" / rank / "stdout.log").read_text() == f"hello from {rank}\n"
    assert "job-7" in run.stderr.splitlines()[0]  # the run's id is the first thing that a user sees
    notes = [one for one in run.stderr.splitlines() if "without effect" in one]
    assert len(notes) == 1
    assert "--rdzv-backend, --rdzv-endpoint" in notes[0]
    prefix = f"{socket.gethostname()} trainer1:"
    assert run.stdout == f"{prefix}hello from 1\n"
    assert [one for one in run.stderr.splitlines() if "complaint" in one] == [f"{prefix}complaint 1"]
    assert (tmp_path / "runs/job-7/filtered_stdout.log").read_text().endswith("hello from 1\n")
    assert (tmp_path / "runs/job-7/filtered_stderr.log").read_text().endswith("complaint 1\n")
    told = [one for one in run.stderr.splitlines() if "torchelastic.worker.status.SUCCEEDED" in one]
    assert len(told) == 4  # of each rank, and of the agent


@pytest.mark.slow
def test_workers_may_be_counted_by_the_cluster(one_node, command):
    """The node has four CPUs, whatever the launcher's machine has."""
    line = "LOGS --address ADDRESS --nproc-per-node=auto --resources-per-worker CPU=2 --no-preload"
    run = command(f"{line} --numa-binding=node train.py", SEES, RAY_ADDRESS="127.0.0.1:1")
    assert run.exit_code() == 0, run.stderr
    assert not said(run, "sees-1")["torch"]
    several = len(list(Path("/sys/devices/system/node").glob("node[0-9]*"))) > 1
    assert several or "no NUMA binding (node)" in run.stderr
    env = said(run, "sees-1")["env"]
    assert (env["WORLD_SIZE"], env["OMP_NUM_THREADS"]) == ("2", "2")


@pytest.mark.slow
@pytest.mark.parametrize(
    ("line", "name"),
    [
        ("-m package.train x", "package/train.py"),
        pytest.param("--run-path HERE/train.py x", "train.py", marks=pytest.mark.slow),
    ],
)
def test_modules_and_paths_run_as_in_python(one_node, command, tmp_path, line, name):
    run = command(f"LOGS {line}", SEES, name=name)
    assert run.exit_code() == 0, run.stderr
    seen = said(run, "sees-0")
    assert seen["argv"] == [str(tmp_path / name), "x"]
    assert seen["name"] == "__main__"


#: A wrapper whose Python is a grandchild of the launcher's worker.
WRAPPER = '#!/bin/sh\n{python} HERE/train.py "$@"\n'


@pytest.mark.slow
def test_a_program_that_is_not_python_is_executed(one_node, command, tmp_path):
    (tmp_path / "train.py").write_text(PRELUDE + SEES)
    wrapper = WRAPPER.format(python=sys.executable).replace("HERE", str(tmp_path))
    run = command("LOGS --no-python --nproc-per-node=2 ./wrap.sh ${local_rank} x", wrapper, name="wrap.sh")
    assert run.exit_code() == 0, run.stderr
    assert said(run, "sees-1")["argv"][1:] == ["1", "x"]
    assert said(run, "sees-1")["env"]["RANK"] == "1"


@pytest.mark.slow
def test_the_style_of_torch_distributed_launch_works(one_node, command):
    run = command(
        "LOGS --nproc_per_node=2 --node_rank=0 --master_addr=h --rdzv_endpoint=h:1 train.py x",
        SEES,
        module=LAUNCH,
        OMP_NUM_THREADS="3",
    )
    assert run.exit_code() == 0, run.stderr
    assert said(run, "sees-1")["argv"][1:] == ["--local-rank=1", "x"]
    assert run.stderr.count("--rdzv-endpoint, --master-addr") == 1
    assert said(run, "sees-1")["env"]["OMP_NUM_THREADS"] == "3"


@pytest.mark.slow
def test_a_program_in_launch_style_has_its_environment(one_node, command, tmp_path):
    (tmp_path / "train.py").write_text(PRELUDE + SEES)
    wrapper = WRAPPER.format(python=sys.executable).replace("HERE", str(tmp_path))
    run = command("LOGS --nproc_per_node=2 ./wrap.sh x", wrapper, name="wrap.sh", module=LAUNCH)
    assert run.exit_code() == 0, run.stderr
    assert said(run, "sees-1")["argv"][1:] == ["x"]
    assert said(run, "sees-1")["env"]["LOCAL_RANK"] == "1"


@pytest.mark.slow
def test_a_script_may_name_the_groups_port(one_node, command):
    """The port can be used again after a failure; one that another process has is named."""
    script = """
import torch.distributed as dist
dist.init_process_group("gloo", init_method=f"tcp://localhost:{sys.argv[1]}", rank=int(RANK), world_size=2)
dist.barrier()
if os.environ["TORCHELASTIC_RESTART_COUNT"] == "0":
    os._exit(3)
say(f"port-{RANK}", os.environ["MASTER_PORT"])
"""
    with socket.create_server(("", 0)) as other:
        port = other.getsockname()[1]
        line = f"LOGS --nproc-per-node=2 --max-restarts=1 --master-port={port} train.py {port}"
        taken = command(line, script)
        assert taken.exit_code() == 1
        assert "leave --master-port out" in taken.stderr
    run = command(line, script)
    assert run.exit_code() == 0, run.stderr
    assert said(run, "port-0") == said(run, "port-1") == str(port)


# -- how it ends -----------------------------------------------------------------------------------------------------


@pytest.mark.slow
def test_a_scripts_exception_is_in_the_table(one_node, command):
    """The traceback of a program that it starts while it exits is not."""
    script = """
import atexit, subprocess
atexit.register(subprocess.run, [sys.executable, "-c", "raise KeyError('later')"])
raise ValueError("no such column")
"""
    run = command("LOGS train.py", script)
    assert run.exit_code() == 1, run.stderr
    table = run.stderr[run.stderr.index("train.py FAILED") :]
    assert "traceback:" in table
    assert "ValueError: no such column" in table
    assert "KeyError" not in table


@pytest.mark.slow
def test_the_exit_code_adds_128_to_the_signal(one_node, command):
    run = command("LOGS train.py", "os.kill(os.getpid(), signal.SIGKILL)")
    assert run.exit_code() == 137, run.stderr
    assert "exitcode  : -9 (SIGKILL)" in run.stderr


def test_a_missing_cluster_is_named(one_node, command):
    run = command("LOGS train.py", RAY_ADDRESS="127.0.0.1:1")
    assert run.exit_code() == 1
    assert re.search(facts("RAY_ADDRESS=127.0.0.1:1: ... cluster"), run.stderr)


def test_a_refused_line_starts_no_ray(one_node, command):
    run = command("LOGS --standalone --label-selector zone=in( train.py")
    assert run.exit_code() == 2
    assert "label_selector={'zone': 'in('}" in run.stderr
    assert "without effect" not in run.stderr


@pytest.mark.slow
def test_a_missing_script_is_named_with_its_node(one_node, command, tmp_path):
    run = command("LOGS missing.py")
    assert run.exit_code() == 1
    assert run.stderr.count(f"no script {tmp_path / 'missing.py'}") == 1
    assert f"node {one_node.nodes[0].node_id[:8]}" in run.stderr


def test_a_missing_script_starts_no_ray(one_node, command, tmp_path):
    run = command("LOGS --standalone missing.py")
    assert run.exit_code() == 2
    assert run.stderr.count(f"no script {tmp_path / 'missing.py'}") == 1


CLEANS_UP = """
def leave(number, frame):
    say(f"cleaned-up-{RANK}", number)
    sys.exit(0)

for number in (signal.SIGTERM, signal.SIGINT, signal.SIGHUP):
    signal.signal(number, leave)
say(f"up-{RANK}")
wait_for("never")
"""


@pytest.mark.slow
@pytest.mark.usefixtures("without_nohup")
@pytest.mark.parametrize(("number", "code"), [(signal.SIGINT, 130), (signal.SIGTERM, 143), (signal.SIGHUP, 129)])
def test_a_signal_lets_ranks_clean_up(one_node, command, number, code):
    run = command("LOGS --nproc-per-node=2 train.py", CLEANS_UP)
    for rank in (0, 1):
        run.wait_for(f"up-{rank}")
    run.signal(number)
    run.signal(number)  # as `timeout` does: to its child, and to the child's process group
    assert run.exit_code() == code, run.stderr
    assert "once more" not in run.stderr
    assert said(run, "cleaned-up-0") == said(run, "cleaned-up-1") == number
    assert "stopped" in run.stderr


@pytest.mark.slow
def test_a_signal_reaches_the_script_in_a_shell(one_node, command, tmp_path):
    """The shell ends at once, and the script still has time to save."""
    saves = 'signal.signal(signal.SIGUSR1, lambda *_: (time.sleep(1), say("saved"), sys.exit()))'
    (tmp_path / "inner.py").write_text(f'{PRELUDE}{saves}\nsay("up"); wait_for("never")')
    wrapper = f"#!/bin/sh\n{sys.executable} inner.py\necho done\n"
    run = command("LOGS --signals-to-handle=SIGUSR1 --no-python ./wrapper.sh", wrapper, name="wrapper.sh")
    run.wait_for("up")
    run.signal(signal.SIGUSR1)
    assert run.exit_code() == 128 + signal.SIGUSR1, run.stderr
    said(run, "saved")


@pytest.mark.slow
def test_of_many_ranks_the_hint_shows_the_others(one_node, command):
    run = command("LOGS --nproc-per-node=17 --resources-per-worker=CPU=0.1 train.py", 'print(f"<{RANK}>")')
    assert run.exit_code() == 0, run.stderr
    assert sorted(run.stdout.split()) == ["<0>", "<16>"]
    hint = re.search("`raylaunch (logs .*?)`", run.stderr)[1]
    others = CommandLine(one_node, run.out.parent, hint.split(), module=["raylaunch"])
    assert others.exit_code() == 0, others.stderr
    assert re.findall(r"<(\d+)>", others.stdout) == [str(rank) for rank in range(1, 16)]


@pytest.mark.slow
def test_a_second_ctrl_c_ends_at_once(one_node, command):
    deaf = """
import subprocess
signal.signal(signal.SIGINT, signal.SIG_IGN)
kids = [subprocess.Popen(["sleep", "1000"], start_new_session=new).pid for new in (False, True)]
say(f"up-{RANK}", [os.getpid(), *kids])
wait_for("never")
"""
    run = command("LOGS --nproc-per-node=2 --shutdown-timeout=600 train.py", deaf)
    pids = json.loads(run.wait_for("up-0")) + json.loads(run.wait_for("up-1"))
    run.signal(signal.SIGINT)
    eventually(lambda: "the workers have 600 s" in run.stderr, "the first Ctrl-C is heard")
    assert all(map(runs, pids))
    time.sleep(ONE_REQUEST_SECONDS)
    run.signal(signal.SIGINT)
    assert run.process.wait(30) == 130, run.stderr
    assert not any(map(runs, pids))
    assert "once more" in run.stderr


@pytest.mark.slow
@pytest.mark.usefixtures("without_nohup")
@pytest.mark.parametrize(("number", "code"), [(signal.SIGTERM, 143), (signal.SIGINT, 130), (signal.SIGHUP, 129)])
def test_a_group_signal_spares_a_standalone_ray(tmp_path, number, code):
    """`timeout`, a batch system or a terminal sends one. If it ended Ray, the launcher would hang."""
    (tmp_path / "train.py").write_text(PRELUDE + CLEANS_UP)
    line = f"--standalone --spares 0 --log-dir {tmp_path / 'runs'} train.py"
    run = CommandLine(None, tmp_path, line.split(), start_new_session=True)
    try:
        run.wait_for("up-0")
        os.killpg(run.process.pid, number)
        assert run.process.wait(30) == code, run.stderr
        assert said(run, "cleaned-up-0") == number
    finally:
        run.end()


@pytest.mark.slow
def test_a_launcher_ends_though_its_cluster_is_gone(tmp_path):
    (tmp_path / "train.py").write_text(PRELUDE + CLEANS_UP)
    line = f"--standalone --spares 0 --shutdown-timeout=1 --log-dir {tmp_path / 'runs'} train.py"
    run = CommandLine(None, tmp_path, line.split())
    try:
        run.wait_for("up-0")
        store = [one for one in psutil.Process(run.process.pid).children() if one.name() == "gcs_server"]
        assert len(store) == 1
        store[0].kill()
        run.signal(signal.SIGTERM)
        assert run.process.wait(120) == 143, run.stderr
    finally:
        run.end()


@pytest.mark.slow
def test_ranks_that_ignore_sigterm_end_after_the_timeout(one_node, command):
    deaf = 'signal.signal(signal.SIGTERM, signal.SIG_IGN); say("up"); wait_for("never")'
    run = command("LOGS --shutdown-timeout=1 train.py", deaf)
    run.wait_for("up")
    run.signal(signal.SIGTERM)
    assert run.process.wait(20) == 143, run.stderr


# -- restarts ---------------------------------------------------------------------------------------------------------


@pytest.mark.slow
def test_failures_are_restarted_as_often_as_configured(one_node, command, tmp_path):
    run = command(
        "LOGS --num-workers=2 --placement-strategy=STRICT_PACK --max-restarts=1 train.py",
        """
count = os.environ["TORCHELASTIC_RESTART_COUNT"]
say(f"rank-{RANK}-restart-{count}")
if count == "0":
    if RANK == "1":
        sys.exit(7)
    time.sleep(1000)
""",
    )
    assert run.exit_code() == 0, run.stderr
    assert (run.out / "rank-1-restart-1").exists()
    costs, more = run.stderr.splitlines()[-2:]
    assert re.search(r"finished in .*; 1 recovery cost", costs)
    assert re.search(r"`raylaunch report .*` shows more", more)
    (journal,) = (tmp_path / "runs").glob("*/journal.jsonl")
    assert History(str(journal)).header.program == "train.py"


# -- the cluster -----------------------------------------------------------------------------------------------------


@pytest.mark.slow
def test_standalone_starts_a_ray_and_stops_only_that(one_node, tmp_path):

    def rays() -> set[int]:
        return {one.pid for one in psutil.process_iter(["name"]) if one.info["name"] in ("raylet", "gcs_server")}

    before = rays()
    (tmp_path / "train.py").write_text(PRELUDE + SEES)
    line = f"--standalone --nproc-per-node=3 --spares 0 --log-dir {tmp_path / 'runs'} train.py"
    run = CommandLine(None, tmp_path, line.split())
    assert run.exit_code() == 0, run.stderr
    assert said(run, "sees-2")["env"]["WORLD_SIZE"] == "3"  # though this machine may have fewer CPUs
    assert rays() == before


@pytest.mark.slow
def test_a_cluster_without_tokens_after_standalone(tmp_path, monkeypatch):
    monkeypatch.delenv("RAY_AUTH_MODE", raising=False)
    (tmp_path / "train.py").write_text("print('hello')")
    program = """
import subprocess, sys
from raylaunch.torchrun.run_command import main

other = "import ray; print(ray.init(num_cpus=1).address_info['gcs_address'], flush=True); input()"
with subprocess.Popen(["env", "RAY_AUTH_MODE=disabled", sys.executable, "-c", other], stdin=-1, stdout=-1) as cluster:
    address = cluster.stdout.readline().decode().strip()
    codes = [main([*where, "--spares=0", "train.py"]) for where in (["--standalone"], ["--address", address])]
sys.exit(any(codes))
"""
    subprocess.run([sys.executable, "-c", program], cwd=tmp_path, check=True, timeout=LONGEST)
