"""Options of `raylaunch run` that need several nodes: labels, shipped files, spares, and `--nnodes=MIN:MAX`."""

from __future__ import annotations

import json
import signal
from pathlib import Path

import pytest
from ray.util import placement_group_table

from tests.helpers.harness import eventually

pytestmark = pytest.mark.nightly

#: Ends well when it gets SIGUSR1.
ASKED = """
import shipped
signal.signal(signal.SIGUSR1, lambda *_: (say("asked"), sys.exit(0)))
say(f"up-{RANK}", {"cwd": os.getcwd(), "flag": os.environ["FLAG"], "shipped": shipped.WHAT})
wait_for("never")
"""


def test_rays_options_and_the_signals_have_their_effect(two_nodes, command, tmp_path):
    here = tmp_path / "project"
    here.mkdir()
    (here / "shipped.py").write_text("WHAT = 'by Ray'\n")
    env = tmp_path / "env.json"
    env.write_text(json.dumps({"working_dir": str(here), "env_vars": {"FLAG": "on"}}))
    node = two_nodes.nodes[1].node_id
    line = f"LOGS --rdzv-id=options --spares=2 --num-workers=2 --resources-per-worker=CPU=0.5 --runtime-env={env}"
    line += f" --label-selector=ray.io/node-id={node} --signals-to-handle=SIGUSR1 job.py"
    run = command(line, ASKED, name="project/job.py")
    run.wait_for("up-1")
    up = json.loads(run.wait_for("up-0"))
    assert (up["flag"], up["shipped"]) == ("on", "by Ray")
    assert Path(up["cwd"]).name.startswith("_ray_pkg_")  # a copy of it, where Ray has put it
    status = eventually(lambda: (now := two_nodes.status("options")).ready_spares == 2 and now, "two spares are ready")
    assert {member.node for member in status._details.members.values()} == {node}  # the other node has room, too
    run.signal(signal.SIGUSR1)
    assert run.exit_code() == 128 + signal.SIGUSR1, run.stderr
    assert (run.out / "asked").exists()
    assert "SIGUSR1" in run.stderr


ELASTIC = """
import raylaunch
assert raylaunch.get_context()._world_sizes == (2, 4)
size, generation = os.environ["WORLD_SIZE"], os.environ["RAYLAUNCH_GENERATION"]
say(f"{generation}-{RANK}-of-{size}", os.environ["GROUP_WORLD_SIZE"])
wait_for("enough")
"""


def test_a_script_is_not_sent_to_the_cpus_of_an_accelerator_that_joins_late(changing_nodes, command, monkeypatch):
    monkeypatch.delenv("CUDA_VISIBLE_DEVICES", raising=False)  # An empty mask would confirm the CPUs.
    run = command("LOGS --nproc-per-node=3 train.py", "say('trained', 1)")
    eventually(lambda: "PENDING" in {group["state"] for group in placement_group_table().values()}, "the run waits")
    changing_nodes.add_node(cpus=3, resources={"NPU": 3})
    assert run.exit_code() != 0
    assert "--resources-per-worker=NPU=1" in run.stderr
    assert not (run.out / "trained").exists()


def test_changing_nodes_re_form_the_group_and_late_gpus_are_mentioned(changing_nodes, command, monkeypatch):
    monkeypatch.delenv("CUDA_VISIBLE_DEVICES", raising=False)  # An empty mask would confirm the CPUs.
    waits_for_both_nodes = "--rdzv-conf=last_call_timeout=60"
    run = command(f"LOGS --nnodes=1:2 --nproc-per-node=2 --max-restarts=3 {waits_for_both_nodes} train.py", ELASTIC)
    assert json.loads(run.wait_for("1-3-of-4")) == "2"
    changing_nodes.kill_node(changing_nodes.nodes[1])
    assert json.loads(run.wait_for("2-1-of-2")) == "1"
    changing_nodes.add_node()
    assert json.loads(run.wait_for("3-3-of-4")) == "2"
    changing_nodes.add_node(gpus=1)  # The run already has its maximum size, so it misses this node.
    (run.out / "enough").touch()
    assert run.exit_code() == 0, run.stderr
    assert "--use-gpu" in run.stderr
