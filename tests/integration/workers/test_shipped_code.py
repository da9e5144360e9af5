"""A run's function, arguments and runtime_env behave like those of a Ray task."""

from __future__ import annotations

import importlib.util
import os
import subprocess
import sys
from pathlib import Path

import numpy as np
import pytest
import ray
import torch

import raylaunch
from raylaunch._internal.core.driver import uploads
from raylaunch._internal.plugins.starvation import driver as starvation
from raylaunch._internal.private_apis import ray_private
from tests.helpers.harness import LONGEST, eventually, light_forks, runs

pytestmark = pytest.mark.nightly

QUICK = {"spares": 0, "backend": None}


def test_classes_of_the_script_can_be_pickled_in_a_rank(one_node, tmp_path):
    line = [sys.executable, Path(__file__).parents[1].joinpath("programs", "one_file_program.py"), tmp_path]
    subprocess.run(line, env={**os.environ, "RAY_ADDRESS": one_node.address}, timeout=3 * LONGEST, check=True)


def describe(array) -> tuple[bool, bool, int]:
    """Return whether an array is in shared memory, whether it is writable, and the sum of its last row but one."""
    for line in Path("/proc/self/maps").read_text().splitlines():
        addresses, permissions, *_ = line.split()
        low, high = (int(address, 16) for address in addresses.split("-"))
        if low <= array.ctypes.data < high:
            return permissions.endswith("s"), array.flags.writeable, array[-2].sum()
    raise AssertionError("the array is in no mapping")


def import_from(path: Path, name: str, monkeypatch):
    """Import a module without adding its folder to `sys.path`, which workers would get."""
    spec = importlib.util.spec_from_file_location(name, path)
    monkeypatch.setitem(sys.modules, name, importlib.util.module_from_spec(spec))
    spec.loader.exec_module(sys.modules[name])
    return sys.modules[name]


@pytest.fixture
def project(tmp_path, monkeypatch):
    """Return a function from modules that only the driver has, and the `runtime_env` that we advise for them."""
    for folder in ("project", "package", "old"):
        (tmp_path / folder).mkdir()
    (tmp_path / "package/__init__.py").write_text("NAME = 'uploaded'")
    (tmp_path / "project/left_out").touch()
    (tmp_path / "project/only_here.py").write_text(
        "import os, package\ndef look(): return package.NAME, set(os.listdir()) - {'__pycache__'}"
    )
    package = import_from(tmp_path / "package/__init__.py", "package", monkeypatch)
    look = import_from(tmp_path / "project/only_here.py", "only_here", monkeypatch).look
    (tmp_path / "old/only_here.py").touch()
    monkeypatch.syspath_prepend(tmp_path / "old")  # The uploaded module must take precedence over this version.
    return look, {"working_dir": tmp_path / "project", "py_modules": [package], "excludes": ["left_out"]}


@pytest.mark.matrix
@pytest.mark.usefixtures("one_node")
def test_an_actor_gets_local_folders_its_own_arrays_and_references(project, tmp_path):
    """Only the run refers to the helpers, to one of them through an object. Ray ends them when it releases them."""
    look, runtime_env = project
    in_closure = np.arange(2**18)

    @ray.remote(num_cpus=0)
    class Helper:
        def pid(self):
            return os.getpid()

    def make_train(helper):
        def train(first, small, tensor, *, nested):
            small += 1
            tensor += 1
            assert nested["again"] is first
            arrays = [describe(array) for array in (first, in_closure, nested["columns"][0])]
            pids = ray.get([actor.pid.remote() for actor in (helper, ray.get(nested["reference"])[0])])
            return look(), arrays, pids

        return train

    ones = np.ones(2**18)
    columns = np.asfortranarray(np.arange(2**18).reshape(-1, 2))
    result = raylaunch.run(
        make_train(Helper.remote()),
        args=(ones, np.ones(999), torch.ones(2**19)),
        kwargs={"nested": {"columns": [columns], "again": ones, "reference": ray.put([Helper.remote()])}},
        log_dir=tmp_path / "logs",
        runtime_env=runtime_env,
        **QUICK,
    )
    found, arrays, pids = result[0]
    assert found == ("uploaded", {"only_here.py"})
    assert arrays == [(False, True, total) for total in (1, 2**18 - 2, columns[-2].sum())]
    eventually(lambda: not any(map(runs, pids)), "the helpers have ended")


@pytest.mark.usefixtures("one_node")
@pytest.mark.parametrize("isolation", ["actor", pytest.param("process", marks=pytest.mark.nightly)])
def test_each_rank_changes_only_its_own_arrays(isolation):
    in_closure = np.full(2**18, 255.0)
    script = {"IN_GLOBALS": in_closure.copy()}
    read_global = eval("lambda: IN_GLOBALS", script)
    read_only = in_closure.copy()
    read_only.flags.writeable = False

    def train(*arguments):
        tensors = [torch.from_numpy(array) for array in (*arguments, in_closure, read_global())]
        for turn in range(2):
            if torch.distributed.get_rank() == turn:
                for tensor in tensors:
                    tensor.div_(255)
            torch.distributed.barrier()
        return {tensor[0].item() for tensor in tensors}

    result = raylaunch.run(train, args=(in_closure.copy(), read_only), num_workers=2, isolation=isolation, spares=0)
    assert list(result) == [{1.0}, {1.0}]


@pytest.mark.matrix
@pytest.mark.usefixtures("one_node")
def test_a_fork_gets_local_folders_and_its_own_arrays(start, project):
    look, runtime_env = project

    def train(array):
        found = look()
        with pytest.raises(raylaunch.StateError, match="copy of the working_dir"):
            raylaunch.State({"best": 0}, path="checkpoints")
        return found, describe(array)

    run = start(train, args=(np.ones(2**18),), runtime_env=runtime_env, **light_forks(), **QUICK)
    assert run.result()[0] == (("uploaded", {"only_here.py"}), (False, True, 1))


def test_an_upload_is_kept_for_late_nodes_and_then_deleted(one_node, tmp_path, monkeypatch):
    monkeypatch.setenv("RAY_RUNTIME_ENV_TEMPORARY_REFERENCE_EXPIRATION_S", "5")
    monkeypatch.setattr(uploads, "PIN_INTERVAL", 0.1)
    monkeypatch.setattr(uploads, "PIN_SECONDS", 5)

    def exists(uri: str) -> bool:
        return ray_private.get(uri.encode(), "") is not None

    (tmp_path / "kept").touch()
    with uploads.upload_runtime_env({"working_dir": tmp_path}) as kept:
        (tmp_path / "later").touch()
        later = ray_private.upload({"working_dir": str(tmp_path)})["working_dir"]
        assert exists(later)
        eventually(lambda: not exists(later), "Ray's own pin has expired")
        assert exists(kept["working_dir"])
    eventually(lambda: not exists(kept["working_dir"]), "the upload is deleted")


def test_tasks_that_wait_for_the_cpus_of_the_run_are_reported(one_node, start, caplog, tmp_path, monkeypatch):
    """As Ray Data's do if `train_fn` creates the dataset. A task that fits beside the worker runs, as we advise."""

    def train():
        result = ray.get(ray.remote(num_cpus=1)(lambda: 7).remote())
        waiting_task = ray.remote(num_cpus=2)(lambda: 8).remote()
        while not (tmp_path / "enough").exists():
            assert not ray.wait([waiting_task], timeout=0.1)[0]
        return result

    monkeypatch.setattr(starvation, "POLL_INTERVAL", 0.5)
    cpus = ray.cluster_resources()["CPU"]
    run = start(train, num_workers=1, resources_per_worker={"CPU": cpus - 1}, **QUICK)
    run.wait_until(lambda: "{CPU: 2}" in caplog.text, "the warning")
    (tmp_path / "enough").touch()
    assert run.result().values == (7,)
