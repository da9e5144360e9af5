"""An unmodified `Trainer` under `accelerate launch`, with `raylaunch wrap` on each of two hosts."""

from __future__ import annotations

import json
import os

import pytest

from tests.helpers.command_lines import PRELUDE
from tests.helpers.several_hosts import Hosts

pytestmark = [
    pytest.mark.nightly,
    pytest.mark.frameworks,
    pytest.mark.skipif(os.geteuid() != 0, reason="network namespaces need root"),
]

IMPORTS = """
import torch
from transformers import Trainer, TrainingArguments
"""
TRAINING = """
name = sys.argv[1]
steps = []

class Model(torch.nn.Linear):
    def forward(self, inputs):
        steps.append(trainer.state.global_step)
        if (name, RANK, steps[-1]) == ("wrapped", "1", 4) and not (OUT / "killed").exists():
            say("killed")
            os.kill(os.getpid(), signal.SIGKILL)
        return {"loss": super().forward(inputs).square().mean()}

torch.manual_seed(0)
arguments = TrainingArguments(str(OUT / name), max_steps=6, per_device_train_batch_size=2, use_cpu=True)
trainer = Trainer(Model(4, 4), arguments, train_dataset=[{"inputs": sample} for sample in torch.randn(32, 4)])
trainer.train()
say(f"{name}-{RANK}", {"weights": trainer.model.weight.tolist(), "steps": steps, "host": os.uname().nodename})
torch.distributed.destroy_process_group()
"""


def test_a_killed_rank_changes_no_weight(tmp_path, request):
    hosts = Hosts(2, tmp_path)
    request.addfinalizer(hosts.down)
    (hosts.shared / "ray_bootstrap_config.yaml").write_text("{}")  # See `harness.offline_head`.
    script = tmp_path / "train.py"
    script.write_text(IMPORTS + PRELUDE + TRAINING)
    environment = {"HOME": str(hosts.shared), "RAY_AUTH_MODE": "token", "OUT": str(tmp_path)}
    accelerate = "accelerate launch --multi_gpu --num_machines=2 --num_processes=2 --main_process_ip=h1"

    for name, prefix in (("wrapped", "raylaunch wrap --max-restarts=1 --resume-trainer --"), ("plain", "")):
        lines = {host: f"{prefix} {accelerate} --machine_rank={host - 1} {script} {name}" for host in (1, 2)}
        launchers = [hosts.start(host, line.split(), **environment) for host, line in lines.items()]
        outputs = [launcher.communicate()[0] for launcher in launchers]
        assert [launcher.returncode for launcher in launchers] == [0, 0], "\n".join(outputs)

    assert not list(tmp_path.rglob("_raylaunch*"))
    for rank in range(2):
        plain, wrapped = (json.loads((tmp_path / f"{name}-{rank}").read_text()) for name in ("plain", "wrapped"))
        assert wrapped["steps"][0] > 0
        assert (wrapped["host"], wrapped["weights"]) == (plain["host"], plain["weights"])
