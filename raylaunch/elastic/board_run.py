"""Runs a function whose driver and ranks share a board. `ElasticLauncher` uses it for each launch."""

from __future__ import annotations

from collections.abc import Callable
from contextlib import AbstractContextManager, ExitStack

from raylaunch.driver.gpu_indices import chosen_gpus
from raylaunch.driver.run import Run
from raylaunch.driver.serialization import pack
from raylaunch.driver.session import Session, check_with_ray, connect
from raylaunch.options import Options, RunOptions
from raylaunch.protocol.board import Board
from raylaunch.protocol.command import Logs
from raylaunch.result import RunResult


def launch_with_board(
    options: Options,
    run_id: str,
    call: RunOptions,
    board: Board,
    *,
    logs: Logs,
    indices: tuple[int, ...] | None,
    meanwhile: AbstractContextManager[None],
    before_stop: Callable[[Run], None],
) -> RunResult:
    """Carry out one run. See `raylaunch.run` for its exceptions.

    Args:
        options: the run's options.
        run_id: its id.
        call: the function and its arguments.
        board: the driver's board.
        logs: which rank output is forwarded to the console.
        indices: the indices of the GPUs that each node's ranks must have; None: any GPUs.
        meanwhile: a context that is entered during the run.
        before_stop: called before an interrupted run is stopped. It must return in bounded time.
    """
    packed = pack(call.train_fn, call.args, call.kwargs, tuple(call.no_retry))
    check_with_ray(options)
    connect()
    with ExitStack() as stack:
        if indices is not None:
            options = stack.enter_context(chosen_gpus(options, run_id, indices))
        session = stack.enter_context(Session(options, run_id, held=False, logs=logs, board=board))
        stack.enter_context(meanwhile)
        run = session.request(packed, run_id, call.max_restarts)
        return session.result(run, lambda: before_stop(run))
