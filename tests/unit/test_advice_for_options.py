"""The advice for invalid options works, whichever way the run is launched. No cluster."""

from __future__ import annotations

import ast
import asyncio
import functools
import re

import pytest

import raylaunch
from raylaunch import ConfigError
from raylaunch._internal.core.driver.connection import connect
from raylaunch._internal.core.driver.runner import warn_of_misspelt_keys
from raylaunch._internal.options.run_options import Options
from raylaunch._internal.torchrun.parser import parse
from raylaunch._internal.torchrun.plan import plan
from raylaunch.elastic import ElasticLauncher
from tests.helpers.advice import command_in, keyword_in


def refusal(call, *args, **kwargs) -> str:
    with pytest.raises(ConfigError) as raised:
        call(*args, **kwargs)
    return str(raised.value)


@pytest.mark.parametrize(
    ("name", "wrong"),
    [
        ("num_workers", (4, 2)),
        ("world_sizes", 8),
        ("args", 0.1),
        ("exclude_nodes", "gpu-12"),
        ("preload", "torch"),
        ("copy_env", "MY_*"),
        ("env", ["A=1"]),
        ("resources_per_worker", 4),
        ("topology_label", True),
        ("backend", "cuda"),
    ],
    ids=str,
)
def test_the_example_in_a_refusal_is_accepted(name, wrong):
    message = refusal(Options, print, **{name: wrong})
    example = re.findall(r"(?: as|did you mean) (\(.*\)|\[.*\]|\{.*\}|'.*?')", message)[0]
    Options(print, **{name: ast.literal_eval(example)}, use_gpu=True)


@pytest.mark.parametrize("pair", [(4, 0), (4, -1)])
def test_an_invalid_pair_is_not_suggested(pair):
    assert "did you mean" not in refusal(Options, num_workers=pair)


def test_several_gpus_per_worker_on_the_command_line():
    def planned(*more: str):
        return plan(parse(["--resources-per-worker=GPU=2", *more, "train.py"]), {}, "/")

    planned(*re.findall(r"--[a-z-]+", refusal(planned)[1:])[-1:])


async def add(a, b):
    return a + b


class Adds:
    async def __call__(self, a):
        return a + 2


@pytest.mark.parametrize("train_fn", [functools.partial(add, b=2), Adds(), Adds().__call__], ids=type)
def test_the_advised_wrapper_also_fits_other_callables(train_fn):
    code = refusal(Options, train_fn).split("`")[1]
    assert eval(code, {"asyncio": asyncio, "add": add, "Adds": Adds, "train_fn": train_fn})(1) == 3


def test_an_argument_in_the_wrong_place_is_sent_to_the_right_one():
    for takes_parameters in (ElasticLauncher, ElasticLauncher().update_params):
        advised = keyword_in(refusal(takes_parameters, runtime_env={}), "run_options", {})
        assert takes_parameters(**advised).freeze().run_options == {"runtime_env": {}}


@pytest.mark.parametrize("address", ["ray://head:10001", "http://head:8265"])
def test_the_advised_job_goes_to_the_given_cluster(address):
    words = command_in(refusal(connect, Options(), address=address), "ray job submit")
    assert words[words.index("--address") + 1] == address


@pytest.mark.parametrize(
    ("key", "meant"),
    [
        *[("workdir", "working_dir"), ("working-dir", "working_dir"), ("ENV_VARS", "env_vars"), ("env", "env_vars")],
        *[("py_module", "py_modules"), ("exclude", "excludes"), ("pip_packages", "pip")],
        *[("pip", None), ("nsight", None), ("_nsight", None), ("mpi", None), ("my_plugin", None)],
    ],
)
def test_a_misspelt_key_of_runtime_env_gets_a_warning(key, meant, caplog):
    warn_of_misspelt_keys({key: "secret"})
    assert re.findall(r"did you mean '(\w+)'", caplog.text) == ([meant] if meant else [])
    assert "secret" not in caplog.text


@pytest.mark.parametrize("wrong", [{"runtime_env": {"pip": 7}}, {"label_selector": {"a b": "c d"}}], ids=str)
def test_a_refused_run_has_no_status_to_look_at(wrong, caplog):
    caplog.set_level("INFO", "raylaunch")
    refusal(raylaunch.run, print, **wrong)
    refusal(ElasticLauncher("cpu", run_options=wrong), print)
    assert "raylaunch status" not in caplog.text
