"""An object that has determined its rank in the driver is refused, because each rank would train alone with a copy."""

from __future__ import annotations

import subprocess
import sys

import pytest

pytestmark = pytest.mark.frameworks

#: Accelerate keeps its state in global variables, so the program runs in a process of its own.
PROGRAM = """
import accelerate, lightning, pytest, ray, torch, transformers
import raylaunch

accelerator = accelerate.Accelerator()

def uses_a_global_variable():
    accelerator.wait_for_everyone()

with pytest.raises(raylaunch.ConfigError, match="uses_a_global_variable.*Accelerator.*inside train_fn"):
    raylaunch.run(uses_a_global_variable, num_workers=2)

class Arguments(transformers.TrainingArguments):
    pass

objects = [
    accelerator.prepare(torch.optim.SGD(torch.nn.Linear(1, 1).parameters())),
    Arguments(use_cpu=True),
    lightning.Trainer(logger=False),
    lightning.Fabric(),
]
for isolation in ("actor", "process"):
    for value in objects:
        with pytest.raises(raylaunch.ConfigError, match="args.0.*train alone"):
            raylaunch.run(print, args=({"nested": value},), num_workers=2, isolation=isolation)
assert not ray.is_initialized()
"""


def test_the_run_is_refused_before_it_starts(tmp_path):
    subprocess.run([sys.executable, "-c", PROGRAM], cwd=tmp_path, check=True)
