"""A cluster with Ray's real autoscaler (v2), whose nodes take time to boot.

The autoscaler's process imports `Cloud`, which starts Ray nodes on this machine. The test and the cloud communicate
through files. Ray's own `AutoscalingCluster` has no boot time, and would end all other clusters on the machine.
"""

from __future__ import annotations

import contextlib
import itertools
import json
import os
import socket
import subprocess
import sys
import tempfile
from collections.abc import Iterator
from pathlib import Path

import psutil
import ray
from ray.autoscaler.node_provider import NodeProvider

RAY = str(Path(sys.executable).with_name("ray"))
ROOT = Path(__file__).parents[2]
MAX_NODES = 4
#: The autoscaler removes a node that has been idle for this long.
IDLE_SECONDS = 10


def kill_tree(pid: int) -> None:
    with contextlib.suppress(psutil.NoSuchProcess):
        for process in [psutil.Process(pid), *psutil.Process(pid).children(recursive=True)]:
            with contextlib.suppress(psutil.NoSuchProcess):
                process.kill()


class Cloud(NodeProvider):
    """Provides nodes with the names 1, 2 and so on. A node boots until the test calls `finish_boot`."""

    def __init__(self, config, name):
        super().__init__(config, name)
        self.folder = Path(config["folder"])
        self.tags = {"head": {"ray-node-type": "head", "ray-user-node-type": "head", "ray-node-status": "up-to-date"}}
        self.processes = {}
        self.numbers = itertools.count(1)

    def non_terminated_nodes(self, tag_filters):
        return [name for name, tags in list(self.tags.items()) if tag_filters.items() <= tags.items()]

    def node_tags(self, name):
        return self.tags.get(name, {})

    def is_running(self, name):
        return name in self.tags

    def internal_ip(self, name):
        return name

    def create_node_with_resources_and_labels(self, node_config, tags, count, resources, labels):
        for _ in range(count):
            name = str(next(self.numbers))
            command = (
                f"until [ -e {self.folder}/booted/{name} ]; do sleep 0.1; done;"
                f" exec {RAY} start --block --address={self.provider_config['address']} --num-cpus={resources['CPU']}"
                " --object-store-memory=100000000 --dashboard-agent-listen-port=0 --include-log-monitor=false"
                # In a shared directory, nodes that start together would choose the same names for their sockets.
                f" --min-worker-port=0 --max-worker-port=0 --temp-dir={self.folder}/{name}"
            )
            env = os.environ | {"RAY_CLOUD_INSTANCE_ID": name, "RAY_NODE_TYPE_NAME": "worker"}
            self.processes[name] = subprocess.Popen(command, shell=True, env=env)
            self.tags[name] = tags | {"ray-node-status": "up-to-date"}
            (self.folder / "nodes" / name).write_text(str(self.processes[name].pid))

    def terminate_node(self, name):
        if self.tags.pop(name, None) is not None:
            kill_tree(self.processes[name].pid)
            (self.folder / "nodes" / name).unlink()


class AutoscaledCluster:
    """The test's view of the cloud."""

    def __init__(self, address: str, folder: Path) -> None:
        self.address = address
        self.folder = folder

    def nodes(self) -> set[int]:
        """Return the nodes that cost money: the autoscaler has requested them, and hasn't removed them."""
        return {int(path.name) for path in (self.folder / "nodes").iterdir()}

    def finish_boot(self, *nodes: int) -> None:
        """Let these nodes join the cluster."""
        for node in nodes:
            (self.folder / "booted" / str(node)).touch()

    def crash(self, node: int) -> None:
        kill_tree(int((self.folder / "nodes" / str(node)).read_text()))


def _configuration(cluster: AutoscaledCluster, *, cpus: int) -> dict:
    commands = ("initialization", "setup", "head_setup", "worker_setup", "head_start_ray", "worker_start_ray")
    return {
        "cluster_name": "test",
        "max_workers": MAX_NODES,
        "upscaling_speed": 100,
        "idle_timeout_minutes": IDLE_SECONDS / 60,
        "provider": {
            "type": "external",
            "module": f"{__name__}.Cloud",
            "address": cluster.address,
            "folder": str(cluster.folder),
            "disable_node_updaters": True,
            "disable_launch_config_check": True,
        },
        "head_node_type": "head",
        "available_node_types": {
            "head": {"resources": {"CPU": 0}, "node_config": {}, "max_workers": 0},
            "worker": {"resources": {"CPU": cpus}, "node_config": {}, "min_workers": 0, "max_workers": MAX_NODES},
        },
        "auth": {},
        "file_mounts": {},
        "cluster_synced_files": [],
        **{f"{kind}_commands": [] for kind in commands},
    }


@contextlib.contextmanager
def autoscaled_cluster(*, cpus: int) -> Iterator[AutoscaledCluster]:
    """Start a head without CPUs, and an autoscaler that may add nodes with `cpus` CPUs each."""
    # The autoscaler's process imports this module, and should not spend seconds on these imports.
    from raylaunch._internal.core.system.own_ray import HEAD_FLAGS
    from tests.helpers.harness import LONGEST, eventually

    with socket.create_server(("", 0)) as free:
        port = free.getsockname()[1]
    with tempfile.TemporaryDirectory(dir="/tmp", ignore_cleanup_errors=True) as name:  # Sockets need a short path.
        folder = Path(name)
        (folder / "nodes").mkdir()
        (folder / "booted").mkdir()
        cluster = AutoscaledCluster(f"{ray.util.get_node_ip_address()}:{port}", folder)
        (folder / "config.json").write_text(json.dumps(_configuration(cluster, cpus=cpus)))
        env = os.environ | {
            "RAY_enable_autoscaler_v2": "1",
            "AUTOSCALER_UPDATE_INTERVAL_S": "1",
            "RAY_CLOUD_INSTANCE_ID": "head",
            "RAY_NODE_TYPE_NAME": "head",
            "PYTHONPATH": str(ROOT),
        }
        words = f"start --head --block --port={port} --num-cpus=0 --object-store-memory=100000000 --temp-dir={folder}"
        head = subprocess.Popen(
            [RAY, *words.split(), *HEAD_FLAGS, f"--autoscaling-config={folder}/config.json"], env=env
        )
        try:
            eventually((folder / "ray_current_cluster").exists, "the head has started")
            yield cluster
        finally:
            kill_tree(head.pid)
            head.wait(LONGEST)
