"""Ray's autoscaler, with its provider of local nodes. It is marked `frameworks`, because Ray Data needs pyarrow."""

from __future__ import annotations

import contextlib
import json
import os
import socket
import subprocess
import sys
import tempfile
from pathlib import Path

import psutil
import pytest
import ray

from tests.helpers.harness import LONGEST, eventually, offline_head

pytestmark = [pytest.mark.nightly, pytest.mark.frameworks]

#: By its module: Ray's wheel lacks a file that its type, "fake_multinode", needs.
PROVIDER = "ray.autoscaler._private.fake_multi_node.node_provider.FakeMultiNodeProvider"
#: The id that the provider expects for the head node (Ray 2.60).
HEAD = "f" * 51 + "00000"
#: The keys for commands that a cluster's configuration must have.
COMMANDS = ["initialization_commands", "setup_commands", "head_setup_commands", "worker_setup_commands"]
COMMANDS += ["head_start_ray_commands", "worker_start_ray_commands"]

DRIVER = """
import itertools, time, ray, ray.data, raylaunch, torch.distributed as dist

def train():
    context, steps = raylaunch.get_context(), itertools.count()
    while context.world_size < 3:
        if not context.between_steps(next(steps)):
            return 0
        time.sleep(0.1)
        dist.barrier()
    return len(list(context.get_dataset_shard("train").iter_rows()))

timeouts = raylaunch.Timeouts(min_generation_age=0)
rows = raylaunch.run(train, num_workers=(1, 3), datasets={"train": ray.data.range(12)}, spares=0, timeouts=timeouts)
print("rows", rows.values)
"""


@pytest.fixture(params=["0", "1"], ids=["v1", "v2"])
def address(request, monkeypatch):
    """Start a head without CPUs, and an autoscaler that keeps one or two nodes with two CPUs each.

    Ray's `AutoscalingCluster` would end all other clusters on the machine.
    """
    with socket.create_server(("", 0)) as free:
        port = free.getsockname()[1]
    address = f"{ray.util.get_node_ip_address()}:{port}"
    config = {
        "cluster_name": "test",
        "max_workers": 2,
        "provider": {
            "type": "external",
            "module": PROVIDER,
            "gcs_address": address,
            "head_node_id": HEAD,
            "launch_multiple": True,
        }
        | {"use_node_id_as_ip": True, "disable_node_updaters": True, "disable_launch_config_check": True},
        "head_node_type": "ray.head.default",
        "available_node_types": {
            "ray.head.default": {"resources": {"CPU": 0}, "node_config": {}, "max_workers": 0},
            "worker": {"resources": {"CPU": 2}, "node_config": {}, "min_workers": 1, "max_workers": 2},
        },
    }
    config |= {"auth": {}, "file_mounts": {}, "cluster_synced_files": [], "idle_timeout_minutes": 5}
    config |= {name: [] for name in COMMANDS}
    monkeypatch.setenv("RAY_AUTH_MODE", "disabled")  # otherwise Ray 2.60 writes a token into the home folder
    env = {"RAY_FAKE_CLUSTER": "1", "AUTOSCALER_UPDATE_INTERVAL_S": "1", "RAY_enable_autoscaler_v2": request.param}
    env |= {"RAY_CLOUD_INSTANCE_ID": HEAD, "RAY_OVERRIDE_NODE_ID_FOR_TESTING": HEAD}
    with tempfile.TemporaryDirectory(dir="/tmp", ignore_cleanup_errors=True) as folder:  # Sockets need a short path.
        Path(folder, "config.json").write_text(json.dumps(config))
        words = f"start --head --block --port={port} --num-cpus=0 --include-dashboard=false --temp-dir={folder}"
        head = subprocess.Popen(
            [Path(sys.executable).with_name("ray"), *words.split(), f"--autoscaling-config={folder}/config.json"],
            env=os.environ | env | offline_head(Path(folder)),
        )
        try:
            eventually(Path(folder, "ray_current_cluster").exists, "the head has started")
            yield address
        finally:
            processes = [psutil.Process(head.pid), *psutil.Process(head.pid).children(recursive=True)]
            for process in processes:  # the provider's nodes would outlive the head
                with contextlib.suppress(psutil.NoSuchProcess):
                    process.kill()
            head.wait(LONGEST)


def test_an_elastic_run_gets_another_node_and_reads_there(address):
    """The first node holds two workers. The second one holds the third, and has a CPU left for reading."""
    env = os.environ | {"RAY_ADDRESS": address}
    done = subprocess.run([sys.executable, "-c", DRIVER], env=env, stdout=subprocess.PIPE, text=True, check=True)
    assert "rows (4, 4, 4)" in done.stdout


@pytest.mark.parametrize("address", ["1"], ids=["v2"], indirect=True)
def test_requests_beyond_the_autoscalers_maximum_are_reported_only_on_request(address):
    def output(**variables: str) -> str:
        program = "import time, raylaunch; raylaunch.run(time.sleep, args=(5,), num_workers=(1, 8), spares=0,"
        program += " resources_per_worker={'CPU': 2})"
        env = os.environ | {"RAY_ADDRESS": address, **variables}
        return subprocess.check_output([sys.executable, "-c", program], env=env, stderr=subprocess.STDOUT, text=True)

    assert "No available node types" in output(RAY_SCHEDULER_EVENTS="1")
    assert "No available node types" not in output()
