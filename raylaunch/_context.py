"""The `Context`, through which a training program learns its rank and communicates with raylaunch.

Ranks and their child processes call `get_context`, which builds the context from environment variables. If the run
executes a function rather than a script, raylaunch builds the context in advance, before it loads `train_fn`. A process
belongs to only one generation, so its context never changes.

Steps and notices pass through the control page, a small memory-mapped file that the rank shares with its node agent.
Outside a raylaunch run there is no control page, and the methods that use it do nothing. The same program therefore
also runs under torchrun, or as a single process.
"""

from __future__ import annotations

import contextlib
import functools
import os
import sys
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Any

from raylaunch._internal.core.protocol.agent_socket import IS_CURRENT, ask_agent
from raylaunch._internal.core.rank import current
from raylaunch._internal.core.rank.current import STEPS_LIMIT
from raylaunch._internal.core.system.env import CUDA, NO_GPU_MASKS, USES_GPU, decode_world_sizes
from raylaunch._internal.failures.errors import ConfigError
from raylaunch._internal.options.checks import check_integer

if TYPE_CHECKING:
    from pathlib import Path

    import torch
    from ray.data import DataIterator

    from raylaunch._internal.core.rank.step_loop import StepLoop


def _always_current() -> bool:
    return True


@dataclass(frozen=True)
class Context:
    """Describes the rank of the current process, and the run to which it belongs.

    Call `get_context` to obtain the context. The attributes are named after torchrun's environment variables, except
    that `node_rank` corresponds to GROUP_RANK.

    Example:
        Move the model to this rank's device, and print on one rank only::

            context = raylaunch.get_context()
            model.to(context.device)
            if context.rank == 0:
                print(f"training on {context.world_size} ranks")
    """

    rank: int = 0
    local_rank: int = 0
    world_size: int = 1
    local_world_size: int = 1
    node_rank: int = 0
    run_id: str = ""
    #: The number of the current generation. It increases whenever the process group is re-formed.
    generation: int = 0
    #: The number of restarts after failures so far, which is the same on all ranks. It can exceed `max_restarts`, which
    #: limits only the restarts without progress.
    restart_count: int = 0
    _max_restarts: int = field(default=0, repr=False)
    _master_addr: str = field(default="127.0.0.1", repr=False)
    _master_port: int = field(default=0, repr=False)
    #: The world sizes that this run can have, in ascending order. The sequence is empty outside a raylaunch run.
    _world_sizes: Sequence[int] = field(default=(), repr=False)
    #: The name of the device, or None under torchrun, which assigns no device.
    _device_name: str | None = field(default="cpu", repr=False)
    _is_current: Callable[[], bool] = field(default=_always_current, repr=False, compare=False)
    #: The path of the control page that this rank shares with its node agent.
    _control_page: Path | None = field(default=None, repr=False, compare=False)

    @property
    def device(self) -> torch.device:
        """This rank's GPU, or the CPU. Only this attribute imports torch.

        Under torchrun, the device is the GPU whose index is LOCAL_RANK modulo the number of visible GPUs, or the CPU if
        CUDA isn't available.
        """
        import torch

        if self._device_name is not None:
            return torch.device(self._device_name)
        # This initializes the CUDA driver, after which changes to CUDA_VISIBLE_DEVICES have no effect.
        count = torch.cuda.device_count() if torch.cuda.is_available() else 0
        return torch.device(f"cuda:{self.local_rank % count}" if count else "cpu")

    def is_current(self) -> bool:
        """Return whether this process still belongs to the current generation of the run.

        Call this method before you commit a checkpoint, so that a rank that has been replaced doesn't overwrite the
        work of its successor. The call queries the coordinator, the Ray actor that manages the run, which takes a few
        milliseconds. If the coordinator can't be reached, as during a network outage, the call blocks.

        Example:
            Commit a checkpoint by renaming it::

                torch.save(model.state_dict(), temporary_path)
                if context.is_current():
                    os.replace(temporary_path, checkpoint_path)

        Returns:
            False if the generation has been replaced, or if the coordinator remains unreachable for too long (see
            `Timeouts.unreachable`). True otherwise.
        """
        return self._is_current()

    def between_steps(self, step: int, total: int | None = None, save: Callable[[], Any] | None = None) -> bool:
        """Return True to continue training and False to exit, after recording the step and acting on any notice.

        Every rank must call this method before each step, and all ranks receive the same answer. When the run is about
        to grow, to stop, or to give up a draining node, the method calls `save` on all ranks at the same step and
        returns False. The program should then return from the training function or exit the script. This way no steps
        are lost, and the change doesn't count as a failure. If a notice requests only a checkpoint, the method calls
        `save` and returns True.

        The method always returns True outside a run, and in child processes such as data loader workers. A call starts
        one asynchronous all-reduce over gloo, and doesn't wait for the GPU.

        Example:
            Use the method in the condition of the training loop::

                while step < total and context.between_steps(step, total, save=save):
                    train_step()
                    step += 1

        Args:
            step: The number of finished steps, which must be the same on all ranks. After a restart, continue counting
                from the step of the checkpoint. See also `progress`.
            total: The total number of steps, if it is known.
            save: A function without arguments that saves a checkpoint, and blocks until the checkpoint is complete.

        Raises:
            ConfigError: An argument is invalid.
            RuntimeError: The ranks passed different steps. The message names two ranks that disagree.
        """
        return self._between_steps(step, total, save=save, carried=None)

    def _between_steps(
        self, step: int, total: int | None, *, save: Callable[[], Any] | None, carried: Sequence[int] | None
    ) -> bool:
        finished_steps = check_integer("step", step, minimum=0, maximum=STEPS_LIMIT - 1)
        total_steps = None if total is None else check_integer("total", total, minimum=0, maximum=STEPS_LIMIT - 1)
        if save is not None and not callable(save):
            raise ConfigError(f"save={save!r}: must be a function without arguments")
        loop = self._loop
        if loop is None or not loop.is_rank_process:
            return True
        loop.reached(finished_steps, total_steps, before_step=True)
        return loop.between(finished_steps, save, self.rank, self.world_size, carried)

    def progress(self, step: int | None = None) -> None:
        """Tell raylaunch that training has made progress.

        If a program reports its steps, `max_restarts` counts only the failures since the run reached its highest step.
        Occasional failures then don't exhaust the restarts of a long run. Any rank may call this method, which takes
        about a microsecond.

        A program may have several training loops that each count from zero, such as pretraining and fine-tuning. If a
        process reports a lower step than in its previous call, raylaunch assumes that the next loop has begun. The
        steps of that loop count as progress even though their numbers are lower.

        Example:
            Report each finished step::

                for step in range(first_step, total):
                    train_step()
                    context.progress(step + 1)

        Args:
            step: The number of finished steps. After a restart, continue counting from the step of the checkpoint. Omit
                the step to signal only that the rank isn't hung, for example during a long evaluation.

        Raises:
            ConfigError: `step` isn't a non-negative integer below 1e14.
        """
        finished_steps = None if step is None else check_integer("step", step, minimum=0, maximum=STEPS_LIMIT - 1)
        loop = self._loop
        if loop is None:
            return
        if finished_steps is not None:
            loop.reached(finished_steps)
        else:
            loop.moved()

    def report(self, metrics: Mapping[str, Any]) -> None:
        """Send metrics to `RunResult.history`, the `on_report` callback, `raylaunch status` and the HTML report.

        Any rank may call this method, from any thread or child process. The call doesn't wait for the other ranks, the
        driver or the callback. Outside a run, it only validates its argument.

        Example:
            Report the loss of the current step::

                context.report({"loss": loss, "epoch": epoch})

        Args:
            metrics: The values to report, by name. A value can be a number (including NaN), a string, None, or a list
                or dictionary of such values. Dictionary keys and paths are converted to strings. A tensor or array is
                converted with `item()` if it has one element, and with `tolist()` otherwise, which synchronizes with
                the GPU. The metrics may take at most 1 MiB as JSON.

        Raises:
            ConfigError: A name or a value is invalid.
        """
        # The late import keeps `import raylaunch` fast.
        from raylaunch._internal.core.protocol.report_file import append_report, encode_report

        loop = self._loop
        step = None
        if loop is not None and loop.page.reached:
            # The control page stores the step plus one, so that zero can mean that no step was reported.
            step = loop.page.reached - 1

        line = encode_report(self.rank, self.generation, step, metrics, loop=0 if loop is None else loop.page.loop)
        if self._control_page is not None:
            append_report(self._control_page.parent, line)

    def get_dataset_shard(self, name: str) -> DataIterator:
        """Return this rank's shard of a dataset, as a `ray.data.DataIterator`.

        Each pass over the shard is one epoch, which starts when all ranks have begun to iterate. Up to `world_size - 1`
        rows are dropped, so that all shards have the same number of rows. After a restart, reading starts again from
        the beginning of the dataset, unless the program passes the shard to `State.loader`.

        Example:
            Train for one epoch::

                shard = context.get_dataset_shard("train")
                for batch in shard.iter_torch_batches(batch_size=64, device=context.device):
                    train_step(batch)

        Args:
            name: A key of the `datasets` argument of `raylaunch.run`.

        Raises:
            ConfigError: The run has no dataset with this name, or the caller is a child process of the rank.
        """
        if current.shards is None:
            raise ConfigError(
                f"get_dataset_shard({name!r}): this process has no datasets; pass datasets={{{name!r}: dataset}} to"
                " raylaunch.run, and call this in the rank's own process"
            )
        return current.shards(name, self.rank)

    @property
    def _loop(self) -> StepLoop | None:
        return None if self._control_page is None else current.step_loop(self._control_page)


_context: Context | None = None


def get_context() -> Context:
    """Return the `Context` of the current process.

    The function also works under torchrun. In a process that no launcher has started, the context describes rank 0 with
    a world size of 1. The driver of `raylaunch.run` is such a process, so call this function inside `train_fn`. A rank
    may pass its context to its child processes.

    Example:
        Select this rank's share of the input files::

            context = raylaunch.get_context()
            files = all_files[context.rank :: context.world_size]
    """
    # A module that calls this function during its import must not be imported before the process is a rank. Spares
    # recognize such a module by its read of this variable, so the read is needed even if the context exists.
    os.getenv("RAYLAUNCH_GENERATION")
    if _context is None and "TORCHELASTIC_RUN_ID" in os.environ:
        with contextlib.suppress(KeyError, ValueError):  # The program may have changed or removed the variables.
            _enter_context(_context_from_environment(os.environ))
    if _context is not None:
        return _context

    current.note_driver_call(sys._getframe(1))  # noqa: SLF001 - Python documents this function
    return Context()


def _enter_context(context: Context | None) -> Context | None:
    """Set the context that `get_context` returns in this process, and return the previous context.

    Both the argument and the result are None for a process that isn't a rank.
    """
    global _context  # noqa: PLW0603 - one context per process
    previous_context = _context
    _context = context
    return previous_context


def _build_context() -> None:
    """Build the context of a function's rank, before the program can change the environment."""
    _enter_context(_context_from_environment(os.environ))


current.build_context = _build_context


def _context_from_environment(environ: Mapping[str, str]) -> Context:
    """Build a context from the environment variables of a rank.

    Raises:
        KeyError: A variable is missing.
        ValueError: A variable is malformed.
    """
    local_rank = int(environ["LOCAL_RANK"])
    torchrun_fields: dict[str, Any] = dict(  # noqa: C408 - these are keyword arguments
        rank=int(environ["RANK"]),
        local_rank=local_rank,
        world_size=int(environ["WORLD_SIZE"]),
        local_world_size=int(environ["LOCAL_WORLD_SIZE"]),
        node_rank=int(environ["GROUP_RANK"]),
        restart_count=int(environ["TORCHELASTIC_RESTART_COUNT"]),
        _max_restarts=int(environ["TORCHELASTIC_MAX_RESTARTS"]),
        _master_addr=environ["MASTER_ADDR"],
        _master_port=int(environ["MASTER_PORT"]),
    )
    if "RAYLAUNCH_AGENT" not in environ:
        return Context(**torchrun_fields, run_id=environ["TORCHELASTIC_RUN_ID"], _device_name=None)
    # The late import keeps `import raylaunch` fast.
    from raylaunch._internal.core.protocol.rank_link import control_page_path

    generation = int(environ["RAYLAUNCH_GENERATION"])
    lease = float(environ["RAYLAUNCH_LEASE"])
    agent_directory = environ["RAYLAUNCH_AGENT"]
    has_gpu = environ[CUDA] not in NO_GPU_MASKS if CUDA in environ else USES_GPU in environ
    return Context(
        **torchrun_fields,
        _device_name=f"cuda:{local_rank}" if has_gpu else "cpu",
        run_id=environ["RAYLAUNCH_RUN_ID"],
        generation=generation,
        _world_sizes=decode_world_sizes(environ.get("RAYLAUNCH_WORLD_SIZES", "")),
        _is_current=functools.partial(ask_agent, agent_directory, f"{IS_CURRENT} {generation}", lease),
        _control_page=control_page_path(_exit_record_path(environ)),
    )


def _exit_record_path(environ: Mapping[str, str]) -> Path:
    """Return the path of this rank's exit record. See `core/protocol/exit_record.py` for RAYLAUNCH_TOKEN."""
    # At the top of the module, this import would take a tenth of the time of `import raylaunch`.
    from pathlib import Path

    _, pid, start_time = environ["RAYLAUNCH_TOKEN"].rsplit("-", 2)
    return Path(environ["RAYLAUNCH_AGENT"], f"{pid}-{start_time}.txt")
