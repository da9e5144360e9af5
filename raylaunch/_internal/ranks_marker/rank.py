"""Runs a marked test in one rank, which is a fork of the template."""

from __future__ import annotations

import faulthandler
import math
import os
import pickle
import signal
import sys
import time
import warnings
from collections.abc import Generator
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import pytest

from raylaunch._internal.core.protocol.commands import Assignment
from raylaunch._internal.core.system.env import CUDA, THREADS, rank_env
from raylaunch._internal.failures.classification import is_collateral
from raylaunch._internal.private_apis import pytest_private, torch_private
from raylaunch._internal.ranks_marker.rank_coverage import RankCoverage

#: The limit for a test if neither the marker nor pytest-timeout sets a limit, in seconds.
DEFAULT_TIMEOUT = 300.0
#: How long the ranks may continue after a failure, in seconds. The peers of a failed rank may wait for it forever.
GRACE_SECONDS = 10.0
#: How long a rank that has passed keeps its connections, in seconds. gloo fails a peer that is still connecting
#: otherwise (torch 2.13). The rank's exit then fails any peer that is waiting for it.
LINGER_SECONDS = 2.0
#: The signal after which a rank writes its stack.
STACK_SIGNAL = signal.SIGRTMAX
#: These hooks write to the terminal, to reports or to the controller of xdist, or they start the debugger.
_HOOKS_OF_THE_SESSION = (
    *("pytest_runtest_logstart", "pytest_runtest_logreport", "pytest_runtest_logfinish"),
    *("pytest_warning_recorded", "pytest_exception_interact"),
)
NO_DEBUGGER = "a rank of pytest.mark.ranks has no terminal, so the debugger can't stop there. Use --showlocals or print"
CUDA_ADVICE = (
    "CUDA was initialized while pytest imported the tests, so the forks of pytest.mark.ranks can't use GPUs. Move such"
    " code into a test or a fixture. Even torch.cuda.is_available() initializes CUDA: call torch.cuda.device_count()"
    " instead, or set PYTORCH_NVML_BASED_CUDA_CHECK=1"
)


@dataclass(frozen=True, kw_only=True)
class Task:
    """The request to run one test."""

    #: The `id` of the test's item, which is the same in all forks.
    item_id: int
    size: int
    #: The number of this attempt, which exceeds 1 only with pytest-rerunfailures.
    attempt: int
    directory: Path
    coverage: RankCoverage
    backend: str | None = "auto"
    use_gpu: bool = False
    timeout: float | None = None

    def file(self, rank: int, kind: str) -> Path:
        return self.directory / f"rank{rank}.{kind}"


class Rank:
    """Runs a test. This object is also the pytest plugin that replaces `_HOOKS_OF_THE_SESSION`.

    Args:
        item: The test.
        task: The settings of the test.
        rank: The number of this rank.
        deadlines: Shared memory with a monotonic time for each rank. The template ends the test at the earliest time.
        has_inherited_cuda: Whether pytest's process had initialized CUDA before it forked the template.
    """

    def __init__(self, item: pytest.Item, task: Task, *, rank: int, deadlines: Any, has_inherited_cuda: bool) -> None:
        self._item = item
        self._task = task
        self._rank = rank
        self._deadlines = deadlines
        self._has_inherited_cuda = has_inherited_cuda
        self._has_failed = False
        self._has_joined = False
        self._rerun_plugin = item.config.pluginmanager.get_plugin("rerunfailures")
        # The test may patch `open`, pickle or the clock.
        self._dump = pickle.dump
        self._reports = task.file(rank, "reports").open("wb", buffering=0)
        self._clock = time.monotonic

    def run(self, *, port: int) -> None:
        task = self._task
        rank = self._rank
        config = self._item.config
        stack_file = task.file(rank, "stack").open("w")
        faulthandler.enable(stack_file)
        faulthandler.register(STACK_SIGNAL, stack_file)
        self._set_variables(port=port)

        task.file(rank, "tmp").mkdir()
        pytest_private.use_directories(config, tmp_path=task.directory / "shared", base=task.file(rank, "tmp"))
        pytest_private.capture_into(config, stdout=task.file(rank, "stdout"), stderr=task.file(rank, "stderr"))
        if self._rerun_plugin is not None:  # pytest's process repeats the test instead, on all ranks.
            config.pluginmanager.unregister(self._rerun_plugin)
            vars(self._item)["execution_count"] = task.attempt
        pytest_private.remove_implementations(config, _HOOKS_OF_THE_SESSION)
        config.pluginmanager.register(self, name="raylaunch-rank")
        task.coverage.start()
        try:
            config.hook.pytest_runtest_protocol(item=self._item, nextitem=None)
        except BaseException as error:  # For example, the test has called `pytest.exit`.
            print(repr(error), file=stack_file, flush=True)
            raise
        task.coverage.save()

        sys.stdout.flush()
        self._set_deadline(math.inf)
        task.file(rank, "done").touch()
        if not self._has_failed:
            time.sleep(LINGER_SECONDS)

    def _set_variables(self, *, port: int) -> None:
        """Set torchrun's variables. As under torchrun, a rank has one thread unless the user has chosen otherwise."""
        assignment = Assignment(
            generation=1,
            rank=self._rank,
            local_rank=self._rank,
            node_rank=0,
            world_size=self._task.size,
            local_world_size=self._task.size,
            num_nodes=1,
            master_addr="127.0.0.1",
            master_port=port,
            restart_count=0,
        )
        error_file = str(self._task.file(self._rank, "error"))
        variables = rank_env(
            assignment, run_id="pytest", max_restarts=0, error_file=error_file, virtual_local_rank=False, use_gpu=False
        )
        if self._task.use_gpu:
            del variables[CUDA]
        os.environ.update({name: value for name, value in variables.items() if not name.startswith("RAYLAUNCH_")})
        os.environ.setdefault("GLOO_SOCKET_IFNAME", "lo")
        if THREADS not in os.environ:
            os.environ[THREADS] = "1"
            sys.modules["torch"].set_num_threads(1)

    def _set_deadline(self, seconds: float) -> None:
        if not self._has_failed:
            self._deadlines[self._rank] = self._clock() + seconds

    def pytest_runtest_setup(self) -> None:
        """Join the process group. pytest calls this hook after it has evaluated `skipif`, and before the fixtures."""
        import torch
        import torch.distributed as dist

        task = self._task
        if task.use_gpu:
            if torch.cuda.device_count() < task.size:
                raise pytest_private.skip_at_test(f"needs {task.size} GPUs, but has {torch.cuda.device_count()}")
            if self._has_inherited_cuda:
                pytest.fail(CUDA_ADVICE, pytrace=False)
            torch.cuda.set_device(self._rank)

        torch_private.separate_store_keys()
        if task.backend is not None and not self._has_joined:  # Another plugin may repeat the setup.
            default_backend = "nccl" if task.use_gpu else "gloo"
            backend = default_backend if task.backend == "auto" else task.backend
            # A file outlives rank 0, and leaves MASTER_PORT to the test.
            store = dist.FileStore(str(task.directory / "store"))
            dist.init_process_group(backend, store=store, rank=self._rank, world_size=task.size)
            self._has_joined = True

    def pytest_runtest_call(self, item: pytest.Item) -> None:
        """Make `--hypothesis-seed=0` the default, because the collectives match only if the examples do.

        Unlike `hypothesis.seed`, the option reaches state machines and helpers, and respects a test's own seed.
        """
        plugin = item.config.pluginmanager.get_plugin("hypothesispytest")
        uses_hypothesis = "hypothesis" in sys.modules
        if self._task.size > 1 and uses_hypothesis and plugin is not None:
            item.config.option.hypothesis_seed = item.config.option.hypothesis_seed or "0"
            plugin.pytest_configure(item.config)  # Hypothesis 6.170 reads its options only in this hook.

    @pytest.hookimpl(optionalhook=True, tryfirst=True)
    def pytest_timeout_set_timer(self, settings: Any) -> bool:
        """Take over the timer of pytest-timeout, whose signal can't interrupt a collective."""
        self._set_deadline(self._task.timeout or settings.timeout)
        return True

    @pytest.hookimpl(optionalhook=True, tryfirst=True)
    def pytest_timeout_cancel_timer(self) -> bool:
        self._set_deadline(self._task.timeout or DEFAULT_TIMEOUT)
        return True

    def pytest_enter_pdb(self) -> None:
        pytest.fail(NO_DEBUGGER, pytrace=False)

    @pytest.hookimpl(wrapper=True)
    def pytest_runtest_makereport(self, call: pytest.CallInfo[None]) -> Generator[None, Any, Any]:
        report = yield
        report.is_collateral = call.excinfo is not None and is_collateral(call.excinfo.value)
        if report.failed:
            report.allows_rerun = pytest_private.allows_rerun(self._rerun_plugin, self._item, report, call.excinfo)
        return report

    def pytest_runtest_logreport(self, report: pytest.TestReport) -> None:
        """Write each report at once, because the rank may crash or hang in a later phase."""
        config = self._item.config
        config.hook.pytest_report_teststatus(report=report, config=config)  # Here pytest 9 counts failed subtests.
        self._dump(config.hook.pytest_report_to_serializable(config=config, report=report), self._reports)
        if report.failed and not is_subtest(report) and not is_unexpected_pass(report):
            self._set_deadline(GRACE_SECONDS)
            self._has_failed = True

    def pytest_warning_recorded(self, warning_message: warnings.WarningMessage) -> None:
        """Write a warning with a built-in category, because pytest's process may lack the original category."""
        category = next(cls for cls in warning_message.category.__mro__ if cls.__module__ == "builtins")
        text = str(warning_message.message)
        copy = warnings.WarningMessage(category(text), category, warning_message.filename, warning_message.lineno)
        self._dump(copy, self._reports)


def is_subtest(report: pytest.TestReport) -> bool:
    return hasattr(report, "context")


def is_unexpected_pass(report: pytest.TestReport) -> bool:
    """Return whether a rank has passed despite a strict `xfail` or unittest's `expectedFailure`."""
    text = report.longreprtext
    return text.startswith("[XPASS(strict)]") or text.removeprefix("Failed: ") == "Unexpected success"
