"""Several runs on one machine, each with its own Ray, as they and the other commands see each other."""

from __future__ import annotations

import contextlib
import json
import os
import secrets
import signal
import subprocess
import sys
from pathlib import Path

import psutil
import pytest

from raylaunch._internal.cli.report.history import History
from raylaunch._internal.core.driver.discovery import cluster_to_join
from tests.helpers.command_lines import PRELUDE, CommandLine, said
from tests.helpers.harness import LONGEST, eventually, runs

pytestmark = pytest.mark.nightly

SCRIPT = """
def leave(number, frame):
    say(f"cleaned-up-{sys.argv[1]}-{RANK}", number)
    sys.exit(0)

def wait():
    time.sleep(1000)

signal.signal(signal.SIGTERM, leave)
print("hello from", sys.argv[1], flush=True)
say(f"{sys.argv[1]}-{RANK}", os.nice(0))
wait()
"""
LOADS_DOTENV = """
import dotenv, signal
dotenv.load_dotenv(verbose=False)  # This argument ends the head, so the rank records the import.
import numpy
signal.pause()
"""


@pytest.fixture
def machine(empty_machine: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """A machine without a cluster, and with Ray's default priority for workers."""
    monkeypatch.delenv("RAY_worker_niceness", raising=False)


def command(*arguments: str, **env: str) -> str:
    line = [sys.executable, "-m", "raylaunch", *arguments]
    ended = subprocess.run(line, capture_output=True, text=True, timeout=LONGEST, env={**os.environ, **env})
    assert ended.returncode == 0, ended.stderr
    return ended.stdout


def states(**env: str) -> dict[str, str]:
    return {run["run"]: run["state"] for run in json.loads(command("status", "--json", **env))}


@pytest.fixture
def standalone(machine, tmp_path):
    """Start `raylaunch run` without a cluster, with a run id and in a session of its own."""
    (tmp_path / "train.py").write_text(PRELUDE + SCRIPT)
    started = []

    def start(run_id: str, *options: str, **env: str) -> CommandLine:
        line = ["--spares=0", f"--rdzv-id={run_id}", *options, "train.py", run_id]
        started.append(CommandLine(None, tmp_path, line, start_new_session=True, **env))
        return started[-1]

    yield start
    for run in started:
        run.end()


def test_all_runs_are_found_also_after_their_end(standalone, tmp_path):
    """A signal to the launcher's process group ends one run, and `raylaunch stop` ends the other."""
    elsewhere = {"RAY_ADDRESS": "127.0.0.1:1"}  # --standalone ignores it
    first = standalone("a", "--standalone", "--nproc-per-node=3", **elsewhere)  # The machine may have fewer CPUs.
    first.wait_for("a-2")
    second = standalone("b", "--log-dir=logs")  # This run must not join the first run's Ray, which ends earlier.
    second.wait_for("b-0")
    assert said(second, "b-0") == os.nice(0)
    assert (tmp_path / "logs" / "b").stat().st_mode & 0o777 == 0o700  # as under torchrun
    eventually(lambda: states() == {"a": "training", "b": "training"}, "both runs train")
    assert states(**elsewhere) == {"a": "training"}
    assert "Token authentication" not in second.stderr
    assert "connected to Ray" not in second.stderr
    assert "wait" in command("stacks", "b")

    # `timeout` and batch systems signal the whole group. If that ended Ray, the launcher would hang.
    own_cluster = ray_processes(first)
    os.killpg(first.process.pid, signal.SIGTERM)
    assert first.exit_code() == 143, first.stderr
    assert said(first, "cleaned-up-a-2") == signal.SIGTERM
    assert not any(runs(process.pid) for process in own_cluster.values())

    follower = CommandLine(None, tmp_path, ["logs", "b", "-f"], module=["raylaunch"])
    try:
        eventually(lambda: follower.stdout == "hello from b\n", "the other run's output is followed")
        assert "run b: stopped" in command("stop")
        assert follower.exit_code() == 0
    finally:
        follower.end()
    assert second.exit_code() == 130

    assert states() == {"a": "stopped", "b": "stopped"}
    (journal,) = (tmp_path / "logs" / "b").glob("latest/*.jsonl")
    history = History(str(journal))
    seconds_before_journal = history.header.time - history.run.began
    assert seconds_before_journal > 0.1
    assert history.run.costs.elapsed_seconds > history.run.ended - history.header.time


def ray_processes(run: CommandLine) -> dict[str, psutil.Process]:
    """Return the raylet and the GCS that a launcher has started, by name."""
    found = {}
    for child in psutil.Process(run.process.pid).children():
        with contextlib.suppress(psutil.NoSuchProcess):
            found[child.name()] = child
    return {name: found[name] for name in ("raylet", "gcs_server")}


#: Connects as `--standalone` does, and then as `--address` does.
CONNECTS_TWICE = """
import os, sys, ray
from raylaunch._internal.core.driver.connection import connect, disconnecting
from raylaunch._internal.options.run_options import Options

for address in ("local", sys.argv[1]):
    with disconnecting():
        connect(Options(), address=address)
        assert "RAY_worker_niceness" not in os.environ
        assert ray.get(ray.remote(num_cpus=0)(lambda: os.nice(0)).remote()) == os.nice(0)
"""


def test_a_launchers_cluster_is_used_only_on_request_and_the_launcher_ends_without_it(standalone, monkeypatch):
    """The cluster may end at any moment, and Ray 2.60 would then block `raylaunch status` for a minute and abort it."""
    run = standalone("a", "--shutdown-timeout=1", RAY_AUTH_MODE="disabled")
    run.wait_for("a-0")
    own_cluster = ray_processes(run)
    assert cluster_to_join(below=os.environ["RAY_TMPDIR"]) == ""
    eventually(lambda: states() == {"a": "training"}, "the status is found")
    drivers = Path(os.environ["RAY_TMPDIR"]).glob("ray-*/ray/session_latest/logs/python-core-driver-*")
    assert [log.stem.rpartition("_")[2] for log in drivers] == [str(run.process.pid)]

    # The token of a standalone cluster must not keep the process from connecting to a cluster without tokens.
    monkeypatch.delenv("RAY_AUTH_MODE", raising=False)
    option = next(word for word in own_cluster["raylet"].cmdline() if word.startswith("--gcs-address="))
    address = option.removeprefix("--gcs-address=")
    subprocess.run([sys.executable, "-c", CONNECTS_TWICE, address], check=True, timeout=LONGEST)

    own_cluster["gcs_server"].kill()
    run.signal(signal.SIGTERM)
    assert run.exit_code() == 143, run.stderr


def test_a_killed_job_leaves_no_variable_on_the_disk(machine, tmp_path):
    """A rank's import record contains the variables that the script has loaded, for example from a `.env` file."""
    secret = secrets.token_hex(16)
    (tmp_path / ".env").write_text(f"HF_TOKEN={secret}")
    (tmp_path / "train.py").write_text(LOADS_DOTENV)
    launcher = [sys.executable, "-m", "raylaunch"]

    def files_with_secret() -> list[str]:
        search = ["grep", "--recursive", "--files-with-matches", "--devices=skip", secret, os.environ["RAY_TMPDIR"]]
        return subprocess.run(search, capture_output=True, text=True).stdout.split()

    with subprocess.Popen([*launcher, "cluster", "--", *launcher, "run", "train.py"], cwd=tmp_path) as job:
        try:
            eventually(files_with_secret, "the import record", LONGEST)
        finally:
            job.kill()
    eventually(lambda: not files_with_secret(), "the removal of the record")


#: Runs on a cluster with Ray's own settings, from a launcher with a nice value of 3. The raylet's value is 1.
PRIORITIES = """
import os, subprocess, sys, ray, raylaunch
from raylaunch._internal.core.system import own_ray

os.nice(1)
ray.init(address="local", num_cpus=2, **own_ray.HEAD_OPTIONS)
os.nice(2)
niceness = os.nice(0)
assert raylaunch.run(os.nice, args=(0,), spares=0)[0] == niceness
chosen = {"env_vars": {"RAY_worker_niceness": "4"}}  # Ray adds this value to the raylet's.
assert raylaunch.run(os.nice, args=(0,), spares=0, runtime_env=chosen)[0] == niceness + 2

script = [f"--address={ray.get_runtime_context().gcs_address}", "--spares=0", "--no-python", "nice"]
assert int(subprocess.check_output([sys.executable, "-m", "raylaunch", "run", *script])) == niceness
"""


def test_ranks_on_a_plain_cluster_have_the_launchers_priority_unless_another_is_chosen(machine):
    subprocess.run([sys.executable, "-c", PRIORITIES], check=True, timeout=2 * LONGEST)


SLOW_START = """
import raylaunch
from raylaunch._internal.core.driver import console_logging

console_logging.QUIET_SECONDS = 0.0  # Every stage of the start now counts as slow.
raylaunch.run(print, spares=0)
"""


def waits_of_a_slow_start(**env: str) -> str:
    line = [sys.executable, "-c", SLOW_START]
    ended = subprocess.run(line, capture_output=True, text=True, timeout=LONGEST, env={**os.environ, **env})
    assert ended.returncode == 0, ended.stderr
    return "\n".join(message for message in ended.stderr.splitlines() if "waiting for" in message)


def test_a_slow_start_says_that_it_waits_for_ray_and_for_the_coordinator(machine):
    waits = waits_of_a_slow_start()
    assert "this machine" in waits
    assert "coordinator" in waits


def test_a_slow_connection_names_the_clusters_address(one_node):
    assert one_node.address in waits_of_a_slow_start(RAY_ADDRESS=one_node.address)


STARTS_RUN = """
import os
import raylaunch

os.environ["RAYLAUNCH_ALLOW"] = "copies"
raylaunch.run(say, args=(f"trained-{RANK}",), spares=0)
"""


def test_each_rank_of_the_command_may_start_a_run_if_copies_are_allowed(machine, tmp_path):
    (tmp_path / "train.py").write_text(PRELUDE + STARTS_RUN)
    line = ["--standalone", "--spares=0", "--nproc-per-node=3", "--resources-per-worker=CPU=0.1", "train.py"]
    run = CommandLine(None, tmp_path, line)
    try:
        assert run.exit_code() == 0, run.stderr
    finally:
        run.end()
    assert len(list(run.out.glob("trained-*"))) == 3
