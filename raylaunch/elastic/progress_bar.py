"""Shows a launch's progress on the driver's console: tqdm's bar on a terminal, otherwise one of its lines every 10 s.

Nothing appears until rank 0 reports progress, by `between_steps(iteration, total)` or `events.progress`.
"""

from __future__ import annotations

import contextlib
import math
import sys
import threading
import time
from collections.abc import Iterator
from typing import Any

from tqdm import tqdm

from raylaunch.protocol.request_client import RequestClient

#: Minimum interval between two updates of the bar, and between two lines, in seconds.
BAR_INTERVAL = 0.2
LINE_INTERVAL = 10.0
#: Timeout for the last update, in seconds. Writing to the console may block.
JOIN_TIMEOUT = 5.0


@contextlib.contextmanager
def progress_shown(client: RequestClient) -> Iterator[None]:
    """Show the progress during the block, from a background thread."""
    done = threading.Event()
    show = _draw_bar if sys.stderr.isatty() else _print_lines
    thread = threading.Thread(target=show, args=(_poll(client, done),), name="raylaunch-progress", daemon=True)
    thread.start()
    try:
        yield
    finally:
        done.set()
        thread.join(JOIN_TIMEOUT)


def _poll(client: RequestClient, done: threading.Event) -> Iterator[dict[str, Any]]:
    """Yield arguments of `tqdm.format_meter` whenever the progress or the group changes."""
    last, group, is_last = None, "", False
    measured, initial, started = -1, 0, 0.0
    while not is_last:
        is_last = done.wait(BAR_INTERVAL)
        if (decision := client.decision) is not None and (decision.world_size or not is_last):
            ranks = _count(decision.world_size, "rank") if decision.world_size else "re-forming"
            group = f"{ranks}, generation {decision.generation}, {_count(decision.restarts, 'restart')}"
        postfix = f"{group}, paused" if client.page.pause % 2 else group
        if (progress := client.progress) is not None and (progress, postfix) != last:
            last, (iteration, total, generation) = (progress, postfix), progress
            if generation != measured or iteration < initial:  # a restart goes back to its checkpoint's step
                measured, initial, started = generation, iteration, time.monotonic()
            elapsed = time.monotonic() - started
            yield {"n": iteration, "total": total, "initial": initial, "elapsed": elapsed, "postfix": postfix}


def _count(number: int, noun: str) -> str:
    return f"{number} {noun}{'s' * (number != 1)}"


def _draw_bar(updates: Iterator[dict[str, Any]]) -> None:
    meter = next(updates, {})
    if not meter:
        return

    class Bar(tqdm):  # type: ignore[misc]
        @property
        def format_dict(self) -> dict[str, Any]:
            return {**super().format_dict, **meter}

    with Bar(desc="raylaunch", unit="step", dynamic_ncols=True) as bar:
        for update in updates:
            meter.update(update)
            bar.refresh()


def _print_lines(updates: Iterator[dict[str, Any]]) -> None:
    """Print whole lines, because tqdm's carriage returns garble a log."""
    due, line = -math.inf, ""
    for meter in updates:
        line = tqdm.format_meter(**meter, prefix="raylaunch", unit="step", ncols=0)
        if time.monotonic() >= due:
            print(line, file=sys.stderr, flush=True)  # noqa: T201 - the console
            due, line = time.monotonic() + LINE_INTERVAL, ""
    if line:
        print(line, file=sys.stderr, flush=True)  # noqa: T201
