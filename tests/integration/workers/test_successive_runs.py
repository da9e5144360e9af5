"""A program without a Ray cluster starts several runs. Each rank starts as a child of `multiprocessing` would."""

from __future__ import annotations

import json
import os
import shutil
import subprocess
import sys

import pytest

from tests.helpers.harness import LONGEST

pytestmark = pytest.mark.nightly

SWEEP = """
import json, os, shutil, sys, threading, time
import raylaunch

def look():
    import msgpack  # Ray has imported the installed copy before the function runs.
    library = msgpack.__file__
    names = ("FOLD", "NCCL_DEBUG", "OMP_NUM_THREADS")
    variables = [os.environ.get(name) for name in names]
    return dict(zone=time.strftime("%Z"), variables=variables, cwd=os.getcwd(), path=sys.path, library=library)

seen = {}

def trial(name, **options):
    seen[name] = raylaunch.run(look, spares=0, backend=None, **options).values

project = os.getcwd()
os.mkdir("first")
os.chdir("first")
os.environ.update(FOLD="1", NCCL_DEBUG="WARN", OMP_NUM_THREADS="2", TZ="OLD-9")
threads = [threading.Thread(target=trial, args=(name,)) for name in ("first", "beside the first")]
for thread in threads:
    thread.start()
for thread in threads:
    thread.join()

os.chdir(project)
shutil.rmtree("first")
os.environ["FOLD"] = "2"
del os.environ["NCCL_DEBUG"], os.environ["OMP_NUM_THREADS"], os.environ["TZ"]
sys.path.insert(0, os.path.join(project, "checkout"))
trial("actor")
trial("forks", isolation="process", preload=["torch.distributed"], num_workers=len(os.sched_getaffinity(0)) + 1)
with open("seen.json", "w") as file:
    json.dump({**seen, "path": sys.path}, file)
"""


@pytest.fixture(scope="module")
def project(tmp_path_factory):
    """The folder in which the sweep has run under `uv run`, on two CPUs at most."""
    folder = tmp_path_factory.mktemp("project")
    (folder / "pyproject.toml").write_text('[project]\nname = "experiment"\nversion = "0"\n')
    (folder / "sweep.py").write_text(SWEEP)
    (folder / "checkout").mkdir()
    (folder / "checkout" / "msgpack.py").touch()
    uv = shutil.which("uv", path=os.path.dirname(sys.executable))
    cpus = ",".join(map(str, sorted(os.sched_getaffinity(0))[:2]))
    environ = {**os.environ, "UV_PROJECT_ENVIRONMENT": sys.prefix, "UV_OFFLINE": "1", "RAY_ADDRESS": "local"}
    command = ["taskset", "--cpu-list", cpus, uv, "run", "--no-sync", "python", "sweep.py"]
    subprocess.run(command, cwd=folder, env=environ, check=True, timeout=3 * LONGEST)
    return folder


@pytest.fixture
def seen(project):
    return json.loads((project / "seen.json").read_text())


def test_threads_can_start_the_first_runs_at_once(seen):
    assert seen["first"][0]["variables"] == seen["beside the first"][0]["variables"] == ["1", "WARN", "2"]


@pytest.mark.parametrize("run", ["actor", "forks"])
def test_a_later_run_has_the_drivers_current_settings(seen, project, run):
    for rank in seen[run]:
        assert rank["variables"] == ["2", None, "1"]
        assert rank["zone"] != "OLD"
        assert rank["cwd"] == str(project)
        assert rank["path"] == seen["path"]
        assert rank["library"] == str(project / "checkout" / "msgpack.py")
