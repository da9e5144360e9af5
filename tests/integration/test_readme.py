"""The README's program and its test work, also in the guide's job. tests/cuda runs the program on simulated GPUs."""

from __future__ import annotations

import os
import re
import shutil
import subprocess
import sys
import sysconfig
import venv
from pathlib import Path

import pytest

from tests.helpers.dependencies import link, with_dependencies
from tests.helpers.documentation import DOCS, ROOT, readme_files, text_of
from tests.helpers.jobs import JobCluster

KILLING_STEP = """optimizer.step()
            context = raylaunch.get_context()
            if (context.generation, context.rank, _step) == (1, 1, 50):
                import signal
                signal.raise_signal(signal.SIGKILL)"""
ENDLESS_TEMPLATE = """
import time
import raylaunch

def load():
    return ()

def train(steps, path):
    with raylaunch.State({"value": 0}, path=path) as state:
        for step in state.steps(10**9):
            if step == 1:
                print("the rank trains", flush=True)
            time.sleep(0.2)
"""


@pytest.mark.matrix
def test_the_program_trains_as_printed_without_a_cluster_and_with_a_long_tmpdir(empty_machine, tmp_path):
    (tmp_path / "train.py").write_text(readme_files()["train.py"])
    scratch = tmp_path / "the-scratch-directory-of-a-slurm-job"
    scratch.mkdir()
    environment = {**os.environ, "RAY_ADDRESS": "local", "LOGLEVEL": "WARNING", "TMPDIR": str(scratch)}
    del environment["RAY_TMPDIR"]
    done = subprocess.run([sys.executable, "train.py"], cwd=tmp_path, env=environment, capture_output=True, text=True)
    assert done.returncode == 0, done.stderr
    assert ": 1.00" in done.stdout
    warnings = [line for line in done.stderr.splitlines() if "raylaunch:" in line]
    # On a busy machine, it is right to warn of a slow start.
    assert [line for line in warnings if not re.search("waiting for workers|forming generation 1", line)] == []


@pytest.mark.ranks(1)
def test_the_program_trains_again_after_an_edit_and_after_a_new_learning_rate(tmp_path, monkeypatch):
    def mean_weight(old="", new=""):
        program = {"__name__": "train"}
        exec(readme_files()["train.py"].replace(old, new), program)
        return program["train_fn"]()

    monkeypatch.chdir(tmp_path)
    assert mean_weight() == pytest.approx(1, abs=0.01)
    assert mean_weight("inputs.sum", "2 * inputs.sum") == pytest.approx(2, abs=0.01)
    assert mean_weight("lr=0.05", "lr=0.0001") < 0.5


@pytest.fixture
def python_without_raylaunch(tmp_path) -> str:
    """An interpreter with Ray and torch. Linking these packages avoids a second installation."""
    prefix = tmp_path / "venv"
    venv.create(prefix, symlinks=True)
    for distribution in with_dependencies("ray[default]", "torch", "pip"):
        link(distribution, Path(sysconfig.get_path("purelib", vars={"base": prefix})))
    return str(prefix / "bin" / "python")


@pytest.mark.parametrize("token", [True, pytest.param(False, marks=pytest.mark.nightly)])
def test_the_job_brings_raylaunch_along_and_recovers(python_without_raylaunch, tmp_path, monkeypatch, token):
    """`ray start` requires a token if the user has one, for example from a local run."""
    project = tmp_path / "project"
    project.mkdir()
    monkeypatch.chdir(project)
    monkeypatch.delenv("PYTHONPATH", raising=False)
    assert subprocess.run([python_without_raylaunch, "-c", "import raylaunch"], capture_output=True).returncode == 1
    program = readme_files()["train.py"]
    Path("train.py").write_text(program.replace("optimizer.step()", KILLING_STEP))
    (commands,) = re.findall(r"```bash\n(pip wheel[^`]*)\n```", text_of(DOCS / "how-to/clusters.md"))

    cluster = JobCluster(token=token, python=python_without_raylaunch)
    try:
        commands = commands.replace("http://HEAD:8265", cluster.http).replace("/path/to/raylaunch", str(ROOT))
        environment = {**cluster.environment, "PATH": f"{os.path.dirname(sys.executable)}:{os.environ['PATH']}"}
        del environment["RAY_AUTH_MODE"]
        job = subprocess.run(["bash", "-ec", commands], env=environment, capture_output=True, text=True)
    finally:
        cluster.end()
    assert job.returncode == 0, job.stdout + job.stderr
    assert "SIGKILL" in job.stdout
    assert ": 1.00" in job.stdout


#: Ships raylaunch to a cluster that lacks it. The arguments are the directories of the driver's and an older version.
SHIPS_RAYLAUNCH = """
import os, sys, pytest, ray, raylaunch

current, older = ({"env_vars": {"PYTHONPATH": path}} for path in sys.argv[1:])
with ray.init(), pytest.raises(raylaunch.ConfigError, match=r"'raylaunch'.*ray[.]init[(]runtime_env="):
    raylaunch.run(os.getpid, runtime_env=current)
with ray.init(runtime_env=older), pytest.raises(raylaunch.ConfigError, match="raylaunch 0.0.1"):
    raylaunch.run(os.getpid)
with ray.init(runtime_env=current):
    raylaunch.run(os.getpid, spares=0, backend=None)
"""


@pytest.mark.nightly
def test_raylaunch_in_the_runs_runtime_env_gets_advice_that_works(python_without_raylaunch, tmp_path, request):
    older = tmp_path / "older"
    older.mkdir()
    (older / "raylaunch.py").write_text("__version__ = '0.0.1'")
    current = os.pathsep.join([str(ROOT), sysconfig.get_path("purelib")])
    cluster = JobCluster(token=False, python=python_without_raylaunch)
    request.addfinalizer(cluster.end)
    driver = [sys.executable, "-c", SHIPS_RAYLAUNCH, current, str(older)]
    environment = {**cluster.environment, "RAY_ADDRESS": cluster.address}
    subprocess.run(driver, cwd=tmp_path, env=environment, check=True)


@pytest.mark.nightly
def test_a_job_that_brings_raylaunch_along_is_inspected_and_stopped(python_without_raylaunch, tmp_path, request):
    project = tmp_path / "project"
    project.mkdir()
    shutil.copy(ROOT / "examples/cluster_job.py", project / "train.py")
    (project / "training_template.py").write_text(ENDLESS_TEMPLATE)
    guide = text_of(DOCS / "how-to/clusters.md")
    (submission,) = re.findall(r"```bash\n(pip wheel[^`]*)\n```", guide)
    (inspection,) = re.findall(r"```bash\n([^`]*-- raylaunch stacks)\n```", guide)
    cluster = JobCluster(token=True, python=python_without_raylaunch)
    request.addfinalizer(cluster.end)
    environment = {**cluster.environment, "PATH": f"{os.path.dirname(sys.executable)}:{os.environ['PATH']}"}

    def shell(commands):
        commands = commands.replace("http://HEAD:8265", cluster.http).replace("/path/to/raylaunch", str(ROOT))
        pipes = {"stdout": subprocess.PIPE, "stderr": subprocess.STDOUT}
        return subprocess.Popen(["bash", "-ec", commands], cwd=project, env=environment, text=True, **pipes)

    def inspect(command):
        return shell(inspection.replace("stacks", command)).communicate()[0]

    job = shell(f"{submission} --cpu --workers=1 --checkpoints={tmp_path}/checkpoints")
    assert any("the rank trains" in line for line in job.stdout)

    # Without the job's environment, the subcommands show the real error.
    (node,) = cluster.rows("nodes")
    address = f"{node['node_ip']}:{cluster._port}"
    assert "No module named" in shell(f"RAY_ADDRESS={address} raylaunch stacks").communicate()[0]
    assert re.search("No module named|the rank trains", shell(f"RAY_ADDRESS={address} raylaunch logs").communicate()[0])

    assert "training_template.py" in inspect("stacks")
    assert "the rank trains" in inspect("logs")
    inspect(f"report --output {tmp_path}/report.html")
    assert (tmp_path / "report.html").exists()
    inspect("stop")
    output, _ = job.communicate()
    assert (job.returncode, "Traceback" in output) == (0, False), output
    assert list(tmp_path.glob("checkpoints/*/.committed"))


@pytest.mark.spec
def test_the_test_passes(start_pytest):
    session = start_pytest(readme_files())
    assert list(session.outcomes().values()) == ["PASSED"], session.said()
