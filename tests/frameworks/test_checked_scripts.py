"""`check_resume` on scripts that use a framework, including the guide's recipe for Fabric."""

from __future__ import annotations

import pytest

from raylaunch.testing import check_resume
from tests.helpers.recipes import assert_resumes_exactly, recipe, run_recipe

pytestmark = [pytest.mark.nightly, pytest.mark.frameworks]

SET_UP = """
import torch, raylaunch

torch.manual_seed(0)
model = torch.nn.Sequential(torch.nn.Linear(2, 4), torch.nn.BatchNorm1d(4), torch.nn.Dropout(0.2))
optimizer = torch.optim.Adam(model.parameters())
dataset = torch.randn(3 * 512, 2)

def compute_loss(model, batch):
    return (model(batch) - 1).square().mean()
"""

LIGHTNING = """
import lightning
from raylaunch.integrations.lightning import Snapshots

class Module(lightning.LightningModule):
    def training_step(self, batch):
        return compute_loss(self.model, batch)

    def configure_optimizers(self):
        return optimizer

module = Module()
module.model = model
callbacks = [Snapshots("run"), lightning.pytorch.callbacks.ModelCheckpoint("run", save_last=True)]
devices = raylaunch.get_context().world_size
trainer = lightning.Trainer(max_epochs=2, devices=devices, callbacks=callbacks, logger=False)
trainer.fit(module, torch.utils.data.DataLoader(dataset, batch_size=256, shuffle=True))
"""

TRAINER = """
from transformers import Trainer, TrainingArguments
from raylaunch.integrations.transformers import train

class Module(torch.nn.Module):
    def forward(self, batch):
        return {"loss": compute_loss(self.model, batch)}

module = Module()
module.model = model
args = TrainingArguments("run", max_steps=6, save_steps=2, save_total_limit=1, use_cpu=True, report_to=[])
trainer = Trainer(module, args, train_dataset=[{"batch": sample} for sample in dataset])
train(trainer, resume_from_checkpoint=True)
trainer.save_model()
"""


@pytest.mark.filterwarnings("ignore")
def test_the_recipe_for_fabric(tmp_path):
    def program(training):
        run_recipe(recipe("Use Lightning Fabric"), training, compute_loss=lambda _, batch: training.loss(batch))

    assert_resumes_exactly(program, tmp_path)


@pytest.mark.usefixtures("one_node")
def test_the_recipe_for_fabric_with_ddp(tmp_path):
    script = tmp_path / "train.py"
    script.write_text(SET_UP + recipe("Use Lightning Fabric").replace("epochs(90)", "epochs(2)"))
    check_resume(script, preload=["torch", "lightning"])


@pytest.mark.usefixtures("one_node")
@pytest.mark.parametrize("code", [LIGHTNING, TRAINER], ids=["lightning", "trainer"])
def test_the_frameworks_checkpoints_are_not_touched(tmp_path, monkeypatch, code):
    monkeypatch.chdir(tmp_path)
    (tmp_path / "train.py").write_text(SET_UP + code)
    (tmp_path / "run/checkpoint-1").mkdir(parents=True)
    check_resume("train.py", num_workers=1)
    assert [path.name for path in (tmp_path / "run").iterdir()] == ["checkpoint-1"]


@pytest.mark.usefixtures("one_node")
@pytest.mark.parametrize("code", [LIGHTNING, TRAINER], ids=["lightning", "trainer"])
def test_a_framework_passes_a_resize(tmp_path, monkeypatch, code):
    monkeypatch.chdir(tmp_path)
    (tmp_path / "train.py").write_text(SET_UP.replace("torch.nn.BatchNorm1d(4), ", "") + code)
    check_resume("train.py", num_workers=2, resume_with=1)
    assert not list(tmp_path.glob("run/*"))


@pytest.mark.usefixtures("one_node")
def test_a_training_that_cannot_be_saved_does_not_pass(tmp_path, monkeypatch):
    """The integration only warns, so the restart repeats all steps, and has the right result."""
    monkeypatch.chdir(tmp_path)
    hook = "Module.on_save_checkpoint = lambda self, checkpoint: checkpoint.update(lock=threading.Lock())\n"
    code = LIGHTNING.replace("module = Module()", f"import threading\n{hook}module = Module()")
    code = code.replace(', lightning.pytorch.callbacks.ModelCheckpoint("run", save_last=True)', "")
    (tmp_path / "train.py").write_text(
        SET_UP + code.replace("logger=False", "logger=False, enable_checkpointing=False")
    )
    with pytest.raises(AssertionError, match="nothing was resumed"):
        check_resume("train.py", num_workers=1)
