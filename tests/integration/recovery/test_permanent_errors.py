"""An error that no restart can mend ends the run at once, and the message names the problem, the node and a remedy."""

from __future__ import annotations

import importlib.util
import os
import re
import socket
import sys
from importlib import metadata

import pytest
import ray
from ray.util.placement_group import placement_group, remove_placement_group

import raylaunch
from raylaunch import EndKind, RunFailedError, Timeouts
from tests.helpers.harness import NO_GROUP
from tests.helpers.messages import message_pattern


def fails_at_once(run) -> RunFailedError:
    """Return the run's error, after checking that it cost no restart and formed no group."""
    error = run.error()
    assert type(error) is RunFailedError
    assert error.root_cause.ending.kind is EndKind.CANNOT_WORK
    assert "restart" in str(error)
    assert not run.events("WorkerJoined")
    return error


@pytest.mark.nightly
def test_a_module_of_the_driver_alone_is_named(one_node, start, tmp_path, monkeypatch):
    path = tmp_path / "only_on_the_driver.py"
    path.write_text("def train():\n    return 1\n")
    found = importlib.util.spec_from_file_location("only_on_the_driver", path)
    module = importlib.util.module_from_spec(found)
    found.loader.exec_module(module)
    monkeypatch.setitem(sys.modules, "only_on_the_driver", module)
    error = fails_at_once(start(module.train, **NO_GROUP))
    assert "No module named 'only_on_the_driver'" in str(error)
    assert "runtime_env={'working_dir': ...}" in str(error)
    assert error.root_cause.node_id == one_node.nodes[0].node_id
    assert socket.gethostname() in str(error)


#: A sitecustomize.py that hides raylaunch.
HIDES_RAYLAUNCH = """
import sys
class Hide:
    def find_spec(self, name, path=None, target=None):
        if name.partition(".")[0] == "raylaunch":
            raise ModuleNotFoundError("No module named 'raylaunch'", name="raylaunch")
sys.meta_path.insert(0, Hide())
"""


@pytest.mark.nightly
def test_a_node_without_raylaunch_is_named(one_node, start, tmp_path):
    (tmp_path / "sitecustomize.py").write_text(HIDES_RAYLAUNCH)
    error = fails_at_once(start(os.getpid, runtime_env={"env_vars": {"PYTHONPATH": str(tmp_path)}}))
    assert re.search("'raylaunch'.*import.*install", str(error))
    assert socket.gethostname() in str(error)


@pytest.mark.nightly
@pytest.mark.parametrize("has_agent_module", [False, True])
def test_a_node_with_a_much_older_raylaunch_names_its_version(one_node, start, tmp_path, has_agent_module):
    """The old version lacks the agent's module, or that module lacks the agent's class."""
    package = tmp_path / "raylaunch"
    package.mkdir()
    (package / "__init__.py").write_text("__version__ = '0.0.1'")
    if has_agent_module:
        (package / "_internal/core/node").mkdir(parents=True)
        (package / "_internal/core/node/agent.py").touch()
    # Ray would put the driver's directory, which may be the checkout, before PYTHONPATH.
    (tmp_path / "sitecustomize.py").write_text("import raylaunch")
    error = fails_at_once(start(os.getpid, runtime_env={"env_vars": {"PYTHONPATH": str(tmp_path)}}))
    assert re.search(message_pattern(f"raylaunch 0.0.1 ... {raylaunch.__version__}"), str(error))
    assert socket.gethostname() in str(error)


@pytest.mark.nightly
def test_an_import_that_crashes_is_shown(one_node, start, tmp_path):
    (tmp_path / "crashes.py").write_text("import ctypes; ctypes.string_at(0)")
    error = start(os.getpid, preload=("crashes",), env={"PYTHONPATH": str(tmp_path)}).error()
    assert error.root_cause._phase == "starting"
    assert "Segmentation fault" in str(error)
    assert "crashes.py" in str(error)


def test_a_node_with_other_versions_is_named(one_node, start, tmp_path):
    (tmp_path / "torch-9.9.9.dist-info").mkdir()
    (tmp_path / "torch-9.9.9.dist-info" / "METADATA").write_text("Metadata-Version: 2.1\nName: torch\nVersion: 9.9.9\n")
    error = fails_at_once(start(os.getpid, runtime_env={"env_vars": {"PYTHONPATH": str(tmp_path)}}))
    node = socket.gethostname()
    assert re.search(message_pattern(f"node {node} ... has torch 9.9.9 ... {metadata.version('torch')}"), str(error))
    assert error.root_cause.rank is None


@pytest.mark.nightly
def test_a_node_that_cannot_write_logs_is_named(one_node, start, tmp_path):
    """A file is in the way of the ranks' directory. Missing permissions wouldn't stop root."""
    obstacle = tmp_path / "runs" / "no-logs" / "latest" / "generation_1"
    (tmp_path / "blocks_logs.py").write_text(f"open({str(obstacle)!r}, 'w').close()")
    run = start(os.getpid, run_id="no-logs", preload=("blocks_logs",), backend=None, env={"PYTHONPATH": str(tmp_path)})
    error = fails_at_once(run)
    assert re.search(message_pattern(f"logs ... {tmp_path}"), str(error))
    assert error.root_cause.node_id == one_node.nodes[0].node_id


@pytest.mark.nightly
def test_a_missing_preload_module_is_named(one_node, start):
    error = fails_at_once(start(os.getpid, preload=("json", "no_such_module")))
    assert re.search(message_pattern("preload=['torch', 'json', 'no_such_module'] ... import"), str(error))
    assert "No module named 'no_such_module'" in str(error)


@pytest.mark.nightly
def test_a_function_that_creates_the_process_group_is_told_about_backend_none(one_node, start):
    def train():
        import torch.distributed as dist

        dist.init_process_group("gloo")

    run = start(train, spares=0)
    assert "backend=None" in str(run.error())
    assert len(run.events("WorkerJoined")) == 1


@pytest.mark.nightly
def test_a_missing_interface_is_named(one_node, start, gate):
    error = fails_at_once(start(gate("called").touch, env={"GLOO_SOCKET_IFNAME": "eht0"}))
    assert re.search("gloo.*eht0", str(error))
    assert not gate("called").exists()


@pytest.mark.nightly
def test_a_broken_runtime_env_is_shown(one_node, start, tmp_path):
    token = {"TOKEN": "s3cr3t"}
    run = start(os.getpid, runtime_env={"working_dir": "file:///no/such/s3cr3t.zip", "env_vars": token})
    error = fails_at_once(run)
    assert "runtime_env" in str(error)
    assert "/no/such/***.zip" in str(error)
    assert "s3cr3t" not in str(error) + run.journal.read_text()


@pytest.mark.nightly
def test_too_many_workers_are_refused_with_the_resources(one_node, start):
    """The run doesn't wait for ten minutes, since this process has started the cluster: no other node will join."""
    error = start(os.getpid, num_workers=9).error()
    assert isinstance(error, raylaunch.PlacementTimeoutError)
    assert error.root_cause is None
    for fact in ("timeouts.placement", "9 x {CPU: 1}", socket.gethostname(), "4/4 CPU free", "PENDING"):
        assert fact in str(error)


@pytest.mark.nightly
def test_an_infeasible_worker_is_reported(one_node, start):
    error = start(os.getpid, num_workers=1, resources_per_worker={"CPU": 64}, timeouts=Timeouts(placement=0)).error()
    assert "wanted: 1 x {CPU: 64}" in str(error)
    assert "4/4 CPU free" in str(error)
    assert "INFEASIBLE" in str(error)


@pytest.mark.nightly
def test_a_run_that_waits_for_room_reports_it(one_node, start, caplog):
    other_job = placement_group([{"CPU": 3}])
    ray.get(other_job.ready())
    try:
        run = start(os.getpid, resources_per_worker={"CPU": 2}, **NO_GROUP)
        run.wait_until(lambda: "waiting for capacity" in caplog.text, "the warning")
    finally:
        remove_placement_group(other_job)
    for fact in ("{CPU: 2}", "1/4 CPU free", "PENDING"):
        assert fact in caplog.text
    assert len(run.result()) == 1


@pytest.mark.nightly
def test_a_missing_working_dir_is_refused(one_node, start, tmp_path):
    missing = str(tmp_path / "missing")
    error = start(lambda: None, num_workers=1, runtime_env={"working_dir": missing}).error()
    assert isinstance(error, raylaunch.ConfigError)
    assert missing in str(error)


@pytest.mark.nightly
def test_references_to_rays_objects_are_refused_for_forks(one_node):
    with pytest.raises(raylaunch.ConfigError, match="ObjectRef"):
        raylaunch.run(print, args=(ray.put(1),), isolation="process")
    helper = ray.remote(num_cpus=0)(type("Helper", (), {})).remote()
    with pytest.raises(raylaunch.ConfigError, match="ActorHandle"):
        raylaunch.run(lambda: helper, isolation="process")
