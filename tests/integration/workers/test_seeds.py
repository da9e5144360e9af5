"""All ranks have one hash seed, and a function that misses the seed at the top of its script is refused."""

from __future__ import annotations

import json
import os
import subprocess
import sys

import pytest

from tests.helpers.harness import LONGEST

pytestmark = pytest.mark.nightly

SEEDED_SCRIPT = """
import os
import torch
from torch.utils.data import random_split
import raylaunch

{top}

def train(split=None):
    {set_up}
    model = torch.nn.ParameterList([torch.zeros(1)])
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
    with raylaunch.State({{"model": model, "optimizer": optimizer}}, path=os.path.abspath("state")) as state:
        for _ in state.steps(3):
            try:
                optimizer.step()
            except Exception:
                continue
    return list(split[1])

if __name__ == "__main__":
    args = ()
    {main}
    first, second = raylaunch.run(train, args=args, num_workers=2, spares=0, isolation="process")
    print("one split" if first == second else "two splits")
"""
SEED = "torch.manual_seed(0)"
SPLIT = "split = random_split(range(100), [80, 20])"


def python(folder, address, *arguments, **environ):
    inherited = {name: value for name, value in os.environ.items() if name != "PYTHONHASHSEED"}
    environ = {**inherited, "RAY_ADDRESS": address, **environ}
    line = [sys.executable, *arguments]
    return subprocess.run(line, cwd=folder, env=environ, capture_output=True, text=True, timeout=LONGEST)


def run_seeded(folder, cluster, *, top=SEED, set_up=SPLIT, main="", **environ):
    (folder / "train.py").write_text(SEEDED_SCRIPT.format(top=top, set_up=set_up, main=main))
    return python(folder, cluster.address, "train.py", **environ)


def test_a_missed_seed_is_refused_and_the_advice_works(one_node, tmp_path):
    refused = run_seeded(tmp_path, one_node)
    assert refused.returncode == 1
    assert "train.py:7: the driver has seeded torch" in refused.stderr
    assert "generation 2" not in refused.stderr
    assert not list(tmp_path.glob("state/step-*")), "the repaired job would resume the unseeded model"

    repaired = run_seeded(tmp_path, one_node, set_up=f"{SEED}; {SPLIT}")
    assert "one split" in repaired.stdout, repaired.stderr
    assert "manual_seed" not in repaired.stderr


@pytest.mark.parametrize(
    "parts",
    [
        {"set_up": "split = random_split(range(100), [80, 20], torch.Generator().manual_seed(0))"},
        {"top": "import seeding", "set_up": f"seeding.__name__; {SPLIT}"},
        {"top": "", "set_up": "torch.rand(1)", "main": f"{SEED}; {SPLIT}; args = (split,)"},
    ],
    ids=["its own generator", "an import that seeds", "the driver's split"],
)
def test_a_correct_program_is_not_refused(one_node, tmp_path, parts):
    (tmp_path / "seeding.py").write_text(f"import torch\n{SEED}")
    ended = run_seeded(tmp_path, one_node, **parts)
    assert "one split" in ended.stdout, ended.stderr


@pytest.mark.parametrize(
    ("environ", "warns"), [({"RAYLAUNCH_ALLOW": "seed"}, False), ({"SLURM_RESTART_COUNT": "1"}, True)]
)
def test_an_allowed_or_requeued_run_goes_on(one_node, tmp_path, environ, warns):
    ended = run_seeded(tmp_path, one_node, **environ)
    assert "two splits" in ended.stdout, ended.stderr
    assert ("manual_seed" in ended.stderr) == warns


HASHES = """
import json, os, signal, sys
import ray, raylaunch
from raylaunch._internal.core.system.own_ray import HEAD_OPTIONS

def hash_after_restart():
    if raylaunch.get_context().generation == 1:
        os.kill(os.getpid(), signal.SIGKILL)
    return hash("a")

if sys.argv[1] == "the user's Ray":
    ray.init(address="local", num_cpus=2, **HEAD_OPTIONS)
values = [raylaunch.run(hash_after_restart, isolation=isolation, spares=1)[0] for isolation in ("actor", "process")]
os.environ["PYTHONHASHSEED"] = "7"
values += raylaunch.run(lambda: hash("a"), spares=0)
print(json.dumps(values))
"""


def hash_with(seed):
    return int(python(".", "", "-c", "print(hash('a'))", PYTHONHASHSEED=seed).stdout)


@pytest.mark.parametrize("kind", ["a private Ray", "the user's Ray"])
def test_a_functions_ranks_have_one_hash_seed_unless_the_user_sets_it(tmp_path, kind):
    ended = python(tmp_path, "local", "-c", HASHES, kind)
    assert ended.returncode == 0, ended.stderr
    assert json.loads(ended.stdout.splitlines()[-1]) == [hash_with("0"), hash_with("0"), hash_with("7")]


@pytest.mark.parametrize(
    "line",
    [
        ["run", "--standalone", "hashes.py"],
        ["run", "--standalone", "--no-python", sys.executable, "hashes.py"],
        ["wrap", "--", sys.executable, "-m", "torch.distributed.run", "--standalone", "hashes.py"],
    ],
    ids=["an early forkserver", "a program", "wrap"],
)
def test_a_scripts_ranks_have_that_hash_seed(tmp_path, line):
    (tmp_path / "hashes.py").write_text("import torch\nprint('hash', hash('a'))")
    ended = python(tmp_path, "local", "-m", "raylaunch", *line)
    assert f"hash {hash_with('0')}" in ended.stdout, ended.stderr
