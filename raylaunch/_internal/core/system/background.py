"""Makes sure that no background task of the driver or a node agent ends unnoticed.

An error beside the ranks must not end the training, but the user must learn of it:

- A task that runs once is started by `Background.start`, which logs its exception.
- A loop has the decorator `restart_after_errors`, or `restart_thread_after_errors` if it runs in a thread.
- A single step whose failure must not affect its caller runs in `log_errors`.
- Python itself reports the exception of any other thread or callback. An agent has no console, so it calls
  `forward_errors` to send all these messages to the driver.

`result_within` waits for work that may be late without being an error, and `call_within` for a call that may hang.
"""

from __future__ import annotations

import asyncio
import concurrent.futures
import contextlib
import errno
import functools
import logging
import threading
import time
from collections.abc import Awaitable, Callable, Coroutine, Iterator
from typing import Any, ParamSpec, TypeVar

logger = logging.getLogger("raylaunch")

#: The pause before a failed loop starts again, in seconds.
RESTART_DELAY = 0.5

_P = ParamSpec("_P")
_T = TypeVar("_T")
_Errors = tuple[type[Exception], ...]


class Background:
    """A set of background tasks. It protects the tasks from garbage collection, and logs their exceptions."""

    def __init__(self) -> None:
        self._tasks: set[asyncio.Task[Any]] = set()

    def start(self, work: Coroutine[Any, Any, _T]) -> asyncio.Task[_T]:
        """Run a coroutine as a task. The coroutine must handle its errors, so any exception is logged as a bug."""
        task = asyncio.get_running_loop().create_task(work)
        self._tasks.add(task)
        task.add_done_callback(self._tasks.discard)
        task.add_done_callback(log_failure)
        return task

    def cancel(self) -> None:
        for task in self._tasks:
            task.cancel()

    async def finish(self, seconds: float | None) -> None:
        """Wait up to `seconds`, or without a limit if that is None, for the current tasks to finish."""
        if self._tasks:
            await asyncio.wait(self._tasks, timeout=seconds)


async def result_within(work: Awaitable[_T], seconds: float, *, expected: _Errors = ()) -> _T | None:
    """Return the result of `work`, or None after an `expected` error or after `seconds`, which cancels the work."""
    errors: _Errors = (asyncio.TimeoutError, *expected)
    try:
        return await asyncio.wait_for(work, seconds)
    except errors:
        return None


def call_within(seconds: float, function: Callable[..., _T], *arguments: object) -> _T:
    """Call a function that may hang, as in a file system. After `seconds`, raise TimeoutError, which is an OSError.

    The call runs in a daemon thread. In a pool, it would keep other work waiting, and this process from exiting.
    """
    outcome: concurrent.futures.Future[_T] = concurrent.futures.Future()

    def call() -> None:
        try:
            outcome.set_result(function(*arguments))
        except Exception as error:
            outcome.set_exception(error)

    threading.Thread(target=call, name="raylaunch-files", daemon=True).start()
    if concurrent.futures.wait([outcome], seconds).not_done:
        raise TimeoutError(errno.ETIMEDOUT, f"the file system hasn't answered within {seconds:g} s")
    return outcome.result()


def log_failure(future: asyncio.Future[Any] | concurrent.futures.Future[Any]) -> None:
    """Log the exception of a finished future that nobody awaits. A thread pool would discard the exception."""
    if not future.cancelled() and future.exception() is not None:
        _log_bug(future.exception())


def _log_bug(error: BaseException | None) -> None:
    logger.error("a background task of raylaunch failed with %r; please report this bug", error, exc_info=error)


def mark_exception_retrieved(future: asyncio.Future[Any]) -> None:
    """Keep asyncio from logging the exception of a future that nobody awaits."""
    if not future.cancelled():
        future.exception()


def restart_after_errors(loop: Callable[_P, Coroutine[Any, Any, None]]) -> Callable[_P, Coroutine[Any, Any, None]]:
    """Decorate a coroutine function so that it starts again after an exception, until it returns or is cancelled.

    Each type of exception is logged once. Any state that must survive a restart belongs outside the function.
    """

    @functools.wraps(loop)
    async def run(*args: _P.args, **kwargs: _P.kwargs) -> None:
        logged_types: set[type] = set()
        while True:
            with _log_new_errors(loop.__qualname__, logged_types):
                await loop(*args, **kwargs)
                return
            await asyncio.sleep(RESTART_DELAY)

    return run


def restart_thread_after_errors(loop: Callable[_P, None]) -> Callable[_P, None]:
    """Decorate the main function of a thread. See `restart_after_errors`."""

    @functools.wraps(loop)
    def run(*args: _P.args, **kwargs: _P.kwargs) -> None:
        logged_types: set[type] = set()
        while True:
            with _log_new_errors(loop.__qualname__, logged_types):
                loop(*args, **kwargs)
                return
            time.sleep(RESTART_DELAY)

    return run


@contextlib.contextmanager
def _log_new_errors(task_name: str, logged_types: set[type]) -> Iterator[None]:
    """Suppress the block's exception, and log the exception unless its type has been logged before."""
    try:
        yield
    except Exception as error:
        if type(error) not in logged_types:
            logged_types.add(type(error))
            logger.exception(
                "the background task %s failed with %s. The run continues, and raylaunch keeps retrying the task"
                " without repeating this message",
                task_name,
                type(error).__name__,
            )


@contextlib.contextmanager
def log_errors(action: str, *, expected: _Errors = ()) -> Iterator[None]:
    """Suppress the block's exception. Unless it is `expected`, log that raylaunch couldn't perform `action`."""
    try:
        yield
    except Exception as error:
        if not isinstance(error, expected):
            # An OSError describes the machine, whereas another error may be a bug, and needs its traceback.
            shows_traceback = not isinstance(error, OSError)
            logger.error("couldn't %s: %s", action, error, exc_info=shows_traceback)  # noqa: TRY400 - see above


def forward_errors(send: Callable[[str, str], object]) -> None:
    """Pass the errors of all tasks, callbacks and threads of this process to `send`, on the running event loop.

    `send` receives the error's summary, and the full text with the traceback.
    """
    loop = asyncio.get_running_loop()

    class Forwarder(logging.Handler):
        def emit(self, record: logging.LogRecord) -> None:
            loop.call_soon_threadsafe(send, record.getMessage(), self.format(record))

    logging.getLogger().addHandler(Forwarder(logging.ERROR))
    threading.excepthook = lambda failure: _log_bug(failure.exc_value)
