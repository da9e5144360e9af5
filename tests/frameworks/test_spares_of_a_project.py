"""The spares of the benchmarks' LoRA project have all of its libraries, although it sets variables first."""

from __future__ import annotations

import json

import pytest

from benchmarks.experiment import ROOT
from benchmarks.peers import OURS, Order
from benchmarks.scenarios import warm_spares
from raylaunch._internal.core.protocol.rank_command import Entry, RankCommand
from tests.frameworks.launchers import PATIENCE_SECONDS

pytestmark = [pytest.mark.nightly, pytest.mark.frameworks]

PROGRAM = """
import json, os, pathlib, sys
pathlib.Path(FOLDER, "modules.json").write_text(json.dumps(list(sys.modules)))
os.environ["ATTEMPT"] = str(os.getpid())  # No library reads this variable, although tqdm and fsspec search for others.
from benchmarks.programs.lora.finetune import train
import datasets
pathlib.Path(FOLDER, "rows.txt").write_text("row")
datasets.Dataset.from_text(f"{FOLDER}/rows.txt", cache_dir=FOLDER)  # The library patches its own modules here.
train(FOLDER)
"""
LIBRARIES = {"torch._dynamo", "transformers.trainer", "transformers.models.llama.modeling_llama", "peft", "datasets"}


@pytest.mark.parametrize("kind", ["actor", "script"])
def test_a_restarted_rank_finds_its_libraries_but_not_its_own_code(one_node, start, start_command, tmp_path, kind):
    program = f"FOLDER = {str(tmp_path)!r}{PROGRAM}"
    (tmp_path / "train.py").write_text(program)
    options = {"spares": "auto", "env": {"PYTHONPATH": ROOT}}
    if kind == "actor":
        run = start(exec, args=(program, {}), **options)
    else:
        run = start_command(RankCommand(Entry.SCRIPT, str(tmp_path / "train.py")), **options)
    run.wait_until((tmp_path / "saved-0.json").exists, "a checkpoint", timeout=PATIENCE_SECONDS)
    run.wait_until(lambda: warm_spares(Order(str(tmp_path), OURS, ranks=1)), "a warm spare", timeout=PATIENCE_SECONDS)

    one_node.kill_worker(run, rank=0)
    run.running(generation=2)
    (tmp_path / "stop").touch()

    assert run.result().generation == 2
    modules = set(json.loads((tmp_path / "modules.json").read_text()))
    assert modules >= {*LIBRARIES, "torch.utils.tensorboard"}
    assert "benchmarks" not in modules
