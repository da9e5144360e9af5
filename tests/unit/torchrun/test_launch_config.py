"""The part of the launcher API that needs no cluster: the run that a LaunchConfig describes, and torch's errors."""

from __future__ import annotations

import dataclasses
import functools
import json
import os
import signal
import sys
import time

import pytest
from torch.distributed.elastic.multiprocessing import DefaultLogsSpecs, Std
from torch.distributed.elastic.multiprocessing.errors import ChildFailedError, record
from torch.distributed.launcher import api as torch_api

import raylaunch.torchrun
from raylaunch._internal.core.protocol.rank_command import Entry, RankCommand, Streams
from raylaunch._internal.failures.endings import Ending, EndKind, Failure
from raylaunch._internal.failures.errors import ConfigError, RunFailedError
from raylaunch._internal.torchrun.plan import Size
from raylaunch.torchrun import LaunchConfig
from raylaunch.torchrun._launcher_api import child_failed_error, plan_from_config

pytestmark = pytest.mark.matrix


def train():
    pass


def config(**changes) -> LaunchConfig:
    return LaunchConfig(**{"min_nodes": 1, "max_nodes": 2, "nproc_per_node": 4, **changes})


def test_calls_with_one_run_id_are_compared_by_their_entrypoint_and_arguments():
    def identity(entrypoint, *args):
        return plan_from_config(config(run_id="sweep"), entrypoint, args).command.launch_identity

    one_object, other_object = object(), object()
    assert identity(train, one_object, {"a": 1, "b": 2}) == identity(train, other_object, {"b": 2, "a": 1})
    different_calls = [
        identity(train, 0.1),
        identity(train, 0.2),
        identity(config, 0.1),
        identity(functools.partial(train, lr=0.1)),
        identity(functools.partial(train, lr=0.2)),
        identity(sys.executable, "train.py", 0.1),
        identity(sys.executable, "train.py", 0.2),
    ]
    assert len(set(different_calls)) == len(different_calls)


def test_the_limit_for_outages():
    assert plan_from_config(config(unreachable_timeout=900), train, ()).options.timeouts.unreachable == 900


def test_it_has_torchs_names():
    assert raylaunch.torchrun.ChildFailedError is ChildFailedError
    assert raylaunch.torchrun.record is record
    for name in raylaunch.torchrun.__all__:
        assert getattr(raylaunch.torchrun, name) is not None


def test_a_config_has_torchs_fields_and_defaults():
    ours = {field.name: field for field in dataclasses.fields(LaunchConfig)}
    for field in dataclasses.fields(torch_api.LaunchConfig):
        assert ours[field.name].default == field.default, field.name
    assert isinstance(config(), torch_api.LaunchConfig)


@pytest.mark.parametrize("fields", [{}, {"shutdown_timeout": 30, "save_timeout": 600, "unreachable_timeout": "auto"}])
def test_the_default_config_leaves_time_for_a_save(fields):
    timeouts = plan_from_config(config(**fields), train, ()).options.timeouts
    assert (timeouts.shutdown, timeouts.save, timeouts.unreachable) == (30, 600, "auto")


def test_a_timeout_that_the_user_has_chosen_is_kept(monkeypatch):
    timeouts = plan_from_config(config(shutdown_timeout=20, save_timeout=90), train, ()).options.timeouts
    assert (timeouts.shutdown, timeouts.save) == (20, 90)

    monkeypatch.setenv("TORCH_ELASTIC_SHUTDOWN_TIMEOUT", "7")
    theirs = torch_api.LaunchConfig(min_nodes=1, max_nodes=1, nproc_per_node=1)
    assert plan_from_config(theirs, train, ()).options.timeouts.shutdown == 7

    theirs.shutdown_timeout = 45
    assert plan_from_config(theirs, train, ()).options.timeouts.shutdown == 45


def test_torchs_own_config_asks_for_the_same():
    theirs = torch_api.LaunchConfig(min_nodes=2, max_nodes=4, nproc_per_node=8, run_id="job", rdzv_backend="etcd")
    asked = plan_from_config(theirs, train, ())
    assert (asked.bounds, asked.size_request.per_node, asked.size_request.use_gpu) == ((2, 4), 8, None)
    assert asked.run_id == "job"
    assert asked.max_restarts == 3  # LaunchConfig's default, not the command's
    assert asked.options.timeouts.placement == "auto"  # the timeout in rdzv_configs is torch's own
    assert asked.options.timeouts.save == 600  # torch's default doesn't limit a save
    assert asked.options.log_dir is None  # torch makes its own folder where none is named; that one is not used
    assert asked.signals == (signal.SIGTERM, signal.SIGINT, signal.SIGHUP, signal.SIGQUIT)


def test_the_fields_mean_what_they_mean_to_torch(tmp_path):
    specs = DefaultLogsSpecs(str(tmp_path), redirects=Std.ALL, tee={0: Std.OUT}, local_ranks_filter={0, 1})
    asked = plan_from_config(
        config(
            logs_specs=specs,
            role="trainer",
            max_restarts=1,
            rdzv_configs={"join_timeout": "60", "last_call_timeout": 2, "is_host": "1"},
            log_line_prefix_template="${rank}|",
            duplicate_stdout_filters=["a"],
            signals_to_handle="SIGTERM",
            shutdown_timeout=3,
            exit_barrier_timeout=60,
            virtual_local_rank=True,
            use_gpu=False,
            resources_per_worker={"CPU": 2},
            spares=0,
        ),
        "prog",
        ("x",),
    )
    assert asked.logs.redirects == Streams.BOTH
    assert asked.logs.tee == {0: Streams.OUT}
    assert asked.logs.local_ranks_filter == {0, 1}
    assert asked.logs.prefix == "${rank}|"
    assert asked.logs.duplicate_stdout_filters == ("a",)
    assert asked.options.log_dir == str(tmp_path)
    assert asked.command == RankCommand(Entry.PROGRAM, "prog", ("x",), cwd=os.getcwd(), role="trainer")
    assert (asked.options.timeouts.placement, asked.options.timeouts.last_call, asked.options.timeouts.shutdown) == (
        60,
        2,
        3,
    )
    assert asked.signals == (signal.SIGTERM,)
    assert asked.size_request.resources == {"CPU": 2}
    assert asked.options.virtual_local_rank
    assert (asked.options.spares, asked.max_restarts) == (0, 1)


@pytest.mark.parametrize("preload", [("json",), None])
def test_rays_fields_reach_the_run(preload):
    given = {
        "label_selector": {"zone": "a"},
        "runtime_env": {"env_vars": {"A": "1"}},
        "preload": preload,
    }
    options = plan_from_config(config(**given), train, ()).options_for(Size(4, use_gpu=False))
    assert {name: getattr(options, name) for name in given} == given


@pytest.mark.parametrize(
    ("args", "entry", "target", "rest"),
    [
        (("-u", "train.py", "x"), Entry.SCRIPT, "train.py", ("x",)),
        (("train.py",), Entry.SCRIPT, "train.py", ()),
        (("-u", "-m", "pkg.train", 1), Entry.MODULE, "pkg.train", ("1",)),
        (("-X", "dev", "train.py"), Entry.PROGRAM, sys.executable, ("-X", "dev", "train.py")),
    ],
)
def test_this_python_as_a_program_is_forked(args, entry, target, rest):
    command = plan_from_config(config(), sys.executable, args).command
    assert (command.entry, command.target, command.args) == (entry, target, rest)


def test_a_gpu_in_the_resources_is_refused_without_use_gpu():
    with pytest.raises(ConfigError, match=r"resources_per_worker=.*use_gpu=False"):
        plan_from_config(config(use_gpu=False, resources_per_worker={"GPU": 1}), train, ())


def test_an_entrypoint_that_cannot_work_is_refused():
    with pytest.raises(ConfigError, match=r"entrypoint=None:.*function"):
        plan_from_config(config(), None, ())


# -- torch's error ---------------------------------------------------------------------------------------------------


def failure(rank: int, ending: Ending, at: float) -> Failure:
    return Failure(ending, rank, rank % 2, "3f2a" * 14, "10.0.0.7", "gpu-7", 70 + rank, 1, "running", at)


@pytest.fixture
def error(tmp_path) -> RunFailedError:
    now = time.monotonic()
    cause = failure(
        3, Ending(EndKind.RAISED, error_type="ValueError", message="boom", traceback="Traceback: boom"), now
    )
    others = [failure(0, Ending(EndKind.SIGNALED, signal=9), now - 5), failure(1, Ending(EndKind.EXITED, 7), now + 1)]
    failures = {one.rank: one for one in (*others, cause)}
    return RunFailedError("failed", cause, failures, "job", str(tmp_path / "job" / "journal.jsonl"))


def test_the_root_cause_is_torchs_first_failure(error):
    raised = child_failed_error("train", error)
    assert raised.name == "train"
    rank, first = raised.get_first_failure()
    assert (rank, first.local_rank, first.pid, first.exitcode) == (3, 1, 73, 1)
    assert first.message["message"] == "ValueError: boom"
    assert {rank: one.exitcode for rank, one in raised.failures.items()} == {3: 1, 0: -9, 1: 7}
    text = str(raised)
    assert text.index("rank      : 0") < text.index("Root Cause") < text.index("rank      : 3")
    assert "Traceback: boom" in text


def test_record_copies_the_root_causes_error_file(error, tmp_path, monkeypatch):
    mine = tmp_path / "mine.json"
    monkeypatch.setenv("TORCHELASTIC_ERROR_FILE", str(mine))

    @record
    def main():
        raise child_failed_error("train", error)

    with pytest.raises(ChildFailedError):
        main()
    said = json.loads(mine.read_text())["message"]
    assert said["message"] == "ValueError: boom"
    assert said["errorCode"] == 1


def test_without_a_failed_worker_no_child_error():
    assert child_failed_error("train", RunFailedError("no room")) is None
