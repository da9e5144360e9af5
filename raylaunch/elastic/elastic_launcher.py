"""`ElasticLauncher`: configure it, freeze it, and call it with a function, to which it can be passed."""

from __future__ import annotations

import functools
import threading
from collections.abc import Callable, Mapping
from dataclasses import FrozenInstanceError, replace
from typing import TYPE_CHECKING, Any

from raylaunch.context import get_context
from raylaunch.elastic.call import current
from raylaunch.elastic.device_strings import NodeDevices, parse_devices, resolve
from raylaunch.elastic.params import IN_RUN_OPTIONS, NAMES, Params, unknown_parameter
from raylaunch.elastic.rank_info import RankInfo
from raylaunch.errors import ConfigError
from raylaunch.options import RunOptions, spelling_checked

if TYPE_CHECKING:
    import torch


class ElasticLauncher(RankInfo):
    """Runs a function as the ranks of a process group on the Ray cluster: one rank per device on every node.

        def worker(launcher):
            print(launcher.rank, launcher.assigned_device)

        launcher = ElasticLauncher("cuda:*", nnodes="1:4").freeze()
        values = launcher(worker, launcher)

    Parameters can be changed, by assignment or `update_params`, until the launcher is frozen. `clone` returns a copy
    that isn't frozen. A launcher can be pickled. A rank that gets one as an argument can read its own rank, device and
    so on from the launcher's properties. On the driver, outside a launch, they describe rank 0 of 1.

    Args:
        devices: 'auto', 'cpu' or 'cuda', alone for one device on each node, or with a comma-separated list of indices,
            ranges and all: `cuda:0,2-3`, `cpu:*`. One process per entry, on every node. Processes share a GPU that is
            listed twice.
        dist_backend: the process group's backend. 'auto' is nccl on GPUs that are not shared, otherwise gloo. With
            None, no process group is initialised.
        nnodes: the number of nodes: 'N' or 'MIN:MAX'.
        rdzv_id: the run's id; 'none': a random one.
        rdzv_endpoint: without effect: the coordinator forms the group.
        rdzv_backend: without effect, but an unknown one is refused.
        rdzv_configs: 'key=value,...', as for torchrun. Only timeouts have an effect.
        standalone: only limits the launch to one node.
        role: the name of the workers' role.
        node_rank: without effect: the coordinator assigns the ranks.
        master_addr: without effect: it is the address of rank 0's node.
        master_port: without effect: it is a port that rank 0 has bound.
        max_restarts: how many restarts are allowed without progress; -1 for any number. A new highest step, reported
            by `State` or `Context.progress`, renews this budget.
        monitor_interval: without effect: failures are reported at once.
        start_method: without effect: each rank is a Ray actor.
        redirects: the streams of local ranks that are written only to files: '3', or '0:1,1:2'.
        tee: the streams that are written to files and to the console.
        log_dir: the folder for these files and for the run's journal.
        omp_num_threads: OMP_NUM_THREADS of each rank; default: the number of CPUs that it reserves.
        on_interrupt: 'stop' or 'save_then_stop'. With both values, ranks that call `between_steps` save a checkpoint
            when the launch is stopped. 'stop' gives them `timeouts.stop` for that.
        save_timeout: with 'save_then_stop', `timeouts.stop` is raised to this number of seconds.
        eager_mode: call the function in this process, as rank 0 of 1, without Ray. For debugging.
        run_options: further arguments of `raylaunch.run`, by name, such as timeouts, env or no_retry. Not allowed are
            datasets, on_report, and the arguments that the launcher sets itself, such as num_workers.
    """

    _params: Params
    _frozen: bool
    _resolved: NodeDevices | None
    _launching: threading.Lock

    def __init__(
        self,
        devices: str = "auto",
        dist_backend: str | None = "auto",
        nnodes: str | int = "1:1",
        *,
        rdzv_id: str = "none",
        rdzv_endpoint: str = "",
        rdzv_backend: str = "static",
        rdzv_configs: str = "",
        standalone: bool = False,
        role: str = "default",
        node_rank: int = 0,
        master_addr: str = "127.0.0.1",
        master_port: int | None = None,
        max_restarts: int = 0,
        monitor_interval: float | None = None,
        start_method: str = "spawn",
        redirects: str = "0",
        tee: str = "0",
        log_dir: str | None = None,
        omp_num_threads: int | None = None,
        on_interrupt: str = "stop",
        save_timeout: float = 60.0,
        eager_mode: bool = False,
        run_options: Mapping[str, Any] | None = None,
    ) -> None:
        given = {name: value for name, value in locals().items() if name in NAMES}
        self._initialize(Params(**given), frozen=False)

    def _initialize(self, params: Params, *, frozen: bool, resolved: NodeDevices | None = None) -> None:
        state = {"_params": params, "_frozen": frozen, "_resolved": resolved}
        for name, value in {**state, "_launching": threading.Lock()}.items():
            object.__setattr__(self, name, value)

    # -- configuring -------------------------------------------------------------------------------------------------

    def freeze(self) -> ElasticLauncher:
        """Check the parameters, and allow no more changes. Returns the launcher itself. Doesn't connect to the cluster.

        Raises:
            ConfigError: a parameter can't work.
        """
        self._params.check()
        object.__setattr__(self, "_frozen", True)
        return self

    def clone(self) -> ElasticLauncher:
        """Return a launcher with the same parameters that isn't frozen."""
        other = ElasticLauncher()
        other._initialize(replace(self._params), frozen=False)
        return other

    def update_params(self, params: Mapping[str, Any] | None = None, /, **more: Any) -> ElasticLauncher:
        """Set parameters, from a mapping or by name. Returns the launcher itself. If one is wrong, none is set.

        Raises:
            FrozenInstanceError: the launcher is frozen.
            ConfigError: there is no such parameter.
        """
        given = {**(params or {}), **more}
        for name in given:
            self._check_settable(name)
            if name not in NAMES:
                raise ConfigError(unknown_parameter(name))
        object.__setattr__(self, "_params", replace(self._params, **given))
        return self

    def __setattr__(self, name: str, value: Any) -> None:
        self._check_settable(name)
        if name not in NAMES:
            raise AttributeError(unknown_parameter(name))
        object.__setattr__(self, "_params", replace(self._params, **{name: value}))

    def _check_settable(self, name: str) -> None:
        if self._frozen:
            raise FrozenInstanceError(f"{name}: the launcher is frozen; use clone() to get one that isn't")

    def __getattr__(self, name: str) -> Any:
        """Return a parameter that has no property of its own."""
        if name in NAMES:
            return getattr(self._params, name)
        raise AttributeError(f"ElasticLauncher has no attribute {name!r}")

    def __getstate__(self) -> dict[str, Any]:
        return {"params": self._params, "frozen": self._frozen, "resolved": self._resolved}

    def __setstate__(self, state: dict[str, Any]) -> None:
        self._initialize(state["params"], frozen=state["frozen"], resolved=state["resolved"])

    def __repr__(self) -> str:
        values = [(name, getattr(self._params, name), getattr(Params(), name)) for name in NAMES]
        given = ", ".join(f"{name}={value!r}" for name, value, default in values if value != default)
        return f"ElasticLauncher({given}){'.freeze()' if self._frozen else ''}"

    # -- launching ---------------------------------------------------------------------------------------------------

    def __call__(self, entrypoint: Callable[..., Any], *args: Any, **kwargs: Any) -> list[Any]:
        """Run `entrypoint(*args, **kwargs)` on every rank. Returns the ranks' return values, in rank order.

        Freezes the launcher. The process group exists before the function begins, and is destroyed after it.

        Raises:
            ConfigError: the launch can't work. Nothing was started.
            RunFailedError: the launch failed. If a rank raised an exception, the error is also an instance of its type.
                Eager mode raises the exception itself.
            RunStoppedError: `raylaunch stop` has stopped the launch.
            PlacementTimeout: the cluster had too few free resources until the timeout.
            KeyboardInterrupt: Ctrl-C; the launch was stopped first.
        """
        if not self._launching.acquire(blocking=False):
            raise ConfigError("this launcher is already running a launch; use clone() to get another launcher")
        try:
            self.freeze()
            RunOptions(entrypoint, args=args, kwargs=kwargs)  # checks the call
            from raylaunch.elastic.rank_launch import announced_id, launch

            run_id = "" if self._params.eager_mode else announced_id(self._params)
            object.__setattr__(self, "_resolved", self._resolve_devices())  # may connect to Ray
            self._backend()
            if self._params.eager_mode:
                from raylaunch.elastic.eager import run_eagerly

                return [run_eagerly(self, entrypoint, args, kwargs)]
            return launch(self, run_id, entrypoint, args, kwargs)
        finally:
            self._launching.release()

    def between_steps(self, step: int, total: int | None = None, *, save: Callable[[], Any] | None = None) -> bool:
        """Return whether training continues. This is `Context.between_steps`, and every rank calls it before each step.

        Before a drain, growth or a stop, all ranks call `save` and get False at the same step. In eager mode the result
        is always True.

        Args:
            step: the number of finished steps, the same on all ranks.
            total: the total number of steps, if it is known.
            save: saves a checkpoint, and blocks until it is complete.
        """
        return get_context().between_steps(step, total, save)

    # -- properties --------------------------------------------------------------------------------------------------

    @property
    def config(self) -> Params:
        """The parameters, as given."""
        return self._params

    @property
    def eager_mode(self) -> bool:
        """Whether a launch runs only in this process."""
        return self._params.eager_mode

    @property
    def devices(self) -> list[torch.device]:
        """The devices of one node's ranks, by local rank. On the driver, `auto` and `*` connect to the cluster."""
        import torch

        resolved = self._resolved or self._resolve_devices()
        if get_context().run_id and resolved.kind == "cuda":  # LOCAL_RANK is an index into the rank's visible GPUs
            names: tuple[str, ...] = tuple(f"cuda:{number // resolved.sharing}" for number in range(resolved.per_node))
        else:
            names = resolved.names
        return [torch.device(name) for name in names]

    @property
    def dist_backend(self) -> str | None:
        """The process group's backend; 'auto' is resolved."""
        return self._backend()

    def _backend(self) -> str | None:
        requested, resolved = self._params.dist_backend, self._resolved or self._resolve_devices()
        if requested == "auto":
            return "nccl" if resolved.kind == "cuda" and resolved.sharing == 1 else "gloo"
        if requested == "nccl" and resolved.kind == "cpu":
            raise ConfigError("dist_backend='nccl': needs GPUs; on CPUs use 'gloo'")
        if requested == "nccl" and resolved.sharing > 1:
            raise ConfigError(
                f"dist_backend='nccl': devices={self._params.devices!r} gives a GPU to {resolved.sharing} processes,"
                " which nccl refuses; use 'gloo' or 'auto'"
            )
        return requested

    def _resolve_devices(self) -> NodeDevices:
        """Return the devices of each node's ranks, on the cluster or in this process."""
        from raylaunch.elastic import eager, rank_launch

        devices = parse_devices(self._params.devices)
        if self._params.eager_mode:
            return eager.own_device(devices)
        min_nodes, _ = self._params.nodes
        needs_nodes = devices.needs_nodes or devices.kind == "cuda"
        return resolve(devices, rank_launch.nodes() if needs_nodes else (), min_nodes)

    @property
    def assigned_device(self) -> torch.device:
        """This process's device: in a launch the rank's, otherwise the one that eager mode would use."""
        import torch

        context = get_context()
        if context.run_id:
            return torch.device(context.device)
        from raylaunch.elastic import eager

        try:
            return torch.device(eager.own_device(parse_devices(self._params.devices)).names[0])
        except ConfigError:
            if self._params.eager_mode:
                raise
            return torch.device("cpu")  # a driver needs no GPU to launch on other machines


ElasticLauncher.__init__ = spelling_checked(ElasticLauncher.__init__, IN_RUN_OPTIONS)  # type: ignore[method-assign]


def get_current_launcher() -> ElasticLauncher:
    """Return this process's launcher. Outside a launch it is in eager mode: rank 0 of 1, on this process's device."""
    launcher = current() or _outside()
    assert isinstance(launcher, ElasticLauncher)
    return launcher


@functools.cache
def _outside() -> ElasticLauncher:
    return ElasticLauncher(eager_mode=True).freeze()
