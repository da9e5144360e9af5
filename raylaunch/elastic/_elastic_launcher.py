"""The public class `ElasticLauncher`, and `get_current_launcher`.

A launcher has two roles. In the driver, it stores the parameters and starts launches. In a rank, a pickled copy of the
launcher describes that rank. The class overrides `__setattr__` to treat assignments as changes of parameters, so it
sets its own private attributes with `object.__setattr__`.
"""

from __future__ import annotations

import functools
import json
import os
import threading
from collections.abc import Callable, Mapping
from dataclasses import FrozenInstanceError, replace
from typing import TYPE_CHECKING, Any, SupportsIndex

from raylaunch._context import get_context
from raylaunch._internal.failures.errors import ConfigError
from raylaunch._internal.options.checks import R, check_callable, require_linux, with_argument_hints
from raylaunch._internal.options.run_options import Options
from raylaunch.elastic._call import LAUNCHER_VARIABLE, active_launcher
from raylaunch.elastic._device_strings import NodeDevices, parse_devices, resolve
from raylaunch.elastic._params import (
    PARAMETER_NAMES,
    RUN_OPTION_HINTS,
    Params,
    check_params,
    node_range,
    unknown_parameter_message,
)
from raylaunch.elastic._rank_info import RankInfo

if TYPE_CHECKING:
    import torch


class ElasticLauncher(RankInfo):
    """Runs a function on a Ray cluster as the ranks of a process group, with one rank per device on every node.

    Configure the launcher, and then call it with the function and the function's arguments. Parameters can be changed
    by assignment or with `update_params` until the launcher is frozen, by `freeze` or by its first launch. `clone`
    returns a copy that can be changed again.

    The launcher can be passed to the function as an argument. In a rank, properties such as `rank` and
    `assigned_device` describe that rank. In the driver, they describe rank 0 of 1.

    Some parameters are accepted only for compatibility with torchrun, and are ignored.

    Args:
        devices: The devices to use on every node. 'cpu', 'cuda' and 'auto' each mean one device, where 'auto' prefers a
            GPU. For several devices, append indices, ranges or a wildcard, as in `cuda:0,2-3` or `cpu:*`. A GPU that is
            listed twice is shared by two ranks. Indices count the GPUs that are visible to Ray on the node.
        dist_backend: The backend of the process group. 'auto' selects nccl if each rank has its own GPU, and gloo
            otherwise. If None, no process group is initialized.
        nnodes: The number of nodes, as 'N' or 'MIN:MAX'.
        rdzv_id: The run's ID. The default, 'none', generates a random ID.
        rdzv_endpoint: Used only to detect a mistake, because the ranks find each other through Ray. If `nnodes` allows
            several nodes and the endpoint isn't localhost, you must select a Ray cluster with RAY_ADDRESS or
            `ray.init`. Otherwise, a program that is started on every node, as with torchrun, would train separately on
            each node.
        rdzv_backend: As in torch, `node_rank` and `master_addr` are read only if the backend is 'static'.
        rdzv_configs: Rendezvous settings in torchrun's format, 'key=value,...'. Only the timeouts have an effect.
        standalone: If True, `nnodes` must be 1. The parameter has no other effect.
        role: The name of the workers' role, which the ranks see as ROLE_NAME.
        node_rank: Must be 0 if `nnodes` allows several nodes, because one launcher starts the ranks of all nodes.
        master_addr: The default host of `rdzv_endpoint`. The ranks always use the address of rank 0's node.
        master_port: Ignored. Rank 0 binds a free port.
        max_restarts: The number of restarts allowed without progress, or -1 for no limit. The count is reset whenever
            `State` or `Context.progress` reports a new highest step.
        monitor_interval: Ignored, because failures are reported immediately.
        start_method: Ignored, because each rank is a Ray actor.
        redirects: The output streams to write to files instead of the console, as in torchrun. '1' is stdout, '2' is
            stderr and '3' is both. '0:1,1:2' sets a value for each local rank.
        tee: The output streams to write to both files and the console, in the same format as `redirects`.
        log_dir: The directory for the output files and the run's journal.
        omp_num_threads: The value of OMP_NUM_THREADS in each rank. The default is the rank's number of reserved CPUs.
        on_interrupt: Determines how long the ranks may take when the launch is stopped. 'stop' allows `Timeouts.save`
            seconds for a save in `between_steps`, and `Timeouts.shutdown` seconds otherwise. 'save_then_stop' allows
            at least `save_timeout` seconds in both cases.
        save_timeout: The time that 'save_then_stop' allows for saving, in seconds.
        eager_mode: If True, call the function in this process, as rank 0 of 1, without Ray. This is for debugging.
        run_options: Further keyword arguments of `raylaunch.run`, such as `timeouts`, `env` or `no_restart_on`. They
            can't include `datasets`, `on_report`, or arguments that the launcher sets itself, such as `num_workers`.

    Example:
        ::

            def train(launcher):
                return f"rank {launcher.rank} uses {launcher.assigned_device}"

            launcher = ElasticLauncher("cuda:*", nnodes="1:4").freeze()
            lines = launcher(train, launcher)  # Calls train(launcher) on every rank.
    """

    _frozen: bool
    _launch_lock: threading.Lock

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
        arguments = {name: value for name, value in locals().items() if name in PARAMETER_NAMES}
        self._initialize(Params(**arguments), frozen=False)

    def _initialize(self, params: Params, *, frozen: bool, node_devices: NodeDevices | None = None) -> None:
        object.__setattr__(self, "_params", params)
        object.__setattr__(self, "_frozen", frozen)
        object.__setattr__(self, "_node_devices", node_devices)
        object.__setattr__(self, "_launch_lock", threading.Lock())

    # -- configuring -------------------------------------------------------------------------------------------------

    def freeze(self) -> ElasticLauncher:
        """Validate the parameters, forbid further changes, and return the launcher. This doesn't connect to Ray.

        Raises:
            ConfigError: A parameter is invalid.
        """
        check_params(self._params)
        object.__setattr__(self, "_frozen", True)
        return self

    def clone(self) -> ElasticLauncher:
        """Return an unfrozen copy of this launcher."""
        return ElasticLauncher(**vars(self._params))

    def update_params(self, params: Mapping[str, Any] | None = None, /, **more: Any) -> ElasticLauncher:
        """Set parameters from a mapping or from keyword arguments, and return the launcher.

        The values are validated later, by `freeze`.

        Raises:
            FrozenInstanceError: The launcher is frozen.
            ConfigError: A parameter name is unknown. No parameter has been changed.

        Example:
            ::

                debug_launcher = launcher.clone().update_params(eager_mode=True)
        """
        self._change({**(params or {}), **more}, error_type=ConfigError)
        return self

    def __setattr__(self, name: str, value: Any) -> None:
        self._change({name: value}, error_type=AttributeError)

    def _change(self, changes: Mapping[str, Any], *, error_type: type[Exception]) -> None:
        """Set parameters. If a name is unknown, raise `error_type` and change nothing."""
        for name in changes:
            if self._frozen:
                raise FrozenInstanceError(f"{name}: the launcher is frozen; use clone() to get one that isn't")
            if name not in PARAMETER_NAMES:
                raise error_type(unknown_parameter_message(name))
        object.__setattr__(self, "_params", replace(self._params, **changes))

    def __getattr__(self, name: str) -> Any:
        """Make every parameter readable as an attribute."""
        if name in PARAMETER_NAMES:
            return getattr(self._params, name)
        raise AttributeError(f"ElasticLauncher has no attribute {name!r}")

    def __reduce_ex__(self, protocol: SupportsIndex) -> str | tuple[Any, ...]:
        """Pickle the driver's result of `get_current_launcher` as that call, which gives a rank its own launcher."""
        return (get_current_launcher, ()) if self is _default_launcher() else super().__reduce_ex__(protocol)

    def __getstate__(self) -> dict[str, Any]:
        return {"params": self._params, "frozen": self._frozen, "resolved": self._node_devices}

    def __setstate__(self, state: dict[str, Any]) -> None:
        self._initialize(state["params"], frozen=state["frozen"], node_devices=state["resolved"])

    def __repr__(self) -> str:
        defaults = Params()
        arguments = []
        for name in PARAMETER_NAMES:
            value = getattr(self._params, name)
            if value != getattr(defaults, name):
                arguments.append(f"{name}={value!r}")
        suffix = ".freeze()" if self._frozen else ""
        return f"ElasticLauncher({', '.join(arguments)}){suffix}"

    # -- launching ---------------------------------------------------------------------------------------------------

    def __call__(self, entrypoint: Callable[..., R], *args: Any, **kwargs: Any) -> list[R]:
        """Run `entrypoint(*args, **kwargs)` on every rank, and return the ranks' return values in rank order.

        The call freezes the launcher. The process group is initialized before the function starts, and is destroyed
        after the function returns.

        Raises:
            ConfigError: The parameters or arguments are invalid. No rank was started.
            RunFailedError: The launch failed. If a rank raised an exception, this error is also an instance of that
                exception's type. In eager mode, the original exception is raised instead.
            RunStoppedError: The launch was stopped with `raylaunch stop`.
            PlacementTimeoutError: The cluster didn't provide enough resources in time.
            KeyboardInterrupt: The user pressed Ctrl-C. The launch has been stopped.
        """
        require_linux()
        if not self._launch_lock.acquire(blocking=False):
            raise ConfigError("this launcher is already running a launch; use clone() to get another launcher")
        try:
            self.freeze()
            check_callable("train_fn", entrypoint)
            Options(entrypoint, args=args, kwargs=kwargs)  # The constructor validates the function's arguments.
            from raylaunch.elastic._rank_launch import announce_run, launch

            if self._params.eager_mode:
                self._prepare_devices()
                from raylaunch.elastic._eager import run_eagerly

                device = str(self.assigned_device)
                return [run_eagerly(self, entrypoint, args, kwargs, backend=self.dist_backend, device=device)]

            # Announce the run first, because resolving the devices may have to wait for a connection to Ray.
            run_id = announce_run(self._params)
            self._prepare_devices()
            return launch(self, run_id, entrypoint, args, kwargs, backend=self.dist_backend)
        finally:
            self._launch_lock.release()

    def _prepare_devices(self) -> None:
        object.__setattr__(self, "_node_devices", self._resolve_devices())

    def between_steps(self, step: int, total: int | None = None, *, save: Callable[[], Any] | None = None) -> bool:
        """Return True to continue training and False to exit. Every rank must call this method before each step.

        When the run is about to grow, stop or lose a drained node, the method calls `save` and returns False, on all
        ranks at the same step. In eager mode it always returns True. See `Context.between_steps` for details.

        Args:
            step: The number of finished steps, which must be the same on all ranks.
            total: The total number of steps, if it is known.
            save: A function that writes a checkpoint, and returns when the checkpoint is complete.

        Example:
            ::

                while step < total and launcher.between_steps(step, total, save=save_checkpoint):
                    train_one_step()
                    step += 1
        """
        return get_context().between_steps(step, total, save)

    # -- properties --------------------------------------------------------------------------------------------------

    @property
    def eager_mode(self) -> bool:
        """Whether a launch runs only in this process."""
        return self._params.eager_mode

    @property
    def devices(self) -> list[torch.device]:
        """The device of each local rank. In the driver, reading this property may connect to the cluster."""
        import torch

        node_devices = self._node_devices or self._resolve_devices()
        is_in_rank = bool(get_context().run_id)
        if is_in_rank:  # A rank sees only the run's GPUs, which CUDA numbers from 0.
            node_devices = replace(node_devices, indices=None)
        return [torch.device(name) for name in node_devices.names]

    @property
    def dist_backend(self) -> str | None:
        """The backend of the process group, with 'auto' resolved to 'nccl' or 'gloo'.

        Raises:
            ConfigError: The requested backend can't use the devices.
        """
        backend = self._params.dist_backend
        node_devices = self._node_devices or self._resolve_devices()
        if backend == "auto":
            return "nccl" if node_devices.kind == "cuda" and node_devices.ranks_per_device == 1 else "gloo"
        if backend == "nccl" and node_devices.kind == "cpu":
            raise ConfigError("dist_backend='nccl': needs GPUs; on CPUs use 'gloo'")
        if backend == "nccl" and node_devices.ranks_per_device > 1:
            raise ConfigError(
                f"dist_backend='nccl': devices={self._params.devices!r} gives a GPU to"
                f" {node_devices.ranks_per_device} processes, which nccl refuses; use 'gloo' or 'auto'"
            )
        return backend

    def _resolve_devices(self) -> NodeDevices:
        """Resolve the device string against the cluster's nodes, or against this machine in eager mode."""
        require_linux()
        from raylaunch.elastic import _eager, _rank_launch

        devices = parse_devices(self._params.devices)
        if self._params.eager_mode:
            return _eager.resolve_local_device(devices)
        min_nodes, _ = node_range(self._params)
        needs_nodes = devices.needs_nodes or devices.kind == "cuda"
        nodes = _rank_launch.fetch_node_resources(self._params) if needs_nodes else []
        return resolve(devices, nodes, min_nodes)

    @property
    def assigned_device(self) -> torch.device:
        """The device of this rank. Outside a launch, this is the device that eager mode would use."""
        import torch

        context = get_context()
        if context.run_id:
            return context.device
        from raylaunch.elastic import _eager

        try:
            local_device = _eager.resolve_local_device(parse_devices(self._params.devices))
            return torch.device(local_device.names[0])
        except ConfigError:
            if self._params.eager_mode:
                raise
            return torch.device("cpu")  # The driver needs no GPU to launch on other machines.


# Make the constructor suggest a correction when it receives an unknown keyword argument.
ElasticLauncher.__init__ = with_argument_hints(ElasticLauncher.__init__, RUN_OPTION_HINTS)  # type: ignore[method-assign]


def get_current_launcher() -> ElasticLauncher:
    """Return the launcher that started this rank.

    Outside a launch, the result is a default launcher in eager mode, which describes rank 0 of 1. Code that uses this
    function therefore also works without a launch.

    Example:
        ::

            model.to(raylaunch.elastic.get_current_launcher().assigned_device)
    """
    get_context()  # This keeps spares from importing a module that asks for the launcher during its import.
    launcher = active_launcher() or _default_launcher()
    assert isinstance(launcher, ElasticLauncher)
    return launcher


@functools.cache
def _default_launcher() -> ElasticLauncher:
    """Return the rank's launcher in a process that a rank has spawned, and otherwise a launcher in eager mode."""
    if LAUNCHER_VARIABLE not in os.environ:
        return ElasticLauncher(eager_mode=True).freeze()
    parameters, node_devices = json.loads(os.environ[LAUNCHER_VARIABLE])
    launcher = ElasticLauncher(**parameters)
    launcher.__setstate__({"params": launcher.config, "frozen": True, "resolved": NodeDevices(**node_devices)})
    return launcher
