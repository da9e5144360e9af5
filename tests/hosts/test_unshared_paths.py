"""The driver is on a head without workers, and the whole run fits on one other host, which has its own /tmp."""

from __future__ import annotations

import sys

import pytest

from tests.helpers.documentation import readme_program

pytestmark = pytest.mark.nightly

PROGRAM = """
import os, sys
import raylaunch

def train(shared):
    import torch
    from raylaunch.integrations._calls import begin_fallback, record_call

    os.chdir("/tmp")
    generation = raylaunch.get_context().generation
    if generation == 1:
        try:
            raylaunch.State({}, path="relative")
        except raylaunch.StateError as error:
            print("REFUSED", "pass its absolute path" in str(error), flush=True)
    for path in (shared, f"memory://bucket/{generation}", "/tmp/relative"):
        with raylaunch.State({"weights": torch.zeros(1)}, path=path) as state:
            for _ in state.steps(1):
                if path == "/tmp/relative":
                    print("FIRST STEP", flush=True)
    if generation == 1:
        os._exit(1)
    begin_fallback("/tmp/output/fallback", has_resumed=False)
    record_call("/tmp/output/fallback", error=None, has_trained=True)

if "RANK" in os.environ:
    train(sys.argv[1])
else:
    raylaunch.run(train, args=(sys.argv[1],), max_restarts=1, spares=0)
"""


@pytest.mark.parametrize(
    "launcher", [[sys.executable], ["raylaunch", "run", "--max-restarts=1"]], ids=["function", "script"]
)
def test_the_run_says_where_its_checkpoints_are(hosts, launcher):
    cluster = hosts(2)
    cluster.start_ray(1, cpus=0)
    cluster.start_ray(2)
    cluster.run(1, ["mkdir", "/tmp/relative"])
    program = cluster.shared / "train.py"
    program.write_text(PROGRAM)

    command = [*launcher, str(program), str(cluster.shared / "on-all-hosts")]
    output = cluster.run(1, command, RAY_ADDRESS=f"{cluster.address(1)}:6379")

    assert "REFUSED True" in output
    assert output.count("isn't shared") == 1, output
    assert output.index("/tmp/relative on h2") < output.index("FIRST STEP"), output
    last_lines = output.splitlines()[-2:]
    assert "/tmp/relative were saved on h2" in last_lines[0], output
    assert "/tmp/output/fallback were saved on h2" in last_lines[1], output
    assert output.count("were saved on h2") == 2, output


def test_the_readmes_program_needs_no_shared_path(hosts):
    """As in a job, each host has its own copy of the working directory."""
    cluster = hosts(2)
    cluster.start_ray(1, cpus=1)
    cluster.start_ray(2, cpus=1)
    project = cluster.shared / "project"
    project.mkdir()
    upload = f"import ray; ray.init(runtime_env={{'working_dir': {str(project)!r}}})\n"
    (project / "train.py").write_text(upload + readme_program("num_workers=2"))

    output = cluster.run(1, [sys.executable, str(project / "train.py")], RAY_ADDRESS=f"{cluster.address(1)}:6379")

    assert "on 2 nodes" in output
    assert "rank 0: 1.00" in output
