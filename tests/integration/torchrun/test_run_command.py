"""`raylaunch run` in place of `torchrun`: what ranks see, what the launcher prints, and how it ends."""

from __future__ import annotations

import contextlib
import json
import random
import re
import signal
import socket
import sys
import time
from pathlib import Path

import pytest

from raylaunch._internal.cli.report.history import History
from raylaunch._internal.core.driver.signals import DEBOUNCE_SECONDS
from tests.helpers.advice import command_in
from tests.helpers.command_lines import PRELUDE, SEES, CommandLine, said
from tests.helpers.harness import eventually, runs
from tests.helpers.messages import message_pattern

LAUNCH = ("raylaunch.launch",)


# -- what a rank sees ------------------------------------------------------------------------------------------------


@pytest.mark.matrix
def test_a_script_has_torchruns_environment_and_output(one_node, command, tmp_path):
    line = (
        "LOGS --nproc-per-node=3 --rdzv-id=job-7 --role=trainer --max-restarts=2 --rdzv-backend=c10d"
        " --rdzv-endpoint=head:29400 --tee 1:3,2:1 --redirects 0:3 --local-ranks-filter=0,1 --event-log-handler=console"
        " --duplicate-stderr-filters=complaint --duplicate-stdout-filters hello train.py --lr 0.1 --nproc-per-node"
        " --device=${local_rank}"
    )
    variables = {
        "MY_FLAG": "on",
        "RANK": "9",
        "SLURM_PROCID": "3",
        "PYTHONBREAKPOINT": "0",
        "WANDB_RESUME": "allow",
        "TORCHELASTIC_LOG_LINE_PREFIX_TEMPLATE": "${hostname} ${role_name}${local_rank}:",
    }
    run = command(line, f"{SEES}\nprint('complaint', RANK, file=sys.stderr)", **variables)
    assert run.exit_code() == 0, run.stderr
    for rank in ("0", "1", "2"):
        seen = said(run, f"sees-{rank}")
        assert seen["argv"] == ["train.py", "--lr", "0.1", "--nproc-per-node", f"--device={rank}"]
        assert (seen["cwd"], seen["name"]) == (str(tmp_path), "__main__")
        assert not seen["torch"], "the script doesn't import it"
        env = seen["env"]
        assert {name: env[name] for name in ("RANK", "LOCAL_RANK", "ROLE_RANK")} == dict.fromkeys(
            ("RANK", "LOCAL_RANK", "ROLE_RANK"), rank
        )
        assert (env["WORLD_SIZE"], env["LOCAL_WORLD_SIZE"], env["GROUP_WORLD_SIZE"]) == ("3", "3", "1")
        assert (env["TORCHELASTIC_RUN_ID"], env["TORCHELASTIC_MAX_RESTARTS"]) == ("job-7", "2")
        assert (env["ROLE_NAME"], env["MY_FLAG"], env["OMP_NUM_THREADS"]) == ("trainer", "on", "1")
        assert not [name for name in env if name.startswith(("RAY_ADDRESS", "RAY_JOB_", "SLURM_"))]
        assert env["PYTHONBREAKPOINT"] == "0"  # not Ray's debugger
        assert env["WANDB_RUN_ID"] == ("job-7" if rank == "0" else f"job-7-rank{rank}")
        assert (tmp_path / "runs/job-7/latest/generation_1" / rank / "stdout.log").read_text() == f"hello from {rank}\n"
    assert "job-7" in run.stderr.splitlines()[0]  # the run's id is the first thing that a user sees
    notes = [text for text in run.stderr.splitlines() if "without effect" in text]
    assert len(notes) == 1
    assert "--rdzv-backend, --rdzv-endpoint" in notes[0]
    prefix = f"{socket.gethostname()} trainer1:"
    assert run.stdout == f"{prefix}hello from 1\n"
    assert [text for text in run.stderr.splitlines() if "complaint" in text] == [f"{prefix}complaint 1"]
    assert (tmp_path / "runs/job-7/latest/filtered_stdout.log").read_text().endswith("hello from 1\n")
    assert (tmp_path / "runs/job-7/latest/filtered_stderr.log").read_text().endswith("complaint 1\n")
    told = [text for text in run.stderr.splitlines() if "torchelastic.worker.status.SUCCEEDED" in text]
    assert len(told) == 4  # of each rank, and of the agent


@pytest.mark.nightly
def test_a_module_in_launch_style_is_sized_by_the_cluster(one_node, command, tmp_path):
    """The node has four CPUs, whatever the launcher's machine has. `--address` overrides RAY_ADDRESS."""
    line = (
        "LOGS --address ADDRESS --nproc_per_node=auto --resources-per-worker CPU=2 --no-preload --numa-binding=node"
        " --node_rank=0 --master_addr=h --rdzv_endpoint=localhost:1 --resume-trainer -m package.train x"
    )
    run = command(line, SEES, name="package/train.py", module=LAUNCH, RAY_ADDRESS="127.0.0.1:1")
    assert run.exit_code() == 0, run.stderr
    seen = said(run, "sees-1")
    assert seen["argv"] == [str(tmp_path / "package/train.py"), "--local-rank=1", "x"]
    assert seen["name"] == "__main__"
    assert not seen["torch"]
    assert (seen["env"]["WORLD_SIZE"], seen["env"]["OMP_NUM_THREADS"]) == ("2", "2")
    assert seen["env"]["MASTER_ADDR"] == "localhost"
    assert run.stderr.count("--rdzv-endpoint, --master-addr") == 1
    has_numa_nodes = len(list(Path("/sys/devices/system/node").glob("node[0-9]*"))) > 1
    assert has_numa_nodes or "no NUMA binding (node)" in run.stderr


@pytest.mark.nightly
def test_a_script_that_raises_is_restarted_with_the_port_that_it_names(one_node, command, tmp_path):
    script = """
import torch.distributed as dist
dist.init_process_group("gloo", init_method=f"tcp://localhost:{sys.argv[1]}", rank=int(RANK), world_size=2)
dist.barrier()
if os.environ["TORCHELASTIC_RESTART_COUNT"] == "0":
    if RANK == "1":
        raise LookupError("no such column")
    wait_for("never")
say(f"port-{RANK}", os.environ["MASTER_PORT"])
"""
    port = unused_port()
    line = f"LOGS --nproc-per-node=2 --max-restarts=1 --master-port={port}"
    run = command(f"{line} train.py {port}", script)
    assert run.exit_code() == 0, run.stderr
    assert said(run, "port-0") == said(run, "port-1") == str(port)
    assert re.search(message_pattern("rank 1 ... LookupError: no such column"), run.stderr)
    assert "1 recovery" in run.stderr
    assert "`raylaunch report " in run.stderr
    (journal,) = (tmp_path / "runs").glob("*/latest/journal.jsonl")
    assert History(str(journal)).header.program == "train.py"


@pytest.mark.nightly
def test_a_crash_inside_torch_ends_with_the_scripts_line(one_node, command):
    script = """
import torch
model = torch.nn.Sequential(torch.nn.Linear(2, 2))
model(torch.ones(3))
"""
    run = command("LOGS --nproc-per-node=2 train.py", script)
    assert run.exit_code() == 1
    assert "model(torch.ones(3))" in "".join(run.stderr.splitlines()[-10:]), run.stderr
    assert run.stderr.count("cannot be multiplied") == 2, run.stderr


def unused_port() -> int:
    """Return a free port below 32768, which the kernel won't assign to another process in the meantime."""
    for port in random.sample(range(20_000, 32_768), 100):
        with contextlib.suppress(OSError), socket.create_server(("", port)):
            return port
    raise AssertionError("no port is free")


# -- how it ends -----------------------------------------------------------------------------------------------------


#: Rank 0 takes some time to clean up after SIGHUP, and rank 1 ignores the signal.
CLEANS_UP = """
def leave(number, frame):
    time.sleep(0.5)
    say("cleaned-up", number)
    sys.exit(0)

handlers = {"0": leave, "1": signal.SIG_IGN}
signal.signal(signal.SIGHUP, handlers.get(RANK, signal.SIG_DFL))
print(f"<{RANK}>", flush=True)
say(f"up-{RANK}", sys.argv[1:])
time.sleep(1000)
"""


@pytest.mark.nightly
@pytest.mark.usefixtures("without_nohup")
def test_a_signal_ends_many_ranks_in_shells_and_a_hint_shows_their_output(one_node, command, tmp_path):
    """Each rank is a shell that starts a script. The shell ends at once, and the script still has time to clean up."""
    (tmp_path / "inner.py").write_text(PRELUDE + CLEANS_UP)
    wrapper = f'#!/bin/sh\n{sys.executable} inner.py "$@"\necho done\n'
    line = "LOGS --nproc-per-node=17 --resources-per-worker=CPU=0.1 --shutdown-timeout=8"
    run = command(line + " --no-python ./wrapper.sh ${local_rank} x", wrapper, name="wrapper.sh")
    for rank in range(17):
        assert json.loads(run.wait_for(f"up-{rank}")) == [str(rank), "x"]
    run.signal(signal.SIGHUP)
    run.signal(signal.SIGHUP)  # `timeout` signals its child, and then the child's process group.
    assert run.exit_code() == 128 + signal.SIGHUP, run.stderr
    assert "once more" not in run.stderr
    assert said(run, "cleaned-up") == signal.SIGHUP

    assert sorted(run.stdout.split()) == ["<0>", "<16>"]
    others = CommandLine(one_node, tmp_path, command_in(run.stderr, "raylaunch logs")[1:], module=["raylaunch"])
    assert others.exit_code() == 0, others.stderr
    assert re.findall(r"<(\d+)>", others.stdout) == [str(rank) for rank in range(1, 16)]


@pytest.mark.nightly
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
    eventually(lambda: "600 s" in run.stderr, "the first Ctrl-C is heard")
    assert all(map(runs, pids))
    time.sleep(DEBOUNCE_SECONDS)
    run.signal(signal.SIGINT)
    assert run.exit_code() == 130, run.stderr
    eventually(lambda: not any(map(runs, pids)), "the ranks and their children are gone")
