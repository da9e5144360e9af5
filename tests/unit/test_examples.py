"""The examples for clusters load, have only existing fields and options, and start existing scripts.

The Python examples themselves are run by `make demo`, `make examples` and tests/integration/driver/test_jobs.py.
"""

from __future__ import annotations

import argparse
import importlib.util
import os
import re
import shlex
import subprocess
import sys
from pathlib import Path
from typing import Any

import pytest
import yaml  # Ray depends on it

from tests.helpers.documentation import stoppable_entry_point
from tests.helpers.harness import offline_head
from tests.helpers.specs import make_spec

EXAMPLES = Path(__file__).parents[2] / "examples"

#: KubeRay's API reference, ray.io/v1 (https://ray-project.github.io/kuberay/reference/api/): the fields of each type
#: that an example could use. The API server drops an unknown field silently.
RAY_JOB = (
    "activeDeadlineSeconds",
    "backoffLimit",
    "clusterSelector",
    "entrypoint",
    "entrypointNumCpus",
    "entrypointNumGpus",
    "entrypointResources",
    "jobId",
    "metadata",
    "rayClusterSpec",
    "runtimeEnvYAML",
    "shutdownAfterJobFinishes",
    "submissionMode",
    "submitterConfig",
    "submitterPodTemplate",
    "suspend",
    "ttlSecondsAfterFinished",
)
RAY_CLUSTER = (
    "authOptions",
    "autoscalerOptions",
    "enableInTreeAutoscaling",
    "gcsFaultToleranceOptions",
    "headGroupSpec",
    "rayVersion",
    "suspend",
    "workerGroupSpecs",
)
HEAD_GROUP = ("enableIngress", "headService", "rayStartParams", "serviceType", "template")
WORKER_GROUP = (
    "groupName",
    "idleTimeoutSeconds",
    "maxReplicas",
    "minReplicas",
    "numOfHosts",
    "rayStartParams",
    "replicas",
    "scaleStrategy",
    "template",
)


@pytest.fixture(scope="module")
def ray_job() -> Any:
    return yaml.safe_load((EXAMPLES / "rayjob.yaml").read_text(encoding="utf-8"))


def test_the_ray_job_has_only_kuberays_fields(ray_job: Any) -> None:
    assert (ray_job["apiVersion"], ray_job["kind"]) == ("ray.io/v1", "RayJob")
    cluster = ray_job["spec"]["rayClusterSpec"]
    assert set(ray_job["spec"]) <= set(RAY_JOB)
    assert set(cluster) <= set(RAY_CLUSTER)
    assert cluster["authOptions"] == {"mode": "token"}
    assert set(cluster["headGroupSpec"]) <= set(HEAD_GROUP)
    for group in (cluster["headGroupSpec"], *cluster["workerGroupSpecs"]):
        assert set(group) <= set(WORKER_GROUP if "groupName" in group else HEAD_GROUP)
        assert all(isinstance(value, str) for value in group["rayStartParams"].values())
        pod = group["template"]["spec"]
        assert set(pod) <= {"containers", "volumes", "terminationGracePeriodSeconds"}
        volumes = {volume["name"] for volume in pod["volumes"]}
        for container in pod["containers"]:
            assert set(container) <= {"name", "image", "env", "resources", "securityContext", "volumeMounts"}
            assert {mount["name"] for mount in container["volumeMounts"]} == volumes


def assert_has_shared_memory(pod: Any) -> None:
    volumes = {volume["name"]: volume for volume in pod["volumes"]}
    for container in pod["containers"]:
        mounts = {mount["mountPath"]: volumes[mount["name"]] for mount in container["volumeMounts"]}
        assert mounts["/dev/shm"]["emptyDir"] == {"medium": "Memory"}


def test_the_ray_job_mounts_shared_memory(ray_job: Any) -> None:
    cluster = ray_job["spec"]["rayClusterSpec"]
    for group in (cluster["headGroupSpec"], *cluster["workerGroupSpecs"]):
        assert_has_shared_memory(group["template"]["spec"])


def test_the_train_job_mounts_shared_memory() -> None:
    train_job = yaml.safe_load((EXAMPLES / "trainjob.yaml").read_text(encoding="utf-8"))
    (patch,) = train_job["spec"]["runtimePatches"]
    (job,) = patch["trainingRuntimeSpec"]["template"]["spec"]["replicatedJobs"]
    pod = job["template"]["spec"]["template"]["spec"]
    (container,) = pod["containers"]
    assert job["name"] == container["name"] == "node"  # The runtime torch-distributed has these names.
    assert_has_shared_memory(pod)


def test_ranks_may_save_before_their_pod_ends(ray_job: Any) -> None:
    job_limit = int(yaml.safe_load(ray_job["spec"]["runtimeEnvYAML"])["env_vars"]["RAY_JOB_STOP_WAIT_TIME_S"])
    cluster = ray_job["spec"]["rayClusterSpec"]
    for group in (cluster["headGroupSpec"], *cluster["workerGroupSpecs"]):
        pod = group["template"]["spec"]
        environment = {variable["name"]: variable["value"] for variable in pod["containers"][0]["env"]}
        drain_limit = int(environment["RAY_GRACEFUL_SHUTDOWN_DRAIN_TIMEOUT_S"])
        assert job_limit < drain_limit < pod["terminationGracePeriodSeconds"]


def test_the_ray_job_names_the_tested_version(ray_job: Any) -> None:
    pinned = re.search(r"^ray==(.*)$", (EXAMPLES.parent / "constraints.txt").read_text(), flags=re.MULTILINE)
    assert pinned is not None
    assert ray_job["spec"]["rayClusterSpec"]["rayVersion"] == pinned[1]
    page = (EXAMPLES.parent / "docs" / "how-to" / "gpus.md").read_text(encoding="utf-8")
    assert f"FROM rayproject/ray:{pinned[1]}-" in page


def test_the_ray_job_starts_an_example(ray_job: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    from ray.runtime_env import RuntimeEnv

    spec = ray_job["spec"]
    RuntimeEnv(**yaml.safe_load(spec["runtimeEnvYAML"]))
    chosen = check_entrypoint(shlex.split(spec["entrypoint"].replace("/app/", "examples/")), monkeypatch)

    (workers,) = spec["rayClusterSpec"]["workerGroupSpecs"]
    limits = workers["template"]["spec"]["containers"][0]["resources"]["limits"]
    assert_fills_the_nodes(chosen, nodes=workers["replicas"], gpus=limits["nvidia.com/gpu"], cpus=int(limits["cpu"]))


@pytest.mark.parametrize(("code", "succeeds"), [(0, True), (130, True), (1, False), (143, False)])
def test_the_guides_entry_point_works_however_it_is_submitted(code: int, succeeds: bool) -> None:
    """test_jobs.py submits the entry point to a real job server, but only with one release of Ray."""
    entry_point = stoppable_entry_point(f"(exit {code})")
    words = shlex.split(entry_point)
    lines = {
        "Ray's SDK and KubeRay's HTTPMode": entry_point,
        "`ray job submit` of Ray 2.55": subprocess.list2cmdline(words),
        "`ray job submit` of Ray 2.60": shlex.join(words),
    }
    for submitter, line in lines.items():
        job = subprocess.run(["sh", "-c", line], check=False)
        assert (job.returncode == 0) == succeeds, submitter


def test_the_slurm_script_starts_an_example(monkeypatch: pytest.MonkeyPatch) -> None:
    """tests/slurm runs the script on a real Slurm, but with another program."""
    script = (EXAMPLES / "slurm.sh").read_text()
    command = re.findall(r"python -u .*(?= &)", script)[0]
    chosen = check_entrypoint(shlex.split(command), monkeypatch)

    request = {name: int(number) for name, number in re.findall(r"#SBATCH --([\w-]+)=(\d+)\n", script)}
    assert_fills_the_nodes(chosen, nodes=request["nodes"], gpus=request["gpus-per-node"], cpus=request["cpus-per-task"])


def assert_fills_the_nodes(chosen: argparse.Namespace, *, nodes: int, gpus: int, cpus: int) -> None:
    """Check that the options describe the specification's 16 GPU workers, and that these workers fit on the nodes."""
    assert not chosen.cpu
    assert chosen.workers == nodes * gpus == 16
    assert chosen.per_node == gpus
    assert chosen.per_node * chosen.cpus_per_worker <= cpus


def check_entrypoint(words: list[str], monkeypatch: pytest.MonkeyPatch) -> argparse.Namespace:
    """Check that the command's script exists and accepts its options."""
    assert words[0] == "python"
    script = next(word for word in words if word.endswith(".py"))
    assert set(words[1 : words.index(script)]) <= {"-u"}
    monkeypatch.syspath_prepend(EXAMPLES)
    spec = importlib.util.spec_from_file_location("example", EXAMPLES.parent / script)
    assert spec is not None
    assert spec.loader is not None
    example = importlib.util.module_from_spec(spec)
    spec.loader.exec_module(example)
    chosen: argparse.Namespace = example.parse_arguments(words[words.index(script) + 1 :])
    make_spec(num_workers=chosen.workers, workers_per_node=chosen.per_node)
    return chosen


@pytest.mark.nightly
@pytest.mark.frameworks
def test_the_sweep_survives_a_killed_rank_and_stops_a_bad_trial(tmp_path: Path) -> None:
    env = os.environ | offline_head(tmp_path)
    done = subprocess.run(
        [sys.executable, EXAMPLES / "tune_sweep.py"], env=env, capture_output=True, text=True, check=False
    )
    assert done.returncode == 0, done.stderr
    assert "lr 0.1: 40 steps, 1 restarts" in done.stdout
    assert "lr 0.001: 10 steps, 0 restarts" in done.stdout
