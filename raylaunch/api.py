"""`raylaunch.run` and `raylaunch.Launcher`: they check their arguments and pass them to the driver."""

from __future__ import annotations

import functools
import inspect
import itertools
import re
import textwrap
from collections.abc import Callable
from dataclasses import fields
from types import TracebackType
from typing import TYPE_CHECKING, Any, Concatenate, ParamSpec, TypeVar, get_type_hints

from raylaunch.errors import ConfigError, LauncherClosedError
from raylaunch.options import LauncherArguments, Options, RunArguments, RunOptions, plain, random_id, spelling_checked
from raylaunch.plugins import PLUGINS
from raylaunch.result import RunResult

if TYPE_CHECKING:
    from concurrent import futures

    from raylaunch.core.driver.run_handle import RunHandle
    from raylaunch.core.driver.session import Session

P = ParamSpec("P")
T = TypeVar("T")
S = TypeVar("S")
R = TypeVar("R")

#: A launcher takes some arguments of `run` when it is created, and the others for each run.
_ELSEWHERE = {
    **{item.name: "pass it to `Launcher(...)`" for item in fields(Options)},
    **{item.name: "pass it to `Launcher.run`" for item in fields(RunOptions)},
}


def _takes(options: Callable[P, T]) -> Callable[[Callable[[T], R]], Callable[P, R]]:
    """Turn a function of one options object into a function of that class's fields, also for type checkers."""
    return lambda function: _documented(lambda *args, **kwargs: function(options(*args, **kwargs)), function, options)


def _method_takes(options: Callable[P, T]) -> Callable[[Callable[[S, T], R]], Callable[Concatenate[S, P], R]]:
    """`_takes` for a method."""
    return lambda method: _documented(
        lambda self, *args, **kwargs: method(self, options(*args, **kwargs)), method, options
    )


def _documented(wrapper: Any, function: Callable[..., Any], options: Any) -> Any:
    """Make `wrapper` look like `function`, with the fields of `options` as its parameters and its Args section."""
    functools.update_wrapper(wrapper, function)
    own = inspect.signature(function)
    *before, _ = own.parameters.values()
    wrapper.__signature__ = own.replace(parameters=[*before, *inspect.signature(options).parameters.values()])
    wrapper.__annotations__ = get_type_hints(options) | {"return": own.return_annotation}
    entries = [
        textwrap.fill(f"{item.name}: {item.metadata['description']}", 112, subsequent_indent="    ")
        for item in fields(options)
    ]
    summary, *sections = re.split(r"\n\n(?=Returns:|Raises:)", inspect.cleandoc(function.__doc__ or ""))
    wrapper.__doc__ = "\n\n".join([summary, "Args:\n" + textwrap.indent("\n".join(entries), "    "), *sections])
    return spelling_checked(wrapper, _ELSEWHERE)


@_takes(RunArguments)
def run(arguments: RunArguments) -> RunResult:
    """Run `train_fn` on the ranks of one torch process group in a Ray cluster, and recover from failures.

    When a rank fails, the whole group ends and is formed again in new processes, with as many ranks as the cluster has
    room for between the minimum and the maximum, or with the largest of `world_sizes` that fits. `train_fn` then starts
    from its beginning and should load its last checkpoint. Uses the existing Ray session or your cluster, or starts a
    Ray that ends with this process.

    Returns:
        The return values by rank, and information about the run.

    Raises:
        ConfigError: an argument is invalid. Nothing was started.
        NoProgressError: `no_progress` generations in a row have failed without progress.
        RunStoppedError: `raylaunch stop` has stopped the run.
        RunFailedError: the run failed. The error is also an instance of the type of the exception that `train_fn`
            raised.
        PlacementTimeout: the cluster had no room for the run within `timeouts.placement`, at its start or after a
            failure.
        KeyboardInterrupt: Ctrl-C, or `ray.cancel` of the calling task; the run was stopped first.
        BaseException: whatever `on_report` has raised; the run was stopped first.
    """
    from raylaunch.core.driver.session import launch  # after the checks, because it imports Ray

    return launch(arguments, arguments.run_id or random_id(), arguments, plugins=PLUGINS)


class Launcher:
    """Reserves workers once for several runs, which follow one another, each in new processes.

        with raylaunch.Launcher(num_workers=4, use_gpu=True) as launcher:
            launcher.run(pretrain)
            launcher.run(finetune, kwargs={"lr": 1e-4})

    Entering the block starts to reserve workers, without waiting for them. Leaving the block releases them. Between two
    runs a warm process waits in every slot, so that the next run starts as fast as a recovery. A failed run doesn't
    affect the next one, which has its own `max_restarts`.

    The arguments have the same meaning and defaults as those of `raylaunch.run`. Between two runs the launcher reserves
    new resources even with `grow=False`.

    Attributes:
        name: the launcher's name. `raylaunch.testing` finds the current run by it.
    """

    @_method_takes(LauncherArguments)
    def __init__(self, arguments: LauncherArguments) -> None:
        """Check the arguments. Nothing starts before the with block.

        Raises:
            ConfigError: an argument is invalid.
        """
        self.name: str = plain(arguments.name or random_id())
        self._options = arguments
        self._session: Session | None = None
        self._left = False
        self._numbers = itertools.count(1)
        self._requested: set[RunHandle] = set()

    @_method_takes(RunOptions)
    def run(self, call: RunOptions) -> RunResult:
        """Run `train_fn` on the launcher's workers and wait for its result. Runs that were submitted before come first.

        Return value and exceptions are those of `raylaunch.run`. The generation numbers continue from run to run, and
        all runs share one journal. Ctrl-C stops this run, but not the launcher.

        Raises:
            LauncherClosedError: it was called outside of the with block.
        """
        run, session = self._request(call)
        return session.result(run)

    @_method_takes(RunOptions)
    def submit(self, call: RunOptions) -> futures.Future[RunResult]:
        """Start a run as `run` does, but return a future of its result at once.

        Runs are executed in the order of their submission. The future's `cancel` withdraws a run that hasn't begun.
        Leaving the with block waits for all runs. If an exception leaves the block, the current run is stopped, and the
        others fail with `LauncherClosedError`.

        Raises:
            ConfigError: `on_report` is set. It needs a thread that waits for the run.
        """
        if call.on_report is not None:
            raise ConfigError("on_report: is called in the thread that waits for the run, so use `run`, not `submit`")
        run, _ = self._request(call)
        return run.future

    def _request(self, call: RunOptions) -> tuple[RunHandle, Session]:
        from raylaunch.core.pickling.serialization import pack

        session = self._session
        if session is None:
            why = "is closed" if self._left else "isn't open yet"
            raise LauncherClosedError(
                f"launcher {self.name} {why}: call it inside `with raylaunch.Launcher(...) as ...:`"
            )
        packed = pack(call, self._options.isolation)
        run = session.request(
            packed,
            f"{self.name}-{next(self._numbers)}",
            call.max_restarts,
            on_report=call.on_report,
            datasets=call.datasets,
        )
        self._requested.add(run)
        run.future.add_done_callback(lambda _: self._requested.discard(run))
        return run, session

    def __enter__(self) -> Launcher:  # noqa: PYI034 - Self needs Python 3.11
        """Start to reserve workers."""
        if self._session is not None or self._left:
            raise LauncherClosedError(f"launcher {self.name} can be entered only once; create another one")
        from raylaunch.core.driver.console_logging import announce
        from raylaunch.core.driver.session import Session

        announce("launcher", self.name)
        self._session = Session(self._options, self.name, held=True, plugins=PLUGINS)
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        """Wait for the submitted runs, unless an exception leaves the block. Then release everything."""
        from raylaunch.core.driver.run_handle import wait
        from raylaunch.core.driver.signals import requests_counted

        session, self._session, self._left = self._session, None, True
        assert session is not None, "__exit__ without __enter__"
        with requests_counted():
            try:
                if kind is None:
                    wait([run.future for run in list(self._requested)])
            except BaseException as interrupt:
                session.__exit__(type(interrupt), interrupt, interrupt.__traceback__)
                raise
            session.__exit__(kind, error, trace)
