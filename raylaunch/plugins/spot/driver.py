"""Watches the driver's node for a preemption notice, and shows the warnings of all watchers."""

from __future__ import annotations

import logging
import threading

from raylaunch.core.driver.hooks import Driver, DriverHooks, RunHooks
from raylaunch.plugins.spot.watcher import SpotWarning, watcher_of_own_node

logger = logging.getLogger("raylaunch")


def hooks() -> DriverHooks:
    return DriverHooks(run_hooks=_run_hooks)


def _run_hooks(driver: Driver) -> RunHooks:
    cloud = driver.config.spec.spot
    if cloud is None:
        return RunHooks()

    shown_topics: set[str] = set()
    lock = threading.Lock()  # The agents' warnings arrive on the driver's loop, and the watcher has its own thread.

    def show_once(warning: SpotWarning) -> None:
        with lock:
            if warning.topic not in shown_topics:
                shown_topics.add(warning.topic)
                logger.warning("%s", warning.text)

    watcher = watcher_of_own_node(cloud, warn=show_once)

    async def start_watcher() -> None:
        watcher.start()

    return RunHooks(background=start_watcher, messages={SpotWarning: show_once}, close=watcher.stop)
