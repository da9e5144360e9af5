"""The refusal of a bad value names the option as the user has written it, and never by its name in Python."""

from __future__ import annotations

import dataclasses
import re

import pytest

from raylaunch._internal.core.driver.runner import check_with_ray
from raylaunch._internal.failures.errors import ConfigError
from raylaunch._internal.options.run_options import Options
from raylaunch._internal.options.timeouts import Timeouts
from raylaunch._internal.torchrun import cluster_command
from raylaunch._internal.torchrun.job_plan import job_for_run
from raylaunch._internal.torchrun.options import OPTIONS
from raylaunch._internal.torchrun.parser import parse
from raylaunch._internal.torchrun.plan import plan, size_for
from raylaunch._internal.torchrun.wrap import command as wrap_command
from raylaunch.torchrun import LaunchConfig
from raylaunch.torchrun._launcher_api import plan_from_config

NO_SECONDS = ["", "soon", "-1", "nan", "inf", "1e9", "None"]
NO_BOUNDS = ["", "two", "0", "-1", "0:2", "1:0", "4:2", "1:2:3", "1.5", "999999999"]
BAD_VALUES = {
    "--nnodes": NO_BOUNDS,
    "--num-workers": NO_BOUNDS,
    "--nproc-per-node": ["", "lots", "0", "-1", "1.5", "999999999"],
    "--world-sizes": ["", "0,2", "2,,4", "-2", "+2", "2.0", "999999999"],
    "--max-restarts": ["", "-2", "auto", "1.5"],
    "--master-port": ["-1", "70000", "x"],
    "--node-rank": ["x"],
    "--monitor-interval": ["soon"],
    "--exit-barrier-timeout": ["soon"],
    "--shutdown-timeout": [*NO_SECONDS, "999999999"],
    "--start-timeout": [*NO_SECONDS, "0", "auto"],
    "--save-timeout": [*NO_SECONDS, "auto"],
    "--hang-timeout": NO_SECONDS,
    "--unreachable-timeout": [*NO_SECONDS, "0"],
    "--rdzv-conf": ["timeout", "=3", "x=1"],
    "--rdzv-backend": ["etcd", "zeus"],
    "--signals-to-handle": ["SIGFOO", "SIGKILL"],
    "--numa-binding": ["core"],
    "--start-method": ["thread"],
    "--spot": ["", "ibm"],
    "--log-dir": ["s3://bucket/logs"],
    "--redirects": ["4"],
    "--tee": ["0:1,1"],
    "--local-ranks-filter": ["0,a"],
    "--resources-per-worker": ["CPU", "CPU=four", "CPU=-1", "GPU=-1", "GPU=nan", "GPU=x", "GPU=2", '{"CPU":null}'],
    "--label-selector": ["zone", '{"zone":1}', "a b=c d"],
    "--topology-label": ["", " "],
    "--exclude-node": ["", "a,"],
    "--health-check": ["", "it's"],
    "--spares": ["", "some", "-1", "+1", "1.5"],
    "--preload": ["torch,2x"],
}
#: These options accept any text, are checked only at the launch, or have a test of their own below.
OTHERS = {
    *("--rdzv-id", "--role", "--log-line-prefix-template", "--duplicate-stdout-filters", "--duplicate-stderr-filters"),
    *("--master-addr", "--local-addr", "--address", "--logs-specs", "--event-log-handler"),
    *("--rdzv-endpoint", "--runtime-env"),
}
PYTHON_NAMES = [item.name for item in dataclasses.fields(Options)]
PYTHON_SYNTAX = re.compile(rf"(?<![\w-])({'|'.join(PYTHON_NAMES)})[=.\[]|\b[a-z]+_per_|\bnum_workers|\btuple\b")


@pytest.fixture
def refusal(monkeypatch, capsys):
    """Return a function that gives the message for some flags and variables, after all checks that need no cluster."""

    def refuse(*words: str) -> str:
        with monkeypatch.context() as patch:
            for word in words:
                if word.startswith("PET_"):
                    patch.setenv(*word.split("=", 1))
            try:
                args = parse([*(word for word in words if word.startswith("-")), "train.py"])
                asked = plan(args, {}, "/")
                with asked.spellings.applied():
                    job_for_run(args, asked, {}, driver=["true"])
                    check_with_ray(asked.options, plugins=())
                asked.options_for(size_for(asked.size_request, [{"CPU": 6, "GPU": 6}]))
            except SystemExit:
                return capsys.readouterr().err.splitlines()[-1]
            except ConfigError as error:
                return str(error)
        pytest.fail(f"{words} was accepted")

    return refuse


@pytest.mark.parametrize("option", [option for option in OPTIONS if option.name not in OTHERS], ids=lambda o: o.name)
def test_a_bad_value_is_refused_as_it_was_typed(option, refusal):
    names = [option.variable] if option.in_environment else []
    if option.parse is None:
        texts = ["yes"]
    else:
        names += option.all_names
        texts = BAD_VALUES[option.name]
    for name in names:
        for text in texts:
            message = refusal(f"{name}={text}")
            is_refused_by_argparse = option.choices and name in message and repr(text) in message
            assert f"{name}={text}" in message or is_refused_by_argparse
            assert not PYTHON_SYNTAX.search(message.replace(name, ""))


@pytest.mark.parametrize(
    "line",
    [
        "--world-sizes=2,4 PET_NNODES=1:1",
        "--world-sizes=2,4 --num-workers=3",
        "PET_WORLD_SIZES=2,4 --nproc_per_node=4",
        "--world-sizes=8,32 PET_NPROC_PER_NODE=gpu",
        "--nnodes=1000 PET_NPROC_PER_NODE=1000",
        "PET_STANDALONE=1 --nnodes=2",
        "--standalone PET_ADDRESS=head:1",
        "--num-workers=2 PET_NNODES=2",
        "--nproc-per-node=gpu PET_USE_GPU=0",
        "--nproc-per-node=gpu --resources-per-worker=GPU=0",
        "--resources-per-worker=GPU=1 --no-use-gpu",
        "--resources-per-worker=GPU=0 --use-gpu",
        "--resources-per-worker=GPU=0.4 --nproc-per-node=3",
        "--resources-per-worker=GPU=0.4 PET_NPROC_PER_NODE=5",
        "PET_NODE_RANK=2 PET_NNODES=2",
        "--preload=torch PET_NO_PRELOAD=1",
        "--no-python PET_MODULE=1",
    ],
)
def test_a_contradiction_names_both_options(line, refusal):
    message = refusal(*line.split())
    for word in line.split():
        assert word in message
        message = message.replace(word, "")
    assert not PYTHON_SYNTAX.search(message)


@pytest.mark.parametrize("conf", ["join_timeout=auto", "timeout=x,join_timeout=1", "last_call_timeout=-1"])
def test_a_bad_rendezvous_timeout_is_named_with_its_key(conf, refusal):
    assert refusal(f"PET_RDZV_CONF={conf}").startswith(f"PET_RDZV_CONF {conf.split(',')[0]}: ")


def test_a_bad_endpoint(refusal):
    assert refusal("--nnodes=2", "PET_RDZV_ENDPOINT=head:99999").startswith("PET_RDZV_ENDPOINT=head:99999: ")


@pytest.mark.parametrize("name", ["--runtime-env", "PET_RUNTIME_ENV"])
@pytest.mark.parametrize("text", ['{"env_vars": {"A": "s3cr3t"', '{"env_vars": {"A": "s3cr3t"}, "pip": 7}', "s3cr3t"])
def test_a_runtime_env_is_named_without_its_secrets(name, text, refusal):
    message = refusal(f"{name}={text}")
    assert message.startswith(f"{name}: ")
    assert "s3cr3t" not in message


@pytest.mark.parametrize("flag", ["--save_timeout=-1", "--unreachable-timeout=0", "--nnodes=4:2"])
def test_the_other_commands_name_the_flag_too(flag, capsys):
    assert cluster_command.main([flag, "--", "true"]) == 2
    assert f"error: {flag}: " in capsys.readouterr().err
    with pytest.raises(SystemExit):
        wrap_command.main([flag, "--", "true"])
    assert f"error: {flag}: " in capsys.readouterr().err


@pytest.mark.parametrize(
    "changes",
    [
        *({"min_nodes": 0}, {"min_nodes": 3}, {"min_nodes": None}, {"nproc_per_node": 0}, {"nproc_per_node": "2"}),
        *({"nproc_per_node": 10**9}, {"max_restarts": -2}, {"spares": -1}, {"signals_to_handle": "SIGFOO"}),
        *({"save_timeout": -1}, {"unreachable_timeout": 0}, {"shutdown_timeout": 10**9}, {"rdzv_timeout": -2}),
        {"signals_to_handle": None},
    ],
    ids=str,
)
def test_a_launch_config_is_refused_by_its_field(changes):
    ((name, value),) = changes.items()
    with pytest.raises(ConfigError, match=re.escape(f"{name}={value!r}")) as refused:
        plan_from_config(LaunchConfig(**{"min_nodes": 1, "max_nodes": 2, "nproc_per_node": 2, **changes}), print, ())
    assert not re.search(r"--|timeouts\.|num_workers|workers_per_node", str(refused.value))


def test_python_keeps_its_names_after_a_refused_flag(refusal):
    refusal("--start-timeout=0")
    with pytest.raises(ConfigError, match=r"^timeouts\.start=0: "):
        Timeouts(start=0)
