"""`raylaunch.get_context()`: rank, device and run of the current process.

Outside of a run the context is torchrun's, or else rank 0 of 1, so that a program also runs without raylaunch. A
process belongs to only one generation, so its context never changes. Ranks and their child processes read it from
environment variables; a function's rank does so before it loads train_fn.
"""

from __future__ import annotations

import contextlib
import functools
import operator
import os
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Any

from raylaunch.core.protocol.agent_socket import IS_CURRENT, ask_agent
from raylaunch.core.protocol.world_sizes import decode_world_sizes
from raylaunch.errors import ConfigError

if TYPE_CHECKING:
    from pathlib import Path

    from raylaunch.core.rank.step_loop import StepLoop

#: Step numbers must be lower than this, so that a step and a rank together fit into 64 bits (`rank/step_loop.py`).
STEPS_LIMIT = 10**14


def _always() -> bool:
    return True


@dataclass(frozen=True)
class Notice:
    """A request to save a checkpoint before a drain, growth or a stop. A newer notice replaces an older one."""

    #: A sequence number, with which a program can tell whether it has already handled this notice.
    number: int
    reason: str
    #: When the nodes or processes terminate, in seconds since the epoch; None: unknown.
    deadline: float | None
    #: Whether the ranks should exit after saving. Otherwise they continue.
    leaves: bool


@dataclass(frozen=True)
class Context:
    """The rank and run of this process. The names are those of torchrun; `node_rank` is its GROUP_RANK."""

    rank: int = 0
    local_rank: int = 0
    world_size: int = 1
    local_world_size: int = 1
    node_rank: int = 0
    run_id: str = ""
    #: The number of the current process group. It increases whenever the group is re-formed.
    generation: int = 0
    #: The number of restarts after failures so far, the same on all ranks. It can exceed `max_restarts`, because
    #: progress renews that budget.
    restart_count: int = 0
    max_restarts: int = 0
    #: A device string for torch, such as "cuda:1" or "cpu". Under torchrun, it is a GPU if CUDA is available.
    device: str = "cpu"
    master_addr: str = "127.0.0.1"
    master_port: int = 0
    #: The world sizes that this run can have, in ascending order. It is a tuple, or a `range` if the bounds of an
    #: elastic run allow more than 1024 sizes. Outside of raylaunch, it has only the current world size.
    world_sizes: Sequence[int] = field(default=(), repr=False)
    _is_current: Callable[[], bool] = field(default=_always, repr=False, compare=False)
    #: The control page that this rank shares with its node's agent. Internal.
    rank_file: Path | None = field(default=None, repr=False, compare=False)
    _shards: Callable[[str, int], Any] | None = field(default=None, repr=False, compare=False)

    def __post_init__(self) -> None:
        if not self.world_sizes:
            object.__setattr__(self, "world_sizes", (self.world_size,))

    def is_current(self) -> bool:
        """Return whether this process's generation is the live one. Call it before committing a checkpoint.

        This queries the coordinator, which takes a few milliseconds, or longer while the coordinator restarts. If it
        returns False, don't commit: the generation has been replaced, or the coordinator was unreachable for
        `timeouts.lease`.
        """
        return self._is_current()

    def between_steps(self, step: int, total: int | None = None, save: Callable[[], Any] | None = None) -> bool:
        """Return whether training continues. All ranks call it between two steps, and get the same answer.

            while step < total and context.between_steps(step, total, save=save):
                train_step()
                step += 1

        Before a planned change (a drain, growth or a stop), all ranks call `save` and get False at the same step; they
        should then return from the function or end the script. If only a checkpoint is needed, they call `save` and get
        True. Planned changes therefore lose no steps, and don't count as failures.

        It always returns True outside of a run, and in a rank's child processes, such as data loader workers. A call
        takes a few microseconds, because the ranks reach agreement asynchronously.

        Args:
            step: the number of finished steps, the same on all ranks. After a restart, it must continue from the
                checkpoint's step. See `progress`.
            total: the total number of steps, if it is known.
            save: saves a checkpoint, and blocks until it is complete. All ranks call it at the same step.

        Raises:
            ConfigError: an argument is invalid.
            RuntimeError: the ranks are at different steps. The message names two of them.
        """
        finished = _steps("step", step)
        expected = None if total is None else _steps("total", total)
        if save is not None and not callable(save):
            raise ConfigError(f"save={save!r}: must be a function without arguments")
        loop = self._loop
        if loop is None or not loop.is_rank_process:
            return True
        loop.reached(finished, expected, before_step=True)
        return loop.between(finished, save, self.rank, self.world_size)

    @property
    def notice(self) -> Notice | None:
        """The newest notice of this generation, or None. For programs that can't call `between_steps`.

        On a new notice, save a checkpoint on all ranks. If `notice.leaves` is true, then return from the function or
        end the script with exit code 0.
        """
        loop = self._loop
        if loop is None:
            return None
        page = loop.page
        page.asks = 1
        if not page.notice:
            return None
        leaves = bool(page.leaves)
        if leaves:
            page.left = 1
        return Notice(page.notice, page.reason.decode(errors="replace"), page.deadline or None, leaves)

    def progress(self, step: int | None = None) -> None:
        """Report that training has reached this step. It takes about a microsecond.

        `max_restarts` then counts only the failures since the run reached its highest step, so a long run doesn't
        exhaust it. After a restart, steps must continue from the checkpoint's step. Any rank may call this. Calls
        without a step keep hang detection from firing, for example during a long evaluation.
        """
        finished = None if step is None else _steps("step", step)
        loop = self._loop
        if loop is not None and finished is not None:
            loop.reached(finished)
        elif loop is not None:
            loop.moved()

    def report(self, metrics: Mapping[str, Any]) -> None:
        """Send metrics to the run's `on_report`, `raylaunch status` and `raylaunch report`, such as `{"loss": 0.3}`.

        Any rank may call it, also from its threads and child processes. It isn't a barrier, and waits neither for the
        driver nor for the callback. Outside of a run it only checks its argument.

        Args:
            metrics: values by name: numbers (also NaN), strings, None, and lists and dictionaries of these; at most
                1 MiB as JSON. Keys and paths become strings. A tensor or an array becomes its `item()` if it has one
                element, and otherwise its `tolist()`; both wait for its GPU.

        Raises:
            ConfigError: a name or a value is invalid. The message says which.
        """
        from raylaunch.plugins.reports.rank_metrics import append_report, encode_report  # keeps `import raylaunch` fast

        loop = self._loop
        step = loop.page.reached - 1 if loop is not None and loop.page.reached else None
        line = encode_report(self.run_id, self.rank, self.generation, step, metrics)
        if self.rank_file is not None:
            append_report(self.rank_file.parent, line)

    def dataset_shard(self, name: str) -> Any:
        """Return this rank's shard of one of the run's `datasets`, as a `ray.data.DataIterator`.

            for batch in context.dataset_shard("train").iter_torch_batches(batch_size=64, device=context.device):
                train_step(batch)

        Each loop over it is one epoch, which starts when all ranks have begun their loops. All shards have the same
        number of rows; up to `world_size - 1` rows are dropped for that. After a restart, reading starts from the
        beginning.

        Raises:
            ConfigError: the run has no dataset of this name, or this is a child process of the rank.
        """
        if self._shards is None:
            raise ConfigError(
                f"dataset_shard({name!r}): this process has no datasets; pass datasets={{{name!r}: dataset}} to"
                " raylaunch.run, and call this in the rank's own process"
            )
        return self._shards(name, self.rank)

    @property
    def _loop(self) -> StepLoop | None:
        return None if self.rank_file is None else step_loop(self.rank_file)


class _TorchrunContext(Context):
    """The context of a rank that torchrun has started, without raylaunch.

    The device is determined at its first use. Asking for it imports torch and starts CUDA's driver, after which a
    program can't set CUDA_VISIBLE_DEVICES anymore. A program that only reads its rank must not have these effects.
    """

    def __init__(self, **fields: Any) -> None:
        super().__init__(**fields)
        if "device" not in fields:
            del vars(self)["device"]

    @functools.cached_property
    def device(self) -> str:
        """The GPU with the index LOCAL_RANK, or the CPU. Ranks share GPUs if they see fewer, or each sees its own."""
        import torch

        count = torch.cuda.device_count() if torch.cuda.is_available() else 0
        return f"cuda:{self.local_rank % count}" if count else "cpu"


@functools.cache
def step_loop(path: Path) -> StepLoop:
    """Return the `StepLoop` for a control page. It is kept outside the context, which programs may copy and pickle."""
    # These imports take longer than `import raylaunch`.
    from raylaunch.core.protocol.control_page import ControlPage, open_control_page
    from raylaunch.core.rank.step_loop import StepLoop

    try:
        page = open_control_page(path)
    except OSError:  # a full disk must not end the training: the rank follows its peers
        page = ControlPage()
    return StepLoop(page)


def _steps(name: str, value: Any) -> int:
    """Validate a step count and return it as an int. Integers of numpy and torch are accepted."""
    try:
        number = -1 if isinstance(value, bool) else operator.index(value)
    except TypeError:
        number = -1
    if not 0 <= number < STEPS_LIMIT:
        raise ConfigError(f"{name}={value!r}: must be a number of steps, from 0 to {STEPS_LIMIT:.0e}")
    return number


_context: Context | None = None


def get_context() -> Context:
    """Return the context of this process."""
    if _context is None and "TORCHELASTIC_RUN_ID" in os.environ:
        with contextlib.suppress(KeyError, ValueError):  # the variables were changed or removed
            enter_context(context_in(os.environ))
    return _context or Context()


def enter_context(context: Context) -> None:
    """Set the context of this process, once."""
    global _context  # noqa: PLW0603 - one context per process
    _context = context


def context_in(environ: Mapping[str, str]) -> Context:
    """Return the context that a rank's environment variables describe. Raises KeyError, ValueError."""
    local_rank = int(environ["LOCAL_RANK"])
    place: dict[str, Any] = dict(  # noqa: C408 - these are keyword arguments
        rank=int(environ["RANK"]),
        local_rank=local_rank,
        world_size=int(environ["WORLD_SIZE"]),
        local_world_size=int(environ["LOCAL_WORLD_SIZE"]),
        node_rank=int(environ["GROUP_RANK"]),
        restart_count=int(environ["TORCHELASTIC_RESTART_COUNT"]),
        max_restarts=int(environ["TORCHELASTIC_MAX_RESTARTS"]),
        master_addr=environ["MASTER_ADDR"],
        master_port=int(environ["MASTER_PORT"]),
    )
    if "RAYLAUNCH_AGENT" not in environ:
        return _TorchrunContext(**place, run_id=environ["TORCHELASTIC_RUN_ID"])
    from raylaunch.core.protocol.control_page import control_page_path  # keeps `import raylaunch` fast

    generation, lease = int(environ["RAYLAUNCH_GENERATION"]), float(environ["RAYLAUNCH_LEASE"])
    directory = environ["RAYLAUNCH_AGENT"]
    return Context(
        **place,
        device=f"cuda:{local_rank}" if environ.get("CUDA_VISIBLE_DEVICES") else "cpu",  # some scripts remove it
        run_id=environ["RAYLAUNCH_RUN_ID"],
        generation=generation,
        world_sizes=decode_world_sizes(environ.get("RAYLAUNCH_WORLD_SIZES", "")),
        _is_current=lambda: ask_agent(directory, f"{IS_CURRENT} {generation}", lease),
        rank_file=control_page_path(_own_exit_record(environ)),
    )


def _own_exit_record(environ: Mapping[str, str]) -> Path:
    """Return the exit record of the rank's worker. See `token_of` in `protocol/exit_record.py`."""
    from pathlib import Path  # lazy: a tenth of the time of `import raylaunch`

    _, pid, started = environ["RAYLAUNCH_TOKEN"].rsplit("-", 2)
    return Path(environ["RAYLAUNCH_AGENT"], f"{pid}-{started}.txt")
