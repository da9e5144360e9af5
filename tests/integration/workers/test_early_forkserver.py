"""A launcher that starts Ray also starts the forkserver, which the node's agent adopts."""

from __future__ import annotations

import json
import socket

import psutil
import pytest

from tests.helpers.command_lines import PRELUDE, CommandLine
from tests.helpers.harness import eventually, runs

pytestmark = pytest.mark.nightly

SCRIPT = """
generation = os.environ["RAYLAUNCH_GENERATION"]
say(generation, {"forkserver": os.getppid()})
wait_for(f"end-{generation}")
"""


def started_by(launcher: CommandLine, title: str) -> list[psutil.Process]:
    processes = psutil.process_iter(["cmdline", "environ"])
    own_processes = [
        process for process in processes if (process.info["environ"] or {}).get("OUT") == str(launcher.out)
    ]
    return [process for process in own_processes if title in " ".join(process.info["cmdline"])]


@pytest.fixture
def launch(empty_machine, tmp_path):
    """Start the script without a cluster. No forkserver may be left after the test."""
    launchers = []

    def launch(*options: str) -> CommandLine:
        (tmp_path / "train.py").write_text(f"import torch\n{PRELUDE}{SCRIPT}")
        launchers.append(CommandLine(None, tmp_path, [*options, "--spares=0", "train.py"]))
        return launchers[-1]

    yield launch
    for launcher in launchers:
        launcher.end()
    eventually(lambda: not any(started_by(one, "forkserver") for one in launchers), "no forkserver is left")


def early_forkserver_and_agent(launcher: CommandLine) -> tuple[psutil.Process, psutil.Process]:
    """Check that the rank comes from the only forkserver, which is older than Ray. Return it and the agent."""
    rank = json.loads(launcher.wait_for("1"))
    (forkserver,) = started_by(launcher, "forkserver")
    (agent,) = started_by(launcher, "ray::NodeAgent")
    assert forkserver.pid == rank["forkserver"]
    assert forkserver.create_time() < agent.parent().create_time()
    return forkserver, agent


def test_torch_is_imported_once_before_a_private_ray_starts(launch):
    """The forkserver then belongs to the agent: it exits with the agent, and the next agent starts another."""
    launcher = launch("--standalone", "--max-restarts=1")
    forkserver, agent = early_forkserver_and_agent(launcher)

    agent.kill()
    launcher.wait_for("2")
    eventually(lambda: not runs(forkserver.pid), "the first forkserver has exited")
    (launcher.out / "end-2").touch()
    assert launcher.exit_code() == 0, launcher.stderr


def test_torch_is_imported_once_before_a_jobs_ray_starts(launch):
    with socket.create_server(("127.0.0.1", 0)) as probe:
        endpoint = f"--rdzv-endpoint=127.0.0.1:{probe.getsockname()[1]}"
    launcher = launch("--nnodes=1:2", "--rdzv-conf=last_call_timeout=0", endpoint)
    early_forkserver_and_agent(launcher)

    (launcher.out / "end-1").touch()
    assert launcher.exit_code() == 0, launcher.stderr
