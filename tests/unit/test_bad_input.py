"""Impossible arguments are refused before anything starts, with name, value and what is allowed. No cluster."""

from __future__ import annotations

import asyncio
import re
import threading

import pytest
import ray

import raylaunch
from raylaunch import ConfigError, Timeouts
from raylaunch.testing import LocalCluster
from tests.helpers.messages import message_pattern


def trains():
    raise AssertionError("nothing may start")


def takes_two(lr, epochs):
    raise AssertionError("nothing may start")


async def trains_asynchronously():
    await asyncio.sleep(0)


def trains_lazily():
    yield 1


def refused(train_fn=trains, **arguments) -> str:
    """Return the message with which the arguments are refused."""
    with pytest.raises(ConfigError) as caught:
        raylaunch.run(train_fn, **arguments)
    assert isinstance(caught.value, ValueError)
    assert not ray.is_initialized()
    return str(caught.value)


@pytest.mark.parametrize(
    ("arguments", "words"),
    [
        # how many
        ({"num_workers": 0}, "num_workers=0: ... 1"),
        ({"num_workers": -2}, "num_workers=-2: ... 1"),
        ({"num_workers": (0, 4)}, "num_workers=(0, 4): ... 1"),
        ({"num_workers": (8, 4)}, "num_workers=(8, 4): ... (4, 8)"),
        ({"num_workers": True}, "num_workers=True: ... whole number ... pair"),
        ({"num_workers": 2.0}, "num_workers=2.0: ... whole number"),
        ({"num_workers": (1, 2.5)}, "num_workers=(1, 2.5): ... whole number"),
        ({"num_workers": "4"}, "num_workers='4': ... whole number"),
        ({"num_workers": None}, "num_workers=None: ... whole number ... 'auto'"),
        ({"max_restarts": None}, "max_restarts=None: ... -1 for no limit ... 'auto'"),
        ({"placement_strategy": None}, "placement_strategy=None: ... 'auto'"),
        ({"world_sizes": ()}, "world_sizes=(): ... (8, 16, 32)"),
        ({"world_sizes": 4}, "world_sizes=4: ... tuple"),
        ({"world_sizes": "24"}, "world_sizes='24': ... whole numbers"),
        ({"world_sizes": (True, 2)}, "world_sizes=(True, 2): ... whole numbers"),
        ({"world_sizes": (2.0, 4)}, "world_sizes=(2.0, 4): ... whole numbers"),
        ({"world_sizes": (0, 4)}, "world_sizes=(0, 4): ... at least 1"),
        ({"world_sizes": range(1, 10**30)}, "world_sizes: ... at most ... num_workers"),
        ({"world_sizes": (2, 4), "num_workers": 1}, "world_sizes=(2, 4): ... 2 ... num_workers ... only 1"),
        ({"world_sizes": (2, 8), "num_workers": (2, 4)}, "world_sizes=(2, 8): ... 8 ... num_workers ... 2 to 4"),
        ({"world_sizes": (2, 3, 4), "workers_per_node": 2}, "world_sizes=(2, 3, 4): 3 ... workers_per_node=2"),
        ({"num_workers": (1, 2, 3)}, "num_workers=(1, 2, 3): ... whole number ... pair"),
        (
            {"num_workers": 3, "workers_per_node": 2},
            "num_workers=3: ... workers_per_node=2",
        ),
        (
            {"num_workers": (2, 5), "workers_per_node": 2},
            "num_workers=(2, 5): ... workers_per_node=2",
        ),
        ({"num_workers": 2, "workers_per_node": 0}, "workers_per_node=0: ... whole number ... 1"),
        ({"num_workers": 2, "workers_per_node": True}, "workers_per_node=True: ... whole number"),
        # where
        ({"placement_strategy": "PACK", "workers_per_node": 1}, "placement_strategy='PACK' ... workers_per_node=1"),
        ({"placement_strategy": "SPREAD", "workers_per_node": 1}, "placement_strategy='SPREAD' ... workers_per_node=1"),
        ({"placement_strategy": "pack"}, "placement_strategy='pack': ... PACK ... SPREAD ... STRICT_PACK"),
        ({"label_selector": {"zone": 3}}, "label_selector={'zone': 3}: ... map"),
        ({"spot": True}, "spot=True: ... aws ... gcp ... azure"),
        ({"topology_label": {"rack": "1"}}, "topology_label={'rack': '1'}: ... name of a node label"),
        ({"exclude_nodes": "gpu-12"}, "exclude_nodes='gpu-12': ... list"),
        ({"exclude_nodes": ["gpu-12", ""]}, "exclude_nodes=['gpu-12', '']: ... list"),
        (
            {"health_check": "nvidia-smi"},
            "health_check='nvidia-smi': ... function ... command",
        ),
        ({"health_check": len}, "health_check= ... 'obj'"),
        ({"health_check": asyncio.sleep}, "health_check= ... 'delay'"),
        # backends and GPUs
        (
            {"backend": "glo"},
            "backend='glo': ... 'auto', 'gloo', 'nccl', 'mpi', 'ucc', 'xccl'",
        ),
        ({"backend": 3}, "backend=3: ... gloo"),
        ({"backend": "nccl"}, "backend='nccl': ... use_gpu=True ... 'gloo'"),
        ({"backend": "cpu:gloo,cuda:nccl"}, "nccl needs use_gpu=True"),
        ({"use_gpu": 1}, "use_gpu=1: ... True ... False"),
        (
            {"use_gpu": True, "resources_per_worker": {"GPU": 2}},
            "resources_per_worker['GPU']=2: ... virtual_local_rank",
        ),
        (
            {"use_gpu": True, "resources_per_worker": {"GPU": 1.5}, "virtual_local_rank": True},
            "resources_per_worker['GPU']=1.5: ... whole number",
        ),
        (
            {"use_gpu": True, "resources_per_worker": {"GPU": 0.5}},
            "resources_per_worker['GPU']=0.5: ... backend='gloo'",
        ),
        (
            {
                "num_workers": 5,
                "workers_per_node": 5,
                "use_gpu": True,
                "backend": "gloo",
                "resources_per_worker": {"GPU": 0.4},
            },
            "resources_per_worker['GPU']=0.4: ... workers_per_node=5 ... 0.5",
        ),
        ({"use_gpu": True, "resources_per_worker": {"GPU": 0}}, "no GPU ... use_gpu=True"),
        ({"resources_per_worker": {"GPU": 1}}, "resources_per_worker={'GPU': 1} asks for GPUs"),
        ({"resources_per_worker": {"CPU": -1}}, "resources_per_worker['CPU']=-1: ... number ... 0"),
        ({"resources_per_worker": ["CPU"]}, "resources_per_worker=['CPU']: ... map"),
        # environment
        ({"env": {"N": 3}}, "env['N']: ... strings"),
        ({"env": {3: "N"}}, "env[3]: ... strings"),
        ({"env": {"RANK": "0"}}, "env['RANK']: ... raylaunch sets"),
        ({"env": {"CUDA_VISIBLE_DEVICES": "0"}}, "CUDA_VISIBLE_DEVICES ... Ray"),
        ({"env": []}, "env: ... map"),
        ({"copy_env": "WANDB_*"}, "copy_env='WANDB_*': ... tuple"),
        ({"runtime_env": "."}, "runtime_env: ... dictionary"),
        ({"preload": "torch"}, "preload='torch': ... tuple ... ('my_models',)"),
        ({"preload": ("",)}, "preload=('',): ... tuple ... empty"),
        ({"env": {"A": "\ud800"}}, "can't be encoded"),
        ({"log_dir": "a\0b"}, "log_dir ... zero byte"),
        ({"log_dir": "s3://bucket/logs"}, "s3://bucket/logs ... URL"),
        (
            {"resources_per_worker": {"": 1}},
            "resources_per_worker['']=1: ... name ... empty",
        ),
        # failures
        ({"max_restarts": -2}, "max_restarts=-2: ... whole number ... 0 ... -1"),
        ({"max_restarts": 1.5}, "max_restarts=1.5: ... whole number"),
        ({"max_restarts": True}, "max_restarts=True: ... whole number"),
        ({"health_check": "nvidia-smi -q"}, "health_check='nvidia-smi -q': ... function ... command"),
        ({"health_check": []}, "health_check=[]: ... function"),
        ({"health_check": threading.Lock().acquire}, "health_check= ... pickle"),
        ({"no_restart_on": ValueError}, "no_restart_on=<class 'ValueError'>: ... tuple ... exception"),
        ({"no_restart_on": ("ValueError",)}, "no_restart_on=('ValueError',): ... tuple ... exception"),
        ({"no_restart_on": (int,)}, "no_restart_on=(<class 'int'>,): ... tuple ... exception"),
        ({"grow": "no"}, "grow='no': ... True ... False"),
        ({"accelerator_type": "A100"}, "accelerator_type: ... label_selector="),
        ({"numa_binding": True}, "numa_binding=True: ... node ... socket"),
        ({"train_loop_config": {}}, "train_loop_config: ... args="),
        ({"spares": -1}, "spares=-1: ... whole number ... 0 ... 'auto'"),
        ({"spares": "all"}, "spares='all': ... whole number"),
        ({"spares": True}, "spares=True: ... whole number"),
        ({"timeouts": 30}, "timeouts=30: must be a raylaunch.Timeouts"),
        ({"isolation": "thread"}, "isolation='thread' ... actor ... process"),
        # names and places
        ({"run_id": ""}, "run_id='': must be 1 to 64 letters, digits"),
        ({"run_id": "../other"}, "run_id='../other': must be 1 to 64 letters, digits"),
        ({"run_id": "x" * 65}, "must be 1 to 64 letters, digits"),
        ({"run_id": 7}, "run_id=7: must be 1 to 64 letters, digits"),
        ({"log_dir": 7}, "log_dir=7: ... path"),
        ({"log_dir": ""}, "log_dir='': ... path"),
    ],
    ids=lambda value: "-".join(value) if isinstance(value, dict) else "",
)
def test_an_impossible_argument_is_named(arguments, words):
    assert re.search(message_pattern(words), refused(**arguments))


@pytest.mark.parametrize(
    ("arguments", "words"),
    [
        ({"num_worker": 2}, "num_worker: no such argument; did you mean 'num_workers'?"),
        ({"max_failures": 2, "num_workers": 2}, "max_failures: no such argument; "),
        ({"usegpu": True}, "usegpu: no such argument; did you mean 'use_gpu'?"),
        ({"qqq": 1}, "qqq: no such argument; the arguments are train_fn, num_workers, use_gpu, "),
    ],
)
def test_a_misspelt_argument_gets_a_suggestion(arguments, words):
    assert words in refused(**arguments)


@pytest.mark.parametrize(
    ("arguments", "words"),
    [
        ({"placment": 3}, "placment: no such argument; did you mean 'placement'?"),
        ({"placement": -1}, "timeouts.placement=-1: ... 0"),
        ({"unreachable": 0}, "timeouts.unreachable=0: must be above 0"),
        ({"save": float("inf")}, "timeouts.save=inf: ... finite"),
        ({"shutdown": float("nan")}, "timeouts.shutdown=nan: ... finite"),
        ({"unreachable": None}, 'timeouts.unreachable=None: ... "auto" ... always has a limit'),
        ({"hang": 0}, "timeouts.hang=0: ... None to disable"),
        ({"start": "10"}, "timeouts.start='10': ... finite"),
        ({"start": True}, "timeouts.start=True: ... finite"),
        ({"start": None}, "timeouts.start=None: ... finite"),
    ],
)
def test_an_impossible_timeout_is_named(arguments, words):
    with pytest.raises(ConfigError) as caught:
        Timeouts(**arguments)
    assert re.search(message_pattern(words), str(caught.value))


@pytest.mark.parametrize(
    ("train_fn", "arguments", "words"),
    [
        ("train.py", {}, "train_fn='train.py': must be callable"),
        (trains_asynchronously, {}, "train_fn=trains_asynchronously: ... coroutine ... asyncio"),
        (ray.remote(trains), {}, "train_fn= ... ray.remote"),
        (trains_lazily, {}, "train_fn=trains_lazily: ... generator"),
        (
            takes_two,
            {"args": (0.1,)},
            "takes_two(lr, epochs) ... missing",
        ),
        (takes_two, {"args": (0.1, 2, 3)}, "takes_two(lr, epochs): too many positional arguments"),
        (takes_two, {"args": (0.1,), "kwargs": {"epoch": 2}}, "takes_two(lr, epochs): missing a required argument"),
        (takes_two, {"args": 0.1}, "args=0.1: ... tuple ... (0.1,)"),
        (takes_two, {"args": "ab"}, "args='ab': ... tuple"),
        (takes_two, {"kwargs": [("lr", 1)]}, "kwargs=[('lr', 1)]: ... map"),
    ],
)
def test_an_impossible_call_is_refused_in_the_driver(train_fn, arguments, words):
    assert re.search(message_pattern(words), refused(train_fn, **arguments))


def test_an_argument_that_does_not_pickle_is_named():
    lock = threading.Lock()

    def holds_a_lock():
        return lock

    said = refused(holds_a_lock)
    assert re.search("train_fn=holds_a_lock:.*TypeError: cannot pickle", said)
    assert "inside train_fn" in said
    assert refused(takes_two, args=(0.1, lock)).startswith("args[1]:")
    assert refused(takes_two, kwargs={"lr": lock, "epochs": 2}).startswith("kwargs['lr']: can't be sent")


def test_a_ray_client_address_is_refused(monkeypatch):
    monkeypatch.setenv("RAY_ADDRESS", "ray://head:10001")
    said = refused()
    assert "ray://" in said
    assert "ray job submit" in said


@pytest.mark.parametrize(
    "arguments",
    [
        {"label_selector": {"x": "in("}},
        {"runtime_env": {"env_vars": {"A": 90125}}},
        {"runtime_env": {"working_dir": 7}},
    ],
    ids=str,
)
def test_options_that_ray_would_refuse_are_named(arguments):
    (name,) = arguments
    message = refused(**arguments)
    assert name in message
    assert "90125" not in message  # the value may be a secret


@pytest.mark.parametrize(
    ("arguments", "words"),
    [
        ({"nodes": 0}, "nodes=0: ... whole number ... 1"),
        ({"nodes": True}, "nodes=True: ... whole number ... 1"),
        ({"cpus": -1}, "cpus=-1: ... whole number ... 0"),
        ({"cpus": 1.5}, "cpus=1.5: ... whole number ... 0"),
        ({"gpus": "2"}, "gpus='2': ... whole number ... 0"),
    ],
)
def test_an_impossible_local_cluster_is_refused(arguments, words):
    with pytest.raises(ConfigError, match=message_pattern(words)):
        LocalCluster(**arguments)
