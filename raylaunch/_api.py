"""The main entry point of the package, `raylaunch.run`.

The function is called in the user's process, which becomes the driver of the run. It collects its arguments in an
`Options` object, which validates them, and then hands over to `core/driver/runner.py`. That module imports Ray, so it
is imported only after the arguments have been validated.

Each parameter except `run_id` corresponds to a field of `Options`. `tests/unit/test_api_signatures.py` checks that
their names, types and defaults agree.
"""

from __future__ import annotations

import functools
import os
from collections.abc import Callable, Mapping, Sequence
from typing import Any, Literal

from raylaunch._internal.core.system.inheritance import DriverEnvironment
from raylaunch._internal.core.system.own_ray import import_ray
from raylaunch._internal.failures.errors import RunStoppedError
from raylaunch._internal.options.checks import (
    P,
    R,
    check_callable,
    refuse_other_accelerators,
    require_linux,
    with_argument_hints,
)
from raylaunch._internal.options.run_ids import check_identifier, random_id
from raylaunch._internal.options.run_options import Options
from raylaunch._internal.options.run_spec import plain
from raylaunch._internal.options.timeouts import Timeouts
from raylaunch._internal.plugins import PLUGINS
from raylaunch._internal.workers import WORKERS_BY_ISOLATION
from raylaunch._result import Report, RunResult

#: The replacements for the arguments of Ray Train's `TorchTrainer` and of `torch.multiprocessing.spawn`.
_FOREIGN_ARGUMENTS = {
    "train_loop_per_worker": "pass the function as the first argument, or use raylaunch.train.TorchTrainer",
    "train_loop_config": "pass args=(config,)",
    "scaling_config": "pass num_workers, use_gpu and resources_per_worker directly",
    "run_config": "pass run_id and max_restarts directly, and give the storage path to raylaunch.State",
    "torch_config": "pass backend and timeouts=raylaunch.Timeouts(collective=SECONDS)",
    "accelerator_type": "pass use_gpu=True and label_selector={'ray.io/accelerator-type': 'H100'}, for example",
    "nprocs": "pass num_workers",
}


def _with_hints(function: Callable[P, R]) -> Callable[P, R]:
    return with_argument_hints(function, advice=_FOREIGN_ARGUMENTS)


@_with_hints
def run(
    train_fn: Callable[..., R],
    *,
    num_workers: int | tuple[int, int] | Literal["auto"] = "auto",
    use_gpu: bool = False,
    args: Sequence[Any] = (),
    kwargs: Mapping[str, Any] | None = None,
    max_restarts: int | Literal["auto"] = "auto",
    datasets: Mapping[str, Any] | None = None,
    on_report: Callable[[Report], object] | None = None,
    resources_per_worker: Mapping[str, float] | None = None,
    workers_per_node: int | None = None,
    placement_strategy: str = "auto",
    label_selector: Mapping[str, str] | None = None,
    topology_label: str | None = None,
    exclude_nodes: Sequence[str] = (),
    world_sizes: Sequence[int] | None = None,
    grow: bool = True,
    spot: str | None = None,
    no_restart_on: Sequence[type[BaseException]] = (),
    health_check: Callable[[], Any] | Sequence[str] | None = None,
    spares: int | Literal["auto"] = "auto",
    timeouts: Timeouts | None = None,
    backend: str | None = "auto",
    isolation: str = "actor",
    preload: Sequence[str] | None = (),
    apply_edits: bool = False,
    virtual_local_rank: bool = False,
    numa_binding: str | None = None,
    env: Mapping[str, str] | None = None,
    copy_env: Sequence[str] = ("*",),
    runtime_env: Mapping[str, Any] | None = None,
    run_id: str | None = None,
    log_dir: str | os.PathLike[str] | None = None,
) -> RunResult[R]:
    """Run `train_fn` on every rank of a torch process group in a Ray cluster, and recover from failures.

    When a rank fails, raylaunch kills the other ranks and forms a new process group from new processes. The lifetime of
    one process group is called a *generation*. Each generation calls `train_fn` from the beginning, so the function
    should load its latest checkpoint, for example with `State`. In an elastic run, a new generation has the largest
    allowed world size for which the cluster has capacity.

    If `max_restarts` is a number, every exception gets that many restarts. The default, "auto", allows three restarts.
    However, with "auto", the function's own exception ends the run unless the function can resume: its `State` has
    saved a trained step, or it passes its steps to `Context.between_steps` or `Context.progress`. A killed, lost or
    hung worker, a device's error and a lost connection between ranks restart every function.

    The process that calls `run` is the *driver*. All ranks get the environment variables that you have set for the
    driver, and the global settings of torch that the driver has changed, such as the default dtype. The ranks also get
    the driver's `sys.path` and working directory, as far as their nodes have these directories. The ranks don't get the
    driver's seed, so set the seed in `train_fn`.

    If this process is already connected to Ray, the run uses that connection. Otherwise raylaunch connects to your
    cluster or, if there is none, starts a local Ray instance that exits with this process.

    Most programs need only the arguments up to `max_restarts`. The other arguments follow in the groups of
    docs/reference/configuration.md.

    Example:
        Run on two to four workers, depending on the capacity of the cluster::

            def train(lr):
                context = raylaunch.get_context()
                return f"rank {context.rank} trained with lr={lr}"

            result = raylaunch.run(train, kwargs={"lr": 0.1}, num_workers=(2, 4))
            print(result[0])  # rank 0 trained with lr=0.1

    Args:
        train_fn: The function that each rank calls on its main thread. It must be importable on the workers, or be
            defined in `__main__`.
        num_workers: The number of ranks, or a pair `(minimum, maximum)` for an elastic run. "auto" means one rank,
            or the bounds of `world_sizes` if that option is set.
        use_gpu: Whether to reserve a GPU for each worker.
        args: The positional arguments for `train_fn`, which are the same on every rank. A Ray `ObjectRef` is passed on
            without being resolved.
        kwargs: The keyword arguments for `train_fn`.
        max_restarts: The number of restarts that are allowed without progress, or -1 for no limit. The count is reset
            whenever training passes its highest step so far, as reported through `State` or `Context.progress`. If the
            program reports no steps, the limit applies to the whole run. The loss of a node counts as one failure.
            Planned restarts, which add workers or move off a node that Ray is draining, don't count. "auto" selects
            the default that is described above.
        datasets: Ray Data datasets, by name. Each dataset is split evenly among the ranks of a generation. A rank
            obtains its shard from `Context.get_dataset_shard`. A value may also be a pair `(dataset, function)`.
            raylaunch then calls `function(dataset)`, and splits the dataset that this call returns. If `State.loader`
            resumes an epoch, only the untrained rows pass through the function's steps. These steps must be lazy, and
            must keep the id of each row.
        on_report: A callback that receives a `Report` whenever a rank calls `Context.report`. It runs in the thread
            that called `run`.
        resources_per_worker: The Ray resources to reserve for each worker, such as `{"CPU": 4}`. The default is one
            CPU, plus one GPU if `use_gpu` is true.
        workers_per_node: The number of workers to place on each node. If it is set, the run grows and shrinks by whole
            nodes.
        placement_strategy: Ray's placement group strategy: "PACK", "SPREAD", "STRICT_PACK" or "STRICT_SPREAD". In an
            elastic run, the strategy doesn't apply to the workers beyond the minimum. With `workers_per_node`, each
            group of that many workers needs its own node, so only "STRICT_SPREAD" is allowed. "auto" selects that
            strategy with `workers_per_node`, and "PACK" otherwise.
        label_selector: The Ray labels that a node must have to be used.
        topology_label: The name of a Ray label that identifies the rack or NVLink domain of each node. Nodes with the
            same value are assigned neighboring ranks.
        exclude_nodes: Nodes that the run must not use. Identify each node by its address, its hostname, or at least the
            first 8 characters of its id.
        world_sizes: The world sizes to which an elastic run is restricted, such as `(8, 16, 32)`. The run uses the
            largest size that fits the cluster, and grows only when a larger size fits. With this option you can omit
            `num_workers`. If you pass both, every size must lie within the bounds of `num_workers`.
        grow: Whether an elastic run restarts with more ranks when resources become available. Such a run also makes
            room for other jobs. If another job has waited a minute for resources that the run holds beyond its minimum
            size, the run restarts with fewer ranks, provided that no training steps are lost.
        spot: The cloud whose preemption notices to watch: "aws", "gcp" or "azure". When a node receives a notice,
            raylaunch drains that node, so that the ranks can save and move to other nodes.
        no_restart_on: Exception types that fail the run immediately, without a restart.
        health_check: A function without arguments, or a command line as a list of strings. The check runs before a
            node's first rank, and again after a rank has failed there. The node is excluded if the check returns False,
            raises an exception, exits with a nonzero code, or takes longer than 60 s.
        spares: The number of spare workers on each node. A spare is a process that is started in advance, so that a
            recovery needn't wait for a new process. "auto" starts one spare for each rank, unless `max_restarts`
            is 0.
        timeouts: The timeouts of the run. None selects the defaults of `Timeouts`.
        backend: The backend of the process group, which raylaunch initializes before it calls `train_fn`. "auto"
            selects NCCL on GPUs and gloo on CPUs. Pass None if your framework initializes the process group itself.
        isolation: With "actor", each rank is a Ray actor. With "process", each rank is a plain process that isn't
            connected to Ray.
        preload: Further modules that are safe to import before a worker has a rank, such as `("my_models",)`. Importing
            in advance makes restarts faster. Workers already do so for torch, and spares for common libraries that the
            program uses, such as Transformers. Your project's own modules are imported when a worker starts. Installed
            packages are imported by spares, in the order in which the program imports them. None turns all early
            imports off, as `--no-preload` does.
        apply_edits: Whether a restart uses the program's Python and configuration files as they are by then. By
            default, the run keeps each file as it has first read it, so that you can edit them while the run trains.
        virtual_local_rank: If true, each worker sees only its own GPU, as device 0, and its LOCAL_RANK is 0.
        numa_binding: Binds all threads of each rank, and its child processes, to the CPUs near its GPU. The values are
            as in torchrun's `--numa-binding`: "node" for the GPU's NUMA node, "socket" for that node's socket,
            "exclusive" for a share of that node's cores, and "core-complex" for cores that share a cache. A spare is
            bound when it becomes a rank. If a rank can't be bound, it prints the reason and runs without a binding.
        env: Environment variables to set in the workers.
        copy_env: Glob patterns, such as `("MY_*",)`. The driver's environment variables whose names match a pattern are
            copied to all workers. The default pattern matches every name, so credentials such as access tokens are
            copied too.
        runtime_env: The Ray runtime environment of the workers.
        run_id: The id of the run, which consists of up to 64 letters, digits, dots, underscores and hyphens. The
            default is a random id.
        log_dir: The directory in which raylaunch creates a subdirectory, named after the run id, for the journal and
            the output of the ranks. The default is RAYLAUNCH_LOG_DIR, or else the directory of Ray's session logs. The
            driver also prints the output of up to 16 ranks.

    Returns:
        A `RunResult`, which contains the return value of each rank and information about the run.

    Raises:
        ConfigError: An argument is invalid, or the system isn't Linux. Nothing was started.
        ConnectionError: The cluster or the run's coordinator doesn't answer, Ray can't start, or Ray was shut down.
        RunFailedError: The run failed. If `train_fn` raised an exception, the error is also an instance of that
            exception's type.
        RunStoppedError: The run was stopped with `raylaunch stop`. This isn't a `RunFailedError`.
        RunPausedError: The function has called `State.pause`. This is a subclass of `RunStoppedError`.
        PlacementTimeoutError: The resources for the minimum number of workers didn't become available within
            `timeouts.placement`, either at the start or after a failure.
        KeyboardInterrupt: The user pressed Ctrl-C, or the calling Ray task was cancelled. The run is stopped first.
        BaseException: Any exception that `on_report` raises. The run is stopped first.
    """
    require_linux()
    environment = DriverEnvironment.capture()
    check_callable("train_fn", train_fn)
    check_identifier("run_id", run_id)
    options = Options(
        train_fn=train_fn,
        num_workers=num_workers,
        use_gpu=use_gpu,
        args=args,
        kwargs=kwargs,
        max_restarts=max_restarts,
        datasets=datasets,
        on_report=on_report,
        resources_per_worker=resources_per_worker,
        workers_per_node=workers_per_node,
        placement_strategy=placement_strategy,
        label_selector=label_selector,
        topology_label=topology_label,
        exclude_nodes=exclude_nodes,
        world_sizes=world_sizes,
        grow=grow,
        spot=spot,
        no_restart_on=no_restart_on,
        health_check=health_check,
        spares=spares,
        timeouts=timeouts,
        backend=backend,
        isolation=isolation,
        preload=preload,
        apply_edits=apply_edits,
        virtual_local_rank=virtual_local_rank,
        numa_binding=numa_binding,
        env=env,
        copy_env=copy_env,
        runtime_env=runtime_env,
        log_dir=log_dir,
    )
    refuse_other_accelerators(resources_per_worker)

    import_ray()
    from raylaunch._internal.core.driver.console_logging import announce
    from raylaunch._internal.core.driver.runner import execute_run
    from raylaunch._internal.core.pickling.serialization import pack
    from raylaunch._internal.core.rank import current

    pickled_call = pack(options)
    current.forget_calls_within(train_fn)
    run_id = plain(run_id or random_id())
    announce(run_id)
    try:
        return execute_run(
            options,
            run_id,
            pickled_call=pickled_call,
            workers=WORKERS_BY_ISOLATION[isolation],
            plugins=PLUGINS,
            environment=environment,
        )
    except (KeyboardInterrupt, RunStoppedError) as stop:
        # IPython and Jupyter show this line instead of the driver's frames.
        line = f"{type(stop).__name__}: {str(stop) or f'run {run_id} was stopped'}"
        vars(stop)["_render_traceback_"] = functools.partial(list, [line])
        raise
