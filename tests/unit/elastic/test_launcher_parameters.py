"""An ElasticLauncher before any launch: its parameters, freezing, cloning, pickling, properties on the driver."""

from __future__ import annotations

import dataclasses
import inspect
import os
import pickle
import re
import subprocess
import sys

import pytest

import raylaunch
from raylaunch import ConfigError
from raylaunch.elastic import ElasticLauncher
from raylaunch.elastic._device_strings import NodeDevices
from raylaunch.elastic._params import (
    IGNORED_PARAMETERS,
    RUN_OPTIONS,
    Params,
    describe_ignored_parameters,
    omp_threads_warning,
)
from raylaunch.elastic._rank_launch import announce_run, build_options
from tests.helpers.messages import message_pattern


def test_the_constructor_and_the_parameters_have_the_same_defaults():
    assert ElasticLauncher().config == Params()


def test_it_can_be_changed_until_it_is_frozen():
    launcher = ElasticLauncher("cpu")
    launcher.devices = "cpu:0-1"
    launcher.max_restarts = 2
    assert launcher.update_params({"nnodes": "1:2"}, role="trainer") is launcher
    assert launcher.freeze() is launcher
    assert launcher.freeze() is launcher
    given = (launcher.config.devices, launcher.max_restarts, launcher.nnodes, launcher.role_name)
    assert given == ("cpu:0-1", 2, "1:2", "trainer")
    with pytest.raises(dataclasses.FrozenInstanceError, match=r"max_restarts:.*frozen"):
        launcher.max_restarts = 3
    with pytest.raises(dataclasses.FrozenInstanceError):
        launcher.update_params(nnodes=1)
    with pytest.raises(AttributeError):
        launcher.anything = 1
    assert launcher.max_restarts == 2


def test_a_clone_can_be_changed():
    frozen = ElasticLauncher("cpu:0-1", run_options={"spares": 0}).freeze()
    clone = frozen.clone()
    assert clone.config == frozen.config
    clone.devices = "cpu"
    assert (clone.config.devices, frozen.config.devices) == ("cpu", "cpu:0-1")


def test_a_later_change_of_a_mapping_is_ignored():
    given = {"spares": 0}
    launcher = ElasticLauncher("cpu", run_options=given).freeze()
    given["spares"] = 1
    launcher.clone().run_options["spares"] = 2
    assert launcher.run_options == {"spares": 0}
    assert ElasticLauncher("cpu", run_options=given).update_params(run_options=None).freeze().run_options == {}


def test_unknown_parameters_are_refused_with_a_suggestion():
    launcher = ElasticLauncher("cpu")
    with pytest.raises(AttributeError, match=r"device: .*did you mean 'devices'"):
        launcher.device = "cpu"
    with pytest.raises(ConfigError, match=r"nnode:.*'nnodes'"):
        launcher.update_params(max_restarts=9, nnode=1)
    assert launcher.max_restarts == 0  # none of them was set
    with pytest.raises(ConfigError, match=r"1:.*parameter"):
        launcher.update_params({1: 2})
    with pytest.raises(AttributeError, match="ElasticLauncher has no attribute 'world'"):
        _ = launcher.world


@pytest.mark.parametrize(
    ("given", "words"),
    [
        ({"devices": "cuda:"}, "devices='cuda:': ... index ... missing"),
        ({"dist_backend": "nxcl"}, "dist_backend='nxcl': ... 'auto'"),
        ({"nnodes": "4:2"}, "nnodes='4:2': must be 0 < MIN <= MAX"),
        ({"nnodes": "0"}, "nnodes='0': must be 0 < MIN <= MAX"),
        ({"nnodes": "1:2:3"}, "nnodes='1:2:3': ... MIN:MAX"),
        ({"nnodes": "-1"}, "nnodes='-1': ... MIN:MAX"),
        ({"nnodes": True}, "nnodes=True: ... MIN:MAX"),
        ({"nnodes": 2, "standalone": True}, "nnodes=2: standalone=True means one node"),
        ({"rdzv_backend": "etcd-v2"}, "rdzv_backend='etcd-v2'"),
        ({"rdzv_configs": "join_timeot=3"}, "'join_timeot'; did you mean 'join_timeout'?"),
        ({"rdzv_id": 3}, "rdzv_id=3: ... string"),
        ({"max_restarts": -2}, "max_restarts=-2: ... whole number"),
        ({"master_port": 70000}, "master_port=70000: ... 0 ... 65535"),
        ({"node_rank": None}, "node_rank=None: ... whole number"),
        ({"monitor_interval": "often"}, "monitor_interval='often': ... seconds"),
        ({"save_timeout": -1}, "save_timeout=-1: must be at least 0"),
        ({"redirects": "4"}, "redirects=4: ... 0, 1, 2, 3"),
        ({"tee": "0:9"}, "tee=0:9: ... 0, 1, 2, 3"),
        ({"log_dir": 3}, "log_dir=3: ... path"),
        ({"omp_num_threads": 0}, "omp_num_threads=0: ... 1"),
        ({"on_interrupt": "ask"}, "on_interrupt='ask': ... 'stop', 'save_then_stop'"),
        ({"eager_mode": 1}, "eager_mode=1: ... True ... False"),
        ({"run_options": {"spare": 0}}, "run_options['spare']: ... 'spares'?"),
        ({"run_options": 5}, "run_options: ... raylaunch.run"),
        ({"rdzv_configs": "timeout=soon"}, "rdzv_configs timeout=soon: "),
        ({"rdzv_configs": "join_timeout=-1"}, "rdzv_configs join_timeout=-1: must be at least 0"),
        ({"role": ""}, "role='': ... name"),
    ],
)
def test_impossible_parameters_are_refused_by_freeze(given, words):
    launcher = ElasticLauncher("cpu").update_params(given)
    with pytest.raises(ConfigError, match=r"^.*" + message_pattern(words)):
        launcher.freeze()
    launcher.update_params({name: getattr(Params(), name) for name in given}).freeze()  # it was not frozen


def test_a_different_thread_count_is_reported():
    environ = {"OMP_NUM_THREADS": "4"}
    assert omp_threads_warning(Params(), environ) is None
    assert omp_threads_warning(Params(omp_num_threads=4), environ) is None
    assert omp_threads_warning(Params(omp_num_threads=2), {}) is None
    said = omp_threads_warning(Params(omp_num_threads=2), environ)
    assert said is not None
    assert re.search("omp_num_threads=2.*OMP_NUM_THREADS=4", said)


def test_parameters_without_effect_are_reported_if_given():
    assert describe_ignored_parameters(Params()) == []
    given = {
        "rdzv_endpoint": "host:29500",
        "rdzv_backend": "c10d",
        "standalone": True,
        "node_rank": 1,
        "master_addr": "10.0.0.1",
        "master_port": 29500,
        "monitor_interval": 1,
        "start_method": "fork",
    }
    assert given.keys() == IGNORED_PARAMETERS.keys()
    said = describe_ignored_parameters(dataclasses.replace(Params(), **given))
    assert re.search("master_port=29500.*rank 0", said[5])
    assert len(said) == len(given)


def test_parameters_become_a_run_specification():
    params = Params(
        nnodes="1:4",
        rdzv_id="my run",
        rdzv_configs="join_timeout=30,last_call_timeout=2",
        omp_num_threads=3,
        run_options={"spares": 2, "env": {"A": "1"}, "resources_per_worker": {"CPU": 2}, "preload": ["json"]},
    )
    options = build_options(params, NodeDevices("cuda", 4, 2, (0, 3)), "gloo")
    spec = options.spec(announce_run(params))
    assert (spec.bounds.min_workers, spec.bounds.max_workers, spec.bounds.unit) == (4, 16, 4)
    assert spec.resources_per_worker == {"CPU": 2.0, "GPU": 0.5}
    assert (spec.run_id[:7], spec.spares) == ("my-run-", 2)
    assert (spec.timeouts.placement, spec.timeouts.last_call) == (30.0, 2.0)
    assert options.env == {"OMP_NUM_THREADS": "3", "A": "1"}
    assert options.preload[0] == "json"
    for resources, words in (({"GPU": 1}, "GPU.*devices"), (5, "resources_per_worker.*=5")):
        given = dataclasses.replace(params, run_options={"resources_per_worker": resources})
        with pytest.raises(ConfigError, match=words):
            build_options(given, NodeDevices("cpu", 1), "gloo")


def test_save_then_stop_extends_the_time_for_a_stop():
    def stop_seconds(**parameters):
        limits = build_options(Params(**parameters), NodeDevices("cpu", 1), "gloo").spec("run").stop_limits
        return limits.exit_seconds, limits.save_seconds

    assert stop_seconds(save_timeout=90) == (10, 600)
    assert stop_seconds(on_interrupt="save_then_stop", save_timeout=90) == (90, 600)
    assert stop_seconds(on_interrupt="save_then_stop", save_timeout=900) == (900, 900)
    run_options = {"timeouts": raylaunch.Timeouts(shutdown=300)}
    assert stop_seconds(on_interrupt="save_then_stop", run_options=run_options) == (300, 600)


def test_every_option_of_a_run_can_be_given():
    given_by_the_launcher = {
        *("train_fn", "args", "kwargs", "num_workers", "use_gpu", "workers_per_node", "placement_strategy", "backend"),
        *("max_restarts", "log_dir", "run_id", "virtual_local_rank"),
        "isolation",
    }
    of_run = set(inspect.signature(raylaunch.run).parameters)
    assert given_by_the_launcher <= of_run
    assert set(RUN_OPTIONS) & of_run == set(RUN_OPTIONS)
    assert of_run - given_by_the_launcher - set(RUN_OPTIONS) == {"datasets", "on_report"}  # only for `run`


def test_it_pickles_with_its_parameters():
    launcher = ElasticLauncher("cpu:0-1", role="trainer").freeze()
    first, second = pickle.loads(pickle.dumps((launcher, launcher)))
    assert first is second
    assert first.config == launcher.config
    with pytest.raises(dataclasses.FrozenInstanceError):
        first.devices = "cpu"
    assert repr(first) == "ElasticLauncher(devices='cpu:0-1', role='trainer').freeze()"


def test_the_driver_is_rank_0_of_1():
    launcher = ElasticLauncher("cpu:0-1", role="trainer", max_restarts=2, master_port=1234, rdzv_id="r").freeze()
    assert (launcher.rank, launcher.local_rank, launcher.group_rank, launcher.role_rank) == (0, 0, 0, 0)
    sizes = (launcher.world_size, launcher.local_world_size, launcher.group_world_size, launcher.role_world_size)
    assert sizes == (1, 1, 1, 1)
    assert (launcher.role_name, launcher.restart_count, launcher.max_restarts) == ("trainer", 0, 2)
    assert (launcher.master_addr, launcher.master_port, launcher.rdzv_id) == ("127.0.0.1", 1234, "r")
    assert (str(launcher.assigned_device), launcher.dist_backend, launcher.eager_mode) == ("cpu", "gloo", False)
    assert [str(device) for device in launcher.devices] == ["cpu", "cpu"]
    assert "RANK" not in os.environ


def test_there_is_always_a_current_launcher():
    import torch

    current = raylaunch.elastic.get_current_launcher()
    assert isinstance(current, ElasticLauncher)
    assert (current.rank, current.world_size, current.eager_mode) == (0, 1, True)
    assert current.assigned_device == torch.device("cpu")
    assert current.between_steps(1, 2) is True
    with pytest.raises(dataclasses.FrozenInstanceError):
        current.devices = "cpu"


@pytest.mark.parametrize(
    ("launcher", "words"),
    [
        (ElasticLauncher("cpu", "nccl"), "dist_backend='nccl': needs GPUs"),
        (ElasticLauncher("cpu:0", "nccl", eager_mode=True), "dist_backend='nccl': needs GPUs"),
        (ElasticLauncher("cuda", eager_mode=True), "no GPU"),
    ],
)
def test_impossible_devices_are_refused_before_the_start(launcher, words):
    with pytest.raises(ConfigError, match=re.escape(words)):
        launcher(print)


LAUNCHES_ON_ONE_OF_SEVERAL_NODES = """
import pytest
from raylaunch import ConfigError
from raylaunch.elastic import ElasticLauncher

for devices in ("cpu", "auto"):  # With "auto", the launcher connects earlier, to look for GPUs.
    for parameters, advice in (
        ({"rdzv_endpoint": "192.0.2.1:29400", "rdzv_backend": "c10d"}, "cluster --rdzv-endpoint=192.0.2.1:29400"),
        ({"master_addr": "192.0.2.1", "master_port": 1234}, "cluster --rdzv-endpoint=192.0.2.1:1234"),
        ({"node_rank": 1}, "node_rank=1.*raylaunch cluster"),
    ):
        with pytest.raises(ConfigError, match=advice):
            ElasticLauncher(devices, nnodes="1:4", **parameters)(print)
"""


@pytest.mark.slow
def test_a_launcher_that_expects_other_launchers_does_not_train_alone(empty_machine):
    subprocess.run([sys.executable, "-c", LAUNCHES_ON_ONE_OF_SEVERAL_NODES], check=True)
