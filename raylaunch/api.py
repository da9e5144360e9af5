"""`raylaunch.run` and `raylaunch.Launcher`: they check their arguments and pass them to `raylaunch/driver`."""

from __future__ import annotations

import itertools
from collections.abc import Callable, Mapping, Sequence
from types import TracebackType
from typing import TYPE_CHECKING, Any

from raylaunch.errors import LauncherClosedError
from raylaunch.options import Timeouts, check_max_restarts, make_spec, spelling_checked
from raylaunch.protocol.env import DEFAULT_COPY_ENV
from raylaunch.result import RunResult

if TYPE_CHECKING:
    from concurrent import futures

    from raylaunch.driver.run import Run
    from raylaunch.driver.session import Session


@spelling_checked
def run(
    train_fn: Callable[..., Any],
    *,
    args: Sequence[Any] = (),
    kwargs: Mapping[str, Any] | None = None,
    num_workers: int | tuple[int, int] = 1,
    use_gpu: bool = False,
    workers_per_node: int | None = None,
    resources_per_worker: Mapping[str, float] | None = None,
    placement_strategy: str = "PACK",
    label_selector: Mapping[str, str] | None = None,
    exclude_nodes: Sequence[str] = (),
    backend: str | None = "auto",
    max_restarts: int = 3,
    no_retry: Sequence[type[BaseException]] = (),
    no_progress: int | None = 5,
    health_check: Callable[[], Any] | Sequence[str] | None = None,
    grow: bool = True,
    spares: int | str = "auto",
    preload: Sequence[str] = ("torch",),
    timeouts: Timeouts | None = None,
    env: Mapping[str, str] | None = None,
    copy_env: Sequence[str] = DEFAULT_COPY_ENV,
    runtime_env: Mapping[str, Any] | None = None,
    log_dir: str | None = None,
    run_id: str | None = None,
    virtual_local_rank: bool = False,
    isolation: str = "actor",
) -> RunResult:
    """Run `train_fn` on the ranks of one torch process group in a Ray cluster, and recover from failures.

    When a rank fails, the whole group ends and is formed again in new processes, with as many ranks as the cluster has
    room for between the minimum and the maximum. `train_fn` then starts from its beginning and should load its last
    checkpoint. Uses the existing Ray session, or connects with `ray.init()`.

    Args:
        train_fn: the function to call on each worker's main thread. It must be importable on the workers, or defined in
            `__main__`.
        args: its positional arguments, the same on every rank. ObjectRefs are passed on as ObjectRefs.
        kwargs: its keyword arguments.
        num_workers: the number of ranks; (minimum, maximum) for an elastic run.
        use_gpu: whether each worker gets a GPU.
        workers_per_node: how many workers to place on each node; the run then grows and shrinks by whole nodes.
        resources_per_worker: what each worker reserves, as in Ray; default one CPU, and one GPU with `use_gpu`.
        placement_strategy: how Ray places the minimum: PACK, SPREAD, STRICT_PACK or STRICT_SPREAD.
        label_selector: Ray labels that the nodes must have.
        exclude_nodes: nodes that are never used: their ids (at least 8 characters), addresses or hostnames.
        backend: the backend of the process group that is initialised before `train_fn` is called. "auto": nccl on GPUs,
            gloo on CPUs. None: no process group, for frameworks that initialise it themselves.
        max_restarts: how many failures the run survives; -1 for any number. A lost node is one failure. Growth and
            drained nodes don't count.
        no_retry: exception types that end the run at once.
        no_progress: the run ends after this many failed generations in a row without a new highest step, even if
            `max_restarts` allows more; None: never. Needs a program that reports its steps.
        health_check: a function without arguments, or a command. It runs where a rank has failed, before another rank
            starts there. If it returns False, raises or exits with another code than 0, the node is no longer used.
        grow: whether a running group is re-formed to use new resources, up to the maximum.
        spares: the number of warm spare processes per node, which make recoveries fast. "auto": one per worker.
        preload: modules that each node imports once, before the workers are forked.
        timeouts: how long each phase may take.
        env: environment variables for the workers.
        copy_env: patterns of the driver's environment variables that the workers get.
        runtime_env: Ray's runtime_env for the workers.
        log_dir: where to create the run's log folder, which is named after the run id and has the journal and the
            ranks' output; default: Ray's session log folder. The driver's console also shows the output of rank 0.
        run_id: the run's id; default: a random one.
        virtual_local_rank: each worker sees only its own GPU, as number 0, and LOCAL_RANK is 0.
        isolation: "actor": a rank is a Ray actor once it has imported Ray. "process": it isn't connected to Ray.

    Returns:
        The return values by rank, and information about the run.

    Raises:
        ConfigError: an argument can't work. Nothing was started.
        NoProgressError: `no_progress` generations in a row have failed without progress.
        RunStoppedError: `raylaunch stop` has stopped the run.
        RunFailedError: the run failed. The error is also an instance of the type of the exception that `train_fn`
            raised.
        PlacementTimeout: the cluster had no room for the run within `timeouts.placement`, at its start or after a
            failure.
        KeyboardInterrupt: Ctrl-C; the run was stopped first.
    """
    spec = make_spec(
        num_workers=num_workers,
        use_gpu=use_gpu,
        workers_per_node=workers_per_node,
        resources_per_worker=resources_per_worker,
        placement_strategy=placement_strategy,
        label_selector=label_selector,
        exclude_nodes=exclude_nodes,
        backend=backend,
        max_restarts=max_restarts,
        no_progress=no_progress,
        health_check=health_check,
        grow=grow,
        spares=spares,
        timeouts=timeouts,
        run_id=run_id,
        virtual_local_rank=virtual_local_rank,
    )
    # Imported after the checks, because it imports Ray.
    from raylaunch.driver.session import Job, Setup, launch

    setup = Setup(preload, env, copy_env, runtime_env, log_dir, isolation, health_check)
    return launch(spec, setup, Job(train_fn, args, kwargs, no_retry))


class Launcher:
    """Reserves workers once for several runs, which follow one another, each in new processes.

        with raylaunch.Launcher(num_workers=4, use_gpu=True) as launcher:
            launcher.run(pretrain)
            launcher.run(finetune, kwargs={"lr": 1e-4})

    Entering the block starts to reserve workers, without waiting for them. Leaving the block releases them. Between two
    runs a warm process waits in every slot, so that the next run starts as fast as a recovery. A failed run doesn't
    affect the next one, which has its own `max_restarts`.

    The arguments have the same meaning and defaults as those of `raylaunch.run`. Between two runs the launcher reserves
    new resources even with `grow=False`. `name` is the launcher's name in the cluster, by default a random one. Its
    runs have the ids `name-1`, `name-2` and so on.

    Attributes:
        name: the launcher's name. `raylaunch.testing` finds the current run by it.

    Raises:
        ConfigError: an argument can't work. Nothing was started.
    """

    @spelling_checked
    def __init__(
        self,
        *,
        num_workers: int | tuple[int, int] = 1,
        use_gpu: bool = False,
        workers_per_node: int | None = None,
        resources_per_worker: Mapping[str, float] | None = None,
        placement_strategy: str = "PACK",
        label_selector: Mapping[str, str] | None = None,
        exclude_nodes: Sequence[str] = (),
        backend: str | None = "auto",
        no_progress: int | None = 5,
        health_check: Callable[[], Any] | Sequence[str] | None = None,
        grow: bool = True,
        spares: int | str = "auto",
        preload: Sequence[str] = ("torch",),
        timeouts: Timeouts | None = None,
        env: Mapping[str, str] | None = None,
        copy_env: Sequence[str] = DEFAULT_COPY_ENV,
        runtime_env: Mapping[str, Any] | None = None,
        log_dir: str | None = None,
        name: str | None = None,
        virtual_local_rank: bool = False,
        isolation: str = "actor",
    ) -> None:
        self._spec = make_spec(
            num_workers=num_workers,
            use_gpu=use_gpu,
            workers_per_node=workers_per_node,
            resources_per_worker=resources_per_worker,
            placement_strategy=placement_strategy,
            label_selector=label_selector,
            exclude_nodes=exclude_nodes,
            backend=backend,
            no_progress=no_progress,
            health_check=health_check,
            grow=grow,
            spares=spares,
            timeouts=timeouts,
            name=name,
            virtual_local_rank=virtual_local_rank,
        )
        from raylaunch.driver.session import Setup

        self.name = self._spec.run_id
        self._setup = Setup(preload, env, copy_env, runtime_env, log_dir, isolation, health_check)
        self._setup.check()
        self._session: Session | None = None
        self._left = False
        self._numbers = itertools.count(1)
        self._requested: set[Run] = set()

    @spelling_checked
    def run(
        self,
        train_fn: Callable[..., Any],
        *,
        args: Sequence[Any] = (),
        kwargs: Mapping[str, Any] | None = None,
        max_restarts: int = 3,
        no_retry: Sequence[type[BaseException]] = (),
    ) -> RunResult:
        """Run `train_fn` on the launcher's workers and wait for its result. Runs that were submitted before come first.

        Arguments, return value and exceptions are those of `raylaunch.run`. The generation numbers continue from run to
        run, and all runs share one journal. Ctrl-C stops this run, but not the launcher.

        Raises:
            LauncherClosedError: it was called outside of the with block.
        """
        run, session = self._request(train_fn, args, kwargs, max_restarts, no_retry)
        return session.result(run)

    @spelling_checked
    def submit(
        self,
        train_fn: Callable[..., Any],
        *,
        args: Sequence[Any] = (),
        kwargs: Mapping[str, Any] | None = None,
        max_restarts: int = 3,
        no_retry: Sequence[type[BaseException]] = (),
    ) -> futures.Future[RunResult]:
        """Start a run as `run` does, but return a future of its result at once.

        Runs are carried out in the order of their submission. The future's `cancel` withdraws a run that hasn't begun.
        Leaving the with block waits for all runs. If an exception leaves the block, the current run is stopped, and the
        others fail with `LauncherClosedError`.
        """
        run, _ = self._request(train_fn, args, kwargs, max_restarts, no_retry)
        return run.future

    def _request(
        self,
        train_fn: Callable[..., Any],
        args: Sequence[Any],
        kwargs: Mapping[str, Any] | None,
        max_restarts: int,
        no_retry: Sequence[type[BaseException]],
    ) -> tuple[Run, Session]:
        from raylaunch.driver.session import Job

        session = self._session
        if session is None:
            why = "is closed" if self._left else "isn't open yet"
            raise LauncherClosedError(
                f"launcher {self.name} {why}: call it inside `with raylaunch.Launcher(...) as ...:`"
            )
        max_restarts = check_max_restarts(max_restarts)
        packed = Job(train_fn, args, kwargs, no_retry).pack()
        run = session.request(packed, run_id=f"{self.name}-{next(self._numbers)}", max_restarts=max_restarts)
        self._requested.add(run)
        run.future.add_done_callback(lambda _: self._requested.discard(run))
        return run, session

    def __enter__(self) -> Launcher:  # noqa: PYI034 - Self needs Python 3.11
        """Start to reserve workers."""
        if self._session is not None or self._left:
            raise LauncherClosedError(f"launcher {self.name} can be entered only once; create another one")
        from raylaunch.driver.console_logging import announce
        from raylaunch.driver.session import Session

        announce("launcher", self.name)
        self._session = Session(self._spec, self._setup, held=True)
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        """Wait for the submitted runs, unless an exception leaves the block. Then release everything."""
        from raylaunch.driver.signals import requests_counted

        session, self._session, self._left = self._session, None, True
        assert session is not None, "__exit__ without __enter__"
        with requests_counted():
            try:
                if kind is None:
                    from concurrent import futures

                    futures.wait([run.future for run in list(self._requested)])
            except BaseException as interrupt:
                session.__exit__(type(interrupt), interrupt, interrupt.__traceback__)
                raise
            session.__exit__(kind, error, trace)
