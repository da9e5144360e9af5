"""An error that no restart can mend ends the run at once, and the message names the problem, the node and a remedy."""

from __future__ import annotations

import importlib.util
import logging
import re
import sys
import threading
import time
from importlib import metadata

import pytest
from drivers import Driver
from facts import facts

import raylaunch
from raylaunch import EndKind, RunFailedError, Timeouts


def returns_one():
    return 1


def fails_at_once(run) -> RunFailedError:
    """Return the run's error, after checking that it cost no restart and formed no group."""
    error = run.error()
    assert type(error) is RunFailedError
    assert error.root_cause.ending.kind is EndKind.CANNOT_WORK
    assert "restart" in str(error)
    assert not run.events("WorkerJoined")
    return error


def test_a_module_of_the_driver_alone_is_named(one_node, start, tmp_path, monkeypatch):
    path = tmp_path / "only_on_the_driver.py"
    path.write_text("def train():\n    return 1\n")
    found = importlib.util.spec_from_file_location("only_on_the_driver", path)
    module = importlib.util.module_from_spec(found)
    found.loader.exec_module(module)
    monkeypatch.setitem(sys.modules, "only_on_the_driver", module)
    error = fails_at_once(start(module.train))
    assert "No module named 'only_on_the_driver'" in str(error)
    assert "runtime_env={'working_dir': ...}" in str(error)
    assert error.root_cause.node == one_node.nodes[0].node_id
    assert one_node.nodes[0].node_id[:8] in str(error)


class Unloadable:
    """Pickles, but doesn't unpickle."""

    def __call__(self):
        return 1

    def __getstate__(self):
        return {"path": "/data"}

    def __setstate__(self, state):
        raise OSError(f"{state['path']} is not mounted")


@pytest.mark.slow
def test_a_function_that_does_not_load_is_explained(one_node, start):
    error = fails_at_once(start(Unloadable()))
    assert re.search("train_fn.*OSError: /data is not mounted", str(error))
    assert "in __setstate__" in str(error)  # the remote traceback


#: A sitecustomize.py that hides raylaunch.
HIDES_RAYLAUNCH = """
import sys
class Hide:
    def find_spec(self, name, path=None, target=None):
        if name.partition(".")[0] == "raylaunch":
            raise ModuleNotFoundError("No module named 'raylaunch'", name="raylaunch")
sys.meta_path.insert(0, Hide())
"""


@pytest.mark.slow
def test_a_node_without_raylaunch_is_named(one_node, start, tmp_path):
    (tmp_path / "sitecustomize.py").write_text(HIDES_RAYLAUNCH)
    error = fails_at_once(start(returns_one, runtime_env={"env_vars": {"PYTHONPATH": str(tmp_path)}}))
    assert re.search("'raylaunch'.*import.*install", str(error))
    assert one_node.nodes[0].node_id[:8] in str(error)


@pytest.mark.slow
def test_a_node_whose_helpers_fail_ends_the_run(one_node, start, tmp_path):
    (tmp_path / "sitecustomize.py").write_text("import sys; sys.executable = '/no/such/python'")
    runtime_env = {"env_vars": {"PYTHONPATH": str(tmp_path)}}
    error = start(returns_one, max_restarts=0, runtime_env=runtime_env).error()
    assert re.search("start.*FileNotFoundError", error.message)
    assert one_node.nodes[0].node_id[:8] in error.message
    assert "in start_helper" in str(error)  # the remote traceback


@pytest.mark.slow
@pytest.mark.parametrize("isolation", ["actor", "process"])
def test_an_import_that_crashes_is_shown(one_node, start, tmp_path, isolation):
    (tmp_path / "crashes.py").write_text("import ctypes; ctypes.string_at(0)")
    error = start(returns_one, preload=("crashes",), isolation=isolation, env={"PYTHONPATH": str(tmp_path)}).error()
    assert "Segmentation fault" in str(error)
    assert "crashes.py" in str(error)


@pytest.mark.slow
def test_a_cluster_without_raylaunch_fails_at_once_too(one_node, tmp_path):
    (tmp_path / "sitecustomize.py").write_text(HIDES_RAYLAUNCH)
    driver = Driver(
        one_node,
        tmp_path,
        f"""
import ray
ray.init(runtime_env={{"env_vars": {{"PYTHONPATH": {str(tmp_path)!r}}}}}, log_to_driver=False)
say("connected")
try:
    raylaunch.run(time.sleep, args=(0,), log_dir=log_dir)
except raylaunch.RaylaunchError as error:
    say("error", error)
""",
    )
    try:
        driver.wait_for("connected")
        connected = time.monotonic()
        error = driver.wait_for("error")
        assert time.monotonic() - connected < 20
        assert re.search("'raylaunch'.*import.*install", error)
        assert driver.exit_code() == 0
    finally:
        driver.end()


@pytest.mark.slow
@pytest.mark.parametrize("package", ["torch", pytest.param("ray", marks=pytest.mark.slow)])
def test_a_node_with_other_versions_is_named(one_node, start, tmp_path, package):
    (tmp_path / f"{package}-9.9.9.dist-info").mkdir()
    text = f"Metadata-Version: 2.1\nName: {package}\nVersion: 9.9.9\n"
    (tmp_path / f"{package}-9.9.9.dist-info" / "METADATA").write_text(text)
    run = start(returns_one, runtime_env={"env_vars": {"PYTHONPATH": str(tmp_path)}})
    error = fails_at_once(run)
    node = one_node.nodes[0].node_id[:8]
    assert re.search(facts(f"node {node} has {package} 9.9.9 ... {metadata.version(package)}"), str(error))
    assert error.root_cause.rank is None


@pytest.mark.slow
def test_a_missing_preload_module_is_named(one_node, start):
    error = fails_at_once(start(returns_one, preload=("torch", "no_such_module")))
    assert re.search(facts("preload=['torch', 'no_such_module'] ... import"), str(error))
    assert "No module named 'no_such_module'" in str(error)


@pytest.mark.slow
def test_a_missing_interface_is_named(one_node, start, gate):
    error = fails_at_once(start(gate("called").touch, env={"GLOO_SOCKET_IFNAME": "eht0"}))
    assert re.search("gloo.*eht0", str(error))
    assert not gate("called").exists()


@pytest.mark.slow
def test_a_broken_runtime_env_is_shown(one_node, start, tmp_path):
    token = {"TOKEN": "s3cr3t"}
    run = start(returns_one, runtime_env={"working_dir": "file:///no/such/s3cr3t.zip", "env_vars": token})
    error = fails_at_once(run)
    assert "runtime_env" in str(error)
    assert "/no/such/***.zip" in str(error)
    assert "s3cr3t" not in str(error) + run.journal.read_text()


@pytest.mark.parametrize("placement", [None, pytest.param(2, marks=pytest.mark.slow)])
def test_too_many_workers_are_refused_with_the_resources(one_node, start, placement):
    """It fails at once, since this process has started the cluster: no other node will join."""
    asked = time.monotonic()
    run = start(returns_one, num_workers=9, timeouts=Timeouts(placement=placement))
    error = run.error()
    assert (placement or 0) <= time.monotonic() - asked < 30
    assert isinstance(error, raylaunch.PlacementTimeout)
    assert isinstance(error, TimeoutError)
    assert error.root_cause is None
    text = str(error)
    assert "no room for 9 workers" in text
    assert "timeouts.placement" in text
    assert "fewer workers" in text
    assert "wanted: 9 x {CPU: 1}, strategy PACK" in text
    assert f"node {one_node.nodes[0].node_id[:8]}" in text
    assert "has free: CPU 4 of 4" in text
    assert f"Ray: group raylaunch:{run.id}:minimum:1 is PENDING (" in text


@pytest.mark.slow
def test_an_infeasible_worker_is_reported(one_node, start):
    error = start(returns_one, num_workers=1, resources_per_worker={"CPU": 64}, timeouts=Timeouts(placement=0)).error()
    assert "wanted: 1 x {CPU: 64}" in str(error)
    assert "has free: CPU 4 of 4" in str(error)
    assert "INFEASIBLE" in str(error)


@pytest.mark.slow
def test_a_run_that_waits_for_room_reports_it(one_node, start, caplog):
    import ray
    from ray.util.placement_group import placement_group, remove_placement_group

    caplog.set_level(logging.WARNING, "raylaunch")
    other_job = placement_group([{"CPU": 3}], name="another-job")
    ray.get(other_job.ready())
    told = threading.Event()
    heard = []

    class Listen(logging.Handler):
        def emit(self, record):
            heard.append(record.getMessage())
            told.set()

    listen = Listen()
    logging.getLogger("raylaunch").addHandler(listen)
    try:
        asked = time.monotonic()
        run = start(returns_one, resources_per_worker={"CPU": 2})
        assert told.wait(20)
        assert time.monotonic() - asked > 4
    finally:
        logging.getLogger("raylaunch").removeHandler(listen)
        remove_placement_group(other_job)
    assert "waiting for room: 0 of 1 bundles of {CPU: 2} can be used; gives up in 5" in heard[0]
    assert "has free: CPU 1 of 4" in heard[0]
    assert "is PENDING (" in heard[0]
    assert list(run.result()) == [1]


def returns_a_lock():
    return threading.Lock()


@pytest.mark.slow
def test_an_unpicklable_value_names_its_rank(one_node, start):
    error = start(returns_a_lock).error()
    assert error.root_cause.ending.kind is EndKind.CANNOT_WORK
    assert error.root_cause.rank == 0
    assert re.search("return value.*sent", str(error))
    assert "cannot pickle '_thread.lock' object" in str(error)
    assert error.root_cause.generation == 1


@pytest.mark.parametrize(
    "arguments",
    [
        {"label_selector": {"x": "in("}},
        {"runtime_env": {"env_vars": {"A": 90125}}},
        {"runtime_env": {"working_dir": 7}},
    ],
    ids=str,
)
def test_options_that_ray_refuses_fail_at_once(one_node, start, arguments):
    error = start(lambda: None, num_workers=1, **arguments).error(10)
    assert isinstance(error, raylaunch.ConfigError)
    assert next(iter(arguments)) in str(error)
    assert "90125" not in str(error)  # it may be a secret


def test_a_missing_working_dir_is_refused(one_node, start, tmp_path):
    missing = str(tmp_path / "missing")
    error = start(lambda: None, num_workers=1, runtime_env={"working_dir": missing}).error(30)
    assert isinstance(error, raylaunch.ConfigError)
    assert missing in str(error)
