"""Each use of Ray's private API by itself: these tests show what a new release of Ray breaks."""

from __future__ import annotations

import gc
import os
import subprocess
import sys
import threading
from pathlib import Path
from types import SimpleNamespace

import psutil
import pytest
import ray

from raylaunch._internal.core.driver import discovery
from raylaunch._internal.core.system.hidden_threads import start_hidden_thread
from raylaunch._internal.core.system.paths import log_root
from raylaunch._internal.private_apis import ray_private
from tests.helpers.harness import LONGEST, eventually

pytestmark = [pytest.mark.nightly, pytest.mark.matrix]


def start_actor(**options):
    class Actor:  # A local class is pickled by value, so the worker needn't import pytest.
        def in_worker(self):
            return ray_private.in_worker()

    return ray.remote(Actor).options(**options).remote()


def test_only_tasks_and_actors_are_in_a_worker(one_node):
    assert not ray_private.in_worker()
    assert ray.get(ray.remote(num_cpus=0)(ray_private.in_worker).remote())
    assert ray.get(start_actor(num_cpus=0).in_worker.remote())


def test_a_worker_collects_garbage_at_rays_request_without_a_visible_thread(one_node):
    def collect():
        threads = [thread for thread in threading.enumerate() if thread is not threading.current_thread()]
        ray_private.restart_collector_thread(start_hidden_thread)
        collected = threading.Event()
        gc.disable()
        gc.callbacks.append(lambda *_: collected.set())
        threads[0].trigger_gc()
        return collected.wait(LONGEST), threading.active_count()

    assert ray.get(ray.remote(num_cpus=0, max_calls=1)(collect).remote()) == (True, 1)


def test_the_starter_of_the_cluster_is_known(one_node):
    assert ray_private.owns_cluster()
    assert not ray.get(ray.remote(num_cpus=0)(ray_private.owns_cluster).remote())


def test_the_key_value_store_returns_what_was_written(one_node):
    assert ray_private.get(b"raylaunch-test", "raylaunch") is None
    ray_private.put(b"raylaunch-test", b"1", "raylaunch")
    assert not ray_private.put_if_absent(b"raylaunch-test", b"2", "raylaunch")
    assert ray_private.get(b"raylaunch-test", "raylaunch") == b"1"
    assert ray_private.keys(b"raylaunch-t", "raylaunch") == [b"raylaunch-test"]
    ray_private.delete(b"raylaunch-test", "raylaunch")
    assert ray_private.keys(b"raylaunch-t", "raylaunch") == []


#: Starts a cluster, drains its node, kills its control store, and then writes to the store.
OWN_CLUSTER = """
import contextlib, os, time, psutil, ray
from raylaunch._internal.private_apis import ray_private
from raylaunch._internal.core.system import own_ray
with own_ray.starting(), ray_private.start_ray_in_new_sessions():
    context = ray.init(address="local", num_cpus=1, **own_ray.HEAD_OPTIONS)
children = {child.name(): child for child in psutil.Process().children()}
assert "raylet" in children
assert all(os.getsid(child.pid) == child.pid for child in children.values()), children
assert ray_private.has_private_ray()

node = ray.get_runtime_context().get_node_id()
ray.get(ray.util.placement_group([{"CPU": 1}]).ready())  # An idle node would end as soon as it is drained.
assert ray_private.draining_nodes() == {}
ray_private.drain_node(context.address_info["gcs_address"], node, 60.0)
# The plugin `spot` may drain a node twice, and with a deadline that has passed.
ray_private.drain_node(context.address_info["gcs_address"], node, -1.0)
while list(ray_private.draining_nodes()) != [node]:
    time.sleep(0.05)

ray_private.STORE_SECONDS = 1.0
children["gcs_server"].kill()
try:
    ray_private.put(b"key", b"value", "raylaunch")
except ray.exceptions.RpcError:
    for child in psutil.Process().children(recursive=True):
        with contextlib.suppress(psutil.NoSuchProcess):
            child.kill()
    os._exit(7)
"""


def test_a_private_cluster_is_found_and_drained_and_a_write_fails_after_its_end():
    assert subprocess.run([sys.executable, "-c", OWN_CLUSTER], timeout=LONGEST, check=False).returncode == 7


def test_a_clusters_raylets_logs_and_address_are_found(one_node):
    assert [psutil.Process(raylet.pid).name() for raylet in ray_private.raylets_of(one_node.nodes[0])] == ["raylet"]
    assert list(Path(log_root()).parent.glob("raylet*.out"))
    note = Path(ray._common.utils.get_ray_address_file(None))
    assert not note.exists() or note.read_text() != one_node.address
    assert discovery.address_file() == note
    assert one_node.address in discovery.own_clusters()
    assert not ray_private.has_private_ray()


def test_a_run_survives_without_any_private_function(one_node, start, monkeypatch, caplog):
    """As after a release of Ray that has removed them all."""
    monkeypatch.setattr(ray_private, "ray", SimpleNamespace(__version__="9.0"))
    monkeypatch.setattr(ray_private, "_gcs_client", SimpleNamespace)
    ray_private.hidden_workers.cache_clear()
    try:
        assert list(start(lambda: 7, backend=None, preload=None).result()) == [7]
    finally:
        ray_private.hidden_workers.cache_clear()
    assert caplog.text.count("drained nodes") == 1


def test_free_resources_waiting_requests_and_the_resources_of_actors_are_known(one_node):
    cpus = ray.cluster_resources()["CPU"] - 1
    node = ray.get_runtime_context().get_node_id()
    actor = start_actor(num_cpus=cpus)
    ray.get(actor.in_worker.remote())
    assert [one for one in ray_private.actors_outside_of_groups() if one[1].get("CPU")] == [(node, {"CPU": cpus})]
    eventually(lambda: ray_private.free_resources()[node].get("CPU") == 1.0, "one CPU is free")
    task = ray.remote(num_cpus=2)(lambda: None).remote()
    eventually(lambda: ({"CPU": 2}, {}, 1) in ray_private.pending_requests(), "the task waits")
    ray.kill(actor)
    ray.get(task)


#: Starts a private Ray and a LocalCluster while the agents fail, and then a private Ray while the agents are slow.
TROUBLED_STARTS = """
import os, pytest, ray
import raylaunch
from raylaunch.testing import LocalCluster

os.environ["AGENT_TROUBLE"] = "exit"
for start in (LocalCluster, lambda: raylaunch.run(print)):
    with pytest.raises(ConnectionError, match=r"raylet has exited.*runtime_env_agent"):
        start()

os.environ["AGENT_TROUBLE"] = "delay"
raylaunch.run(print, spares=0, runtime_env={"env_vars": {"NEEDS": "the agent"}})
"""
#: A sitecustomize. The delay exceeds the 15 s for which a raylet waits for an agent's port.
TROUBLED_AGENTS = """
import os, sys, time
program = " ".join(sys.orig_argv[:3])
if os.environ.get("AGENT_TROUBLE") == "exit" and "runtime_env/agent/main.py" in program:
    os._exit(1)
if os.environ.get("AGENT_TROUBLE") == "delay" and ("agent/main.py" in program or "dashboard/agent.py" in program):
    time.sleep(17)
"""


def run_with_sitecustomize(program: str, *, sitecustomize: str, folder: Path) -> None:
    (folder / "sitecustomize.py").write_text(sitecustomize)
    paths = os.pathsep.join(filter(None, [str(folder), os.environ.get("PYTHONPATH")]))
    environ = {**os.environ, "PYTHONPATH": paths, "RAY_ADDRESS": "local"}
    subprocess.run([sys.executable, "-c", program], env=environ, check=True, timeout=2 * LONGEST)


def test_a_start_waits_for_slow_agents_but_not_for_a_dead_raylet(tmp_path):
    run_with_sitecustomize(TROUBLED_STARTS, sitecustomize=TROUBLED_AGENTS, folder=tmp_path)


RESERVED_PORTS = """
import gc, psutil, pytest, re, socket
from raylaunch.testing import LocalCluster

def bind(port):
    with socket.socket() as other_program:
        other_program.bind(("", port))

with LocalCluster():
    commands = [" ".join(child.cmdline()) for child in psutil.Process().children()]
    (port,) = {int(port) for port in re.findall(r"--metrics-export-port=(\\d+)", " ".join(commands))}
    with pytest.raises(OSError, match="in use"):
        bind(port)
gc.collect()
bind(port)
"""
#: A sitecustomize, with which the dashboard's agent never gets as far as binding its ports.
STUCK_AGENT = """
import signal, sys
if "dashboard/agent.py" in " ".join(sys.orig_argv[:3]):
    signal.pause()
"""


def test_the_port_of_a_late_agent_stays_reserved_until_its_node_has_ended(tmp_path):
    run_with_sitecustomize(RESERVED_PORTS, sitecustomize=STUCK_AGENT, folder=tmp_path)
